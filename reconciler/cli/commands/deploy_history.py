"""Commands for deploy history: list, show and cancel deploys, `mill why`, hotfixes (manual changes
that override git) and receipts (long-term deploy records).
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from reconciler.cli.commands.cluster_changes import format_cluster_change
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.contexts import (
    fetch_api_resource,
    run_with_client,
    send_write_request_and_print_result,
)
from reconciler.cli.options import CliSettings, MillCommand, MillGroup, pass_settings
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    abbreviate_digests,
    format_age,
    format_seconds,
    print_result,
    print_success,
    print_table,
    sanitize_line,
)
from reconciler.cli.release_gate_output import format_gate_decisions
from reconciler.errors import NotFound

if TYPE_CHECKING:
    from reconciler.api.server.handlers.deploy_history import DeployReceiptsResponse
    from reconciler.api.types.rows import (
        DeployList,
        DeployRecord,
        DeployResponse,
        SettingHistoryResponse,
        SettingHistoryRow,
    )
    from reconciler.api.types.sources import HotfixList
    from reconciler.fsm.deploy_receipts import DeployReceipt


@click.command("deploys", cls=MillCommand)
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, 1000),
    default=20,
    show_default=True,
    metavar="N",
    help="Maximum number of deploys to list",
)
@pass_settings
def list_deploys(settings: CliSettings, limit: int) -> None:
    """List deploys, newest first.

    Examples:
      mill deploys
      mill deploys -n 5 --json
    """
    response: DeployList = fetch_api_resource(settings, "deploys", params=[("limit", str(limit))])
    print_table(
        settings,
        response,
        ("DEPLOY", "OUTCOME", "AGE", "DURATION", "BY", "SERVICES", "REASON"),
        [
            (
                d.id,
                _format_outcome(d),
                format_age(d.started_at),
                format_seconds(d.elapsed),
                format_deploy_origin(d),
                _format_changed_services(d),
                d.reason,
            )
            for d in response.deploys
        ],
        empty="no deploys yet: start one with mill deploy FILE",
    )


@click.command("deploy-show", cls=MillCommand)
@click.argument("deploy", metavar="[ID]", required=False)
@click.option("-f", "--follow", is_flag=True, help="Stream the deploy's progress until it finishes")
@pass_settings
def show_deploy(settings: CliSettings, deploy: str | None, follow: bool) -> int:
    """Show or follow a deploy.

    Arguments:
      ID: Deploy ID (default: the newest)

    Examples:
      mill deploy-show
      mill deploy-show d-42 -f
    """
    if deploy is None:
        newest: DeployList = fetch_api_resource(settings, "deploys", params=[("limit", "1")])
        if not newest.deploys:
            raise NotFound("nothing has been deployed yet", hint="deploy with: mill deploy FILE")
        deploy = newest.deploys[0].id
    chosen = deploy
    if follow:
        from reconciler.cli.commands.deploy import follow_deploy_stream as follow_stream

        return follow_stream(settings, lambda client: client.follow_deploy(chosen))

    response: DeployResponse = fetch_api_resource(settings, "deploys", deploy)
    print_result(settings, response, lambda: _format_deploy_details(response))
    return 0


@click.command("cancel", cls=MillCommand)
@click.argument("deploy", metavar="ID")
@pass_settings
def cancel_deploy(settings: CliSettings, deploy: str) -> None:
    """Cancel a running deploy or build.

    A cancelled deploy is rolled back.

    Arguments:
      ID: Deploy ID, from `mill deploys`

    Examples:
      mill cancel d-42
    """
    send_write_request_and_print_result(
        settings,
        lambda client: client.cancel(deploy),
        lambda response: (
            f"{response.id}: cancelled"
            if response.outcome == "cancelled"
            else f"{response.id}: {response.outcome.replace('_', ' ')}; follow it with: "
            f"mill deploy-show {response.id} -f"
        ),
    )


def format_deploy_origin(record: DeployRecord | DeployReceipt) -> str:
    """Format who started a deploy: `app@1a2b3c4`, `manual`, `alice` or `alice (rollback)`."""
    deploy_origin = record.origin
    if deploy_origin.kind == "git":
        return f"{deploy_origin.source}@{deploy_origin.commit[:SHORT_COMMIT_CHARS]}"
    if not deploy_origin.author:
        return deploy_origin.kind
    return (
        deploy_origin.author
        if deploy_origin.kind == "manual"
        else f"{deploy_origin.author} ({deploy_origin.kind})"
    )


def describe_deploy_state(record: DeployRecord) -> str:
    """Describe the state of a deploy: `building web`, `running`, `rolled back`."""
    return (
        f"building {sanitize_line(', '.join(record.building))}"
        if record.building
        else record.outcome.replace("_", " ")
    )


def _format_outcome(record: DeployRecord) -> str:
    if record.reverted_by:
        return f"reverted by {record.reverted_by}"
    return "building" if record.building else record.outcome


def _format_changed_services(record: DeployRecord) -> str:
    names = [s.name for s in record.services if s.action != "unchanged"] or list(
        record.building or ()
    )
    max_names = 4
    more = f" and {len(names) - max_names} more" if len(names) > max_names else ""
    return ", ".join(names[:max_names]) + more or "-"


def _format_deploy_details(record: DeployRecord) -> list[str]:
    deploy_origin = record.origin
    output = [
        f"{record.id}: {describe_deploy_state(record)} ({format_seconds(record.elapsed)})",
        f"  started   {record.started_at}",
        f"  by        {sanitize_line(format_deploy_origin(record))}"
        + format_gate_decisions(deploy_origin),
    ]
    output += [f"  commit    {deploy_origin.commit}"] if deploy_origin.commit else []
    output += [f"  author    {sanitize_line(deploy_origin.author)}"] if deploy_origin.author else []
    output += (
        [f"  subject   {sanitize_line(deploy_origin.subject)}"] if deploy_origin.subject else []
    )
    output += [f"  reason    {sanitize_line(record.reason)}"] if record.reason else []
    output += [f"  warning   {sanitize_line(warning)}" for warning in record.warnings or ()]
    output += [f"  reverted by {record.reverted_by}"] if record.reverted_by else []
    output += [f"  reverts {record.reverts}"] if record.reverts else []
    if isinstance(record.watched_requests, int):
        output.append(f"  watched   {record.watched_requests} requests for HTTP errors")
    output += [
        f"  secret    {secret.name}: {secret.action}, version {secret.to}"
        for secret in record.secrets or ()
    ]
    for service in record.services:
        revisions = (
            f" ({_format_revision(service.from_)} → {_format_revision(service.to)})"
            if service.action != "unchanged"
            else ""
        )
        output.append(f"  {sanitize_line(service.name)}: {service.action}{revisions}")
    if record.reverts and record.logs:
        output += ["  last log lines:", *(f"    {sanitize_line(line)}" for line in record.logs)]
    return output


def _format_revision(number: int) -> str:
    return str(number) if number else "none"


# -- setting history and hotfixes ------------------------------------------------------------------


@click.command("why", cls=MillCommand)
@click.argument("name", shell_complete=complete_service_names)
@click.argument("field", metavar="[SETTING]", default="")
@pass_settings
def show_setting_history(settings: CliSettings, name: str, field: str) -> None:
    """Show who changed a setting, and its earlier values.

    Arguments:
      NAME: Service, task, allocation, host or volume
      SETTING: Show only this setting, such as image

    Examples:
      mill why web
      mill why web image

    See also:
      docs/history.md#history-of-a-setting
    """
    response: SettingHistoryResponse = fetch_api_resource(
        settings, "why", name, params=[("field", field)] if field else []
    )
    print_result(settings, response, lambda: _format_setting_history(response))


def _format_setting_history(response: SettingHistoryResponse) -> list[str]:
    """Format settings grouped by the deploy that changed them, newest first, each with its file and
    line.
    """
    output: list[str] = []
    groups: dict[tuple[str, int, bool], list[SettingHistoryRow]] = {}
    for row in (*response.settings, *(response.earlier or ())):
        groups.setdefault((row.service, row.revision, row.exact), []).append(row)
    for group in groups.values():
        output += [*([""] if output else []), _format_change_heading(group[0])]
        cells = [
            (
                f"  {sanitize_line(row.field)}",
                _format_value_change(row),
                f"{sanitize_line(row.file)}:{row.line}" if row.file else "",
            )
            for row in group
        ]
        name_width = max(len(cell[0]) for cell in cells)
        output += [
            f"{name.ljust(name_width)}  {value}{f'  ({location})' if location else ''}"
            for name, value, location in cells
        ]
    if response.changes:
        output += [
            "",
            "Other changes:",
            *(f"  {format_cluster_change(row)}" for row in response.changes),
        ]
    return [
        *output,
        *(f"  line numbers unavailable: {sanitize_line(reason)}" for reason in response.unread),
    ]


def _format_change_heading(row: SettingHistoryRow) -> str:
    """Format a heading such as `web, 3h ago: Carol, "Raise the pool" (shop@1a2b3c4, d-812)`."""
    since = (
        ""
        if row.exact
        else (f"since revision {row.revision} or earlier; revision {row.revision} was deployed ")
    )
    deploy_origin = row.origin
    if deploy_origin is None:
        author = "author unknown (the deploy record has expired)"
    elif deploy_origin.kind == "git":
        subject = f', "{sanitize_line(deploy_origin.subject)}"' if deploy_origin.subject else ""
        commit = (
            f"{sanitize_line(deploy_origin.source)}@{deploy_origin.commit[:SHORT_COMMIT_CHARS]}"
        )
        author = (
            f"{sanitize_line(deploy_origin.author or deploy_origin.source)}{subject} "
            f"({commit}, {row.deploy})"
        )
    else:
        how = "manually" if deploy_origin.kind == "manual" else f"by a {deploy_origin.kind}"
        user_name = sanitize_line(deploy_origin.author or deploy_origin.token or "unknown user")
        author = f"{user_name}, {how} ({row.deploy})"
    return f"{sanitize_line(row.service)}, {since}{format_age(row.since)} ago: {author}"


def _format_value_change(row: SettingHistoryRow) -> str:
    value = abbreviate_digests(row.value) or "(none)"
    return (
        value if row.before is None else f"{abbreviate_digests(row.before) or '(none)'} → {value}"
    )


@click.group("hotfix", cls=MillGroup)
def hotfix_command_group() -> None:
    """Manage manual changes that override git.

    A hotfix is a change deployed by hand to a service that a git source manages.

    Examples:
      mill hotfix list
      mill hotfix discard web
    """


@hotfix_command_group.command("list")
@pass_settings
def list_hotfixes(settings: CliSettings) -> None:
    """List hotfixes, their authors and what they change.

    Examples:
      mill hotfix list
    """
    response: HotfixList = fetch_api_resource(settings, "hotfixes")
    print_table(
        settings,
        response,
        ("SERVICE", "SOURCE", "AGE", "BY", "CHANGES"),
        [
            (
                row.service,
                row.source,
                format_age(row.since),
                row.by or "-",
                ", ".join(
                    f"{diff.field} {diff.old or '-'} → {diff.new or '-'}" for diff in row.changes
                ),
            )
            for row in response.hotfixes
        ],
        empty="no hotfixes: no manual change overrides git",
    )


@hotfix_command_group.command("discard")
@click.argument("service", shell_complete=complete_service_names)
@pass_settings
def discard_hotfix(settings: CliSettings, service: str) -> None:
    """Discard a hotfix and deploy the version in git.

    Arguments:
      SERVICE: Service with a hotfix

    Examples:
      mill hotfix discard web
    """
    send_write_request_and_print_result(
        settings,
        lambda client: client.discard_hotfix(service),
        lambda response: (
            f"{sanitize_line(response.name)}: hotfix discarded, redeploying from its source; "
            "check with: "
            "mill deploys"
        ),
    )


# -- receipts: the long-term record of deploys and manual changes ----------------------------------


class _ReceiptGroup(MillGroup):
    """The `mill receipt` command group, which treats an unknown subcommand as the ID or date of a
    deploy record to show.
    """

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand of `mill receipt`. An unknown name is taken as the ID or date of a
        deploy record to show.
        """
        return super().resolve_command(ctx, args) if args[0] in self.commands else ("", _show, args)


