"""`mill receipt`: show, export and verify the permanent records of deploys."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click

from reconciler.api.calls.receipts import DownloadDeployReceipts, ShowDeployReceipt
from reconciler.cli.api_requests import run_with_client, send_call
from reconciler.cli.deploy_formatting import (
    format_cluster_change,
    format_deploy_origin,
    format_gate_decisions,
)
from reconciler.cli.options import MillCommand, MillGroup, pass_settings
from reconciler.cli.output import abbreviate_digests, print_result, print_success, sanitize_line
from reconciler.cli.settings import CliSettings
lazy from reconciler.api.types.receipts import DeployReceiptsResponse
lazy from reconciler.fsm.deploy_receipts import DeployReceipt, verify_receipts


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
      docs/reference/history.md#see-what-ran-on-a-given-day
    """
    if context.invoked_subcommand is None:
        context.invoke(_show, what="now")


@click.command(cls=MillCommand)
@click.argument("what")
@pass_settings
def _show(settings: CliSettings, what: str) -> None:
    response, raw = send_call(settings, ShowDeployReceipt(what))
    print_result(
        settings,
        raw,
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
            f"{sanitize_line(action.what)} in {sanitize_line(action.name)}"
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
    data = run_with_client(settings, lambda client: client.download(DownloadDeployReceipts()))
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
    seal, receipts = verify_receipts(data, expected_values)
    days = f", {receipts[0].ended[:10]} to {receipts[-1].ended[:10]}" if receipts else ""
    print_success(
        settings,
        seal,
        lambda: [f"  verified: {len(receipts)} receipts{days}", f"  signed by {seal.key}"],
    )
