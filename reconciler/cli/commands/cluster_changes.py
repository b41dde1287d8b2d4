"""`mill changes`: the list of changes to the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from reconciler.cli.api_requests import fetch_api_resource
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.options import CliSettings, MillCommand, pass_settings
from reconciler.cli.output import format_age, print_table, sanitize_line
from reconciler.cli.release_gate_output import format_gate_decisions

if TYPE_CHECKING:
    from reconciler.api.types.changes import ChangeList, ChangeRow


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
      docs/history.md#recent-changes
    """
    params = {"name": name, "previews": "true" if previews else "", "limit": str(limit)}
    response: ChangeList = fetch_api_resource(
        settings, "changes", params=[(key, value) for key, value in params.items() if value]
    )
    print_table(
        settings,
        response,
        ("SUBJECT", "AGE", "STATUS", "BY", "CHANGE"),
        [
            (
                change.subject,
                format_age(change.at),
                change.status,
                change.by or "-",
                change.summary + format_gate_decisions(change),
            )
            for change in response.changes
        ],
        empty="no changes",
    )


def format_cluster_change(change: ChangeRow) -> str:
    """Format a change as one line, such as `Restored volume db, 5m ago, by dan`."""
    by = f", by {sanitize_line(change.by)}" if change.by else ""
    return f"{sanitize_line(change.summary)}, {format_age(change.at)} ago{by}"