@click.group(
    "receipt", cls=_ReceiptGroup, invoke_without_command=True, subcommand_metavar="[ID|DAY]"
)
@click.pass_context
def receipt_command_group(context: click.Context) -> None:
    """Show what ran at a given time, and who deployed it.

    Shows the commit of a deploy and any manual changes since. Without an argument, shows what runs
    now.

    Arguments:
      ID: Deploy ID
      DAY: Month, day or time in UTC, such as 2026-01, 2026-01-31 or 2026-01-31T14

    Examples:
      mill receipt
      mill receipt d-42
      mill receipt 2026-01-31

    See also:
      docs/history.md#deploy-receipts
    """
    if context.invoked_subcommand is None:
        context.invoke(_show, what="now")


@click.command(cls=MillCommand)
@click.argument("what")
@pass_settings
def _show(settings: CliSettings, what: str) -> None:
    response: DeployReceiptsResponse = fetch_api_resource(settings, "receipts", what)
    print_result(
        settings,
        response,
        lambda: list(_format_receipts(response)) or ["  no receipts for that time"],
    )


def _format_manual_overrides(
    response: DeployReceiptsResponse, commit: DeployReceipt
) -> Iterator[str]:
    """Yield a line for each service that this git commit deployed last and that a manual deploy has
    changed since.
    """
    for part in commit.changed or ():
        last_commit = [
            receipt.deploy
            for receipt in response.receipts
            if receipt.origin.kind == "git"
            and any(other.name == part.name for other in receipt.changed or ())
        ][-1]
        current = (response.running or {}).get(part.name, commit.deploy)
        if last_commit == commit.deploy and current != commit.deploy:
            yield f"  {part.name}: changed later by {current}"


