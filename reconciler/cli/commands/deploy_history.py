"""Commands that list, show and cancel deploys, and `mill why` and `mill changes`."""

from __future__ import annotations

import click

from reconciler.api.calls.deploys import CancelDeploy, ListDeploys, ShowDeploy
from reconciler.api.calls.history import ListChanges, ShowSettingHistory
from reconciler.api.deploy_progress_text import is_routine_notice
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.confirmation import can_ask
from reconciler.cli.deploy_formatting import (
    describe_deploy_state,
    format_cluster_change,
    format_deploy_origin,
    format_gate_decisions,
)
from reconciler.cli.options import MillCommand, pass_settings, project_filter_option
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    abbreviate_digests,
    format_age,
    format_seconds,
    print_hint,
    print_result,
    print_table,
    sanitize_line,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names, suggest_full_names
from reconciler.errors import NotFound
lazy from reconciler.api.status_display import list_outages
lazy from reconciler.api.types.rows import DeployRecord, SettingHistoryResponse, SettingHistoryRow
lazy from reconciler.cli.commands.deploy import follow_deploy_stream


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
@project_filter_option
@pass_settings
def list_deploys(settings: CliSettings, limit: int, project: str | None) -> None:
    """List deploys, newest first.

    Examples:
      mill deploys
      mill deploys -n 5 --json
    """
    response, raw = send_call(settings, ListDeploys(limit=limit, project=project or ""))
    print_table(
        settings,
        raw,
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
        newest = send_call(settings, ListDeploys(limit=1)).value
        if not newest.deploys:
            raise NotFound("nothing has been deployed yet", hint="deploy with: mill deploy FILE")
        deploy = newest.deploys[0].id
    chosen = deploy
    if follow:
        return follow_deploy_stream(settings, lambda client: client.follow_deploy(chosen))

    response, raw = send_call(settings, ShowDeploy(deploy))
    print_result(settings, raw, lambda: _format_deploy_details(response))
    return 0


@click.command("cancel", cls=MillCommand)
@click.argument("deploy", metavar="ID")
@click.option(
    "--hold",
    is_flag=True,
    help="Also hold (pause) the git source, so that no later commit repeats the cancelled changes",
)
@pass_settings
def cancel_deploy(settings: CliSettings, deploy: str, hold: bool) -> None:
    """Cancel a running deploy or build.

    mill rolls the cancelled deploy back. If a later commit changes one of the cancelled services or
    tasks, mill treats that commit as a fix and deploys it. To deploy any other commit, run
    `mill git release SOURCE`.

    With --hold, even a fix waits for `mill git release`. Only a revert of the cancelled changes
    ends the hold by itself.

    Arguments:
      ID: Deploy ID, from `mill deploys`

    Examples:
      mill cancel d-42
      mill cancel d-42 --hold
    """
    result = send_call_and_print_result(
        settings,
        CancelDeploy(deploy, hold=hold),
        lambda response: (
            f"{response.id}: cancelled"
            if response.outcome == "cancelled"
            else f"{response.id}: {response.outcome.replace('_', ' ')}; follow it with: "
            f"mill deploy-show {response.id} -f"
        ),
    )
    origin = result.origin
    if hold and not settings.json:
        print_hint(
            "the source is held: push a revert, or push a fix and run: "
            f"mill git release {origin.source or 'SOURCE'}",
            settings,
        )
    elif origin.kind == "git" and origin.commit and not settings.json:
        command = f"mill git release {origin.source}"
        if not can_ask(settings):
            command += f"; in a script: mill git sync {origin.source} --retry"
        print_hint(
            "push a revert or a fix: a later commit to the same services, even a waiting one, is "
            f"deployed; to deploy {origin.commit[:SHORT_COMMIT_CHARS]} after all, "
            f"run: {command}",
            settings,
        )


def _format_outcome(record: DeployRecord) -> str:
    if record.reverted_by:
        return f"reverted by {record.reverted_by}"
    if record.rolled_back_by:
        return f"rolled back by {record.rolled_back_by}"
    return "building" if record.building else record.outcome


def _format_changed_services(record: DeployRecord) -> str:
    updated = [s.name for s in record.services if s.action != "unchanged"]
    names = [name for name in updated if name not in (record.unaffected or ())]
    names = names or list(record.building or ())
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
    output += [f"  build     {sanitize_line(record.build_wait)}"] if record.build_wait else []
    output += [f"  commit    {deploy_origin.commit}"] if deploy_origin.commit else []
    output += [f"  author    {sanitize_line(deploy_origin.author)}"] if deploy_origin.author else []
    output += (
        [f"  subject   {sanitize_line(deploy_origin.subject)}"] if deploy_origin.subject else []
    )
    output += [f"  reason    {sanitize_line(record.reason)}"] if record.reason else []
    output += [f"  impact    {sanitize_line(outage)}" for outage in list_outages(record)]
    for text in record.warnings or ():
        label = "note" if is_routine_notice(text) else "warning"
        output.append(f"  {label:9} {sanitize_line(text)}")
    output += [f"  reverted by {record.reverted_by}"] if record.reverted_by else []
    if record.rolled_back_by and not record.reverted_by:
        output.append(f"  rolled back by {record.rolled_back_by}")
    output += [f"  reverts {record.reverts}"] if record.reverts else []
    if watch := record.watch:
        reason = f": {watch.reason}" if watch.reason not in ("", record.reason) else ""
        output.append(f"  watch     {watch.result}{sanitize_line(reason)}")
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
        if service.name in (record.unaffected or ()):
            revisions += "; its image and settings are the same"
        output.append(f"  {sanitize_line(service.name)}: {service.action}{revisions}")
    if record.logs:
        output += ["  last log lines:", *(f"    {sanitize_line(line)}" for line in record.logs)]
    return output


def _format_revision(number: int) -> str:
    return str(number) if number else "none"


# -- history of settings and changes ------------------------------------------------------------


@click.command("why", cls=MillCommand)
@click.argument("name", shell_complete=complete_service_names)
@click.argument("field", metavar="[SETTING]", default="")
@pass_settings
@accept_short_names("workload", "reads", "name")
def show_setting_history(settings: CliSettings, name: str, field: str) -> None:
    """Show who changed a setting, and its earlier values.

    Arguments:
      NAME: Service, task, allocation, host or volume
      SETTING: Show only this setting, such as image

    Examples:
      mill why web
      mill why web image

    See also:
      docs/reference/history.md#find-out-who-changed-a-setting
    """
    response, raw = send_call(settings, ShowSettingHistory(name, field=field))
    print_result(settings, raw, lambda: _format_setting_history(response))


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
    elif deploy_origin.kind == "watch":
        author = f"mill, by an automatic rollback ({row.deploy})"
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


@click.command("changes", cls=MillCommand)
@click.argument("name", default="", shell_complete=complete_service_names)
@click.option(
    "--previews",
    is_flag=True,
    help="Also list changes to preview environments (temporary deploys of branches)",
)
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, 1000),
    default=20,
    show_default=True,
    metavar="N",
    help="Maximum number of changes",
)
@pass_settings
@accept_short_names("any", "reads", "name")
def list_cluster_changes(settings: CliSettings, name: str, previews: bool, limit: int) -> None:
    """List changes and who made them, newest first.

    Changes are deploys, rollbacks, restarts, scaling, restores, secret changes, drains and node
    failures.

    Arguments:
      NAME: Show only changes to this service, task, volume, secret or node

    Examples:
      mill changes
      mill changes web

    See also:
      docs/reference/history.md#list-recent-changes
    """
    response, raw = send_call(settings, ListChanges(name=name, previews=previews, limit=limit))
    print_table(
        settings,
        raw,
        ("SUBJECT", "AGE", "STATUS", "BY", "SOURCE", "SERVICES", "CHANGE"),
        [
            (
                change.subject,
                format_age(change.at),
                "replaced" if change.replaced else change.status,
                change.by or "-",
                change.source or "-",
                ",".join(change.services) or "-",
                change.summary + format_gate_decisions(change),
            )
            for change in response.changes
        ],
        optional_columns=("SERVICES",),
        empty="no changes",
    )
    is_unknown = name and not response.changes and settings.shows_progress
    if is_unknown and (hint := suggest_full_names(settings, "any", [name])):
        print_hint(hint, settings)