def _format_receipts(response: DeployReceiptsResponse) -> Iterator[str]:
    running = response.running
    for entry in response.receipts:
        deploy_origin = entry.origin
        if (
            running is not None
            and deploy_origin.kind != "git"
            and entry.deploy not in running.values()
        ):
            continue
        author = (
            f', {sanitize_line(deploy_origin.author)}, "{sanitize_line(deploy_origin.subject)}"'
            if deploy_origin.kind == "git"
            else ""
        )
        yield (
            f"{entry.deploy}: {entry.outcome} at {entry.ended}, "
            f"{sanitize_line(format_deploy_origin(entry))}{author}"
            + format_gate_decisions(deploy_origin)
        )
        if entry.reason:
            yield f"  {sanitize_line(entry.reason)}"
        for part in entry.changed or ():
            if running is not None and running.get(part.name) != entry.deploy:
                continue
            nodes = sorted({container.partition(" ")[2] for container in part.containers or ()})
            yield (
                f"  {part.name}: {part.action}"
                + (
                    f", revision {part.revision}, {abbreviate_digests(part.image)}"
                    if part.image
                    else ""
                )
                + (f", on {', '.join(nodes)}" if nodes else "")
            )
        if running is None:
            yield from (
                f"  secret {pin.name}: version {pin.version}" for pin in entry.secrets or ()
            )
        if running is not None and deploy_origin.kind == "git":
            yield from _format_manual_overrides(response, entry)
    yield from map(format_cluster_change, response.restores or ())
    for action in response.by_hand:
        yield (
            f"manual action: {action.at}, {sanitize_line(action.by) or 'unknown user'}: "
            f"{sanitize_line(action.what)} in "
            f"{sanitize_line(action.name)}"
            + (f", {action.times} times" if action.times > 1 else "")
        )


@receipt_command_group.command("save")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@pass_settings
def export_deploy_receipts(settings: CliSettings, file: Path) -> None:
    """Export all receipts to a signed file.

    Arguments:
      FILE: File to write, with one JSON object per line

    Examples:
      mill receipt save receipts.jsonl
    """
    data = run_with_client(settings, lambda client: client.get_raw_response("receipts"))
    file.write_bytes(data)
    _verify_receipts(settings, data, ())


@receipt_command_group.command("verify")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, exists=True))
@click.argument("known", nargs=-1)
@pass_settings
def verify_deploy_receipts(settings: CliSettings, file: Path, known: tuple[str, ...]) -> None:
    """Verify an exported receipts file.

    Checks that the file is complete and unchanged since it was signed. Needs no cluster.

    Arguments:
      FILE: File written by `mill receipt save`
      KNOWN: Value from another place that the file must contain: the signer's key, or a hash from a
        commit status or a backup

    Examples:
      mill receipt verify receipts.jsonl
    """
    _verify_receipts(settings, file.read_bytes(), known)


def _verify_receipts(settings: CliSettings, data: bytes, expected_values: tuple[str, ...]) -> None:
    from reconciler.fsm.deploy_receipts import verify_receipts

    seal, receipts = verify_receipts(data, expected_values)
    days = f", {receipts[0].ended[:10]} to {receipts[-1].ended[:10]}" if receipts else ""
    print_success(
        settings,
        seal,
        lambda: [f"  verified: {len(receipts)} receipts{days}", f"  signed by {seal.key}"],
    )
