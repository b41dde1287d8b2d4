"""`mill hotfix`: list and discard the manual changes that override git."""

from __future__ import annotations

import click

from reconciler.api.calls.hotfixes import DiscardHotfix, ListHotfixes
from reconciler.api.hotfix_display import HotfixSummary, summarize_hotfixes
from reconciler.cli.api_requests import send_call, send_call_and_print_result
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.options import MillGroup, pass_settings
from reconciler.cli.output import format_age, print_table, sanitize_line
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names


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
    response, raw = send_call(settings, ListHotfixes())
    rows = [row for hotfix in summarize_hotfixes(response.hotfixes) for row in _format_rows(hotfix)]
    if settings.quiet:  # scripts read one name on each line
        rows = [(row.service, "", "", "", "") for row in response.hotfixes]
    print_table(
        settings,
        raw,
        ("SERVICE", "SOURCE", "AGE", "BY", "CHANGES"),
        rows,
        empty="no hotfixes: no manual change overrides git",
    )


def _format_rows(hotfix: HotfixSummary) -> list[tuple[str, ...]]:
    """Return the row of a hotfix, and a row for each of its files and notes."""
    row = hotfix.first
    attributes = [f"{diff.field} {diff.old or '-'} → {diff.new or '-'}" for diff in hotfix.changes]
    lines = [", ".join(attributes)] if attributes else []
    first, *others = [*lines, *hotfix.files, *hotfix.notes] or [""]
    return [
        (", ".join(hotfix.workloads), row.source, format_age(row.since), row.by or "-", first),
        *(("", "", "", "", line) for line in others),
    ]


@hotfix_command_group.command("discard")
@click.argument("service", shell_complete=complete_service_names)
@pass_settings
@accept_short_names("workload", "changes", "service")
def discard_hotfix(settings: CliSettings, service: str) -> None:
    """Discard a whole hotfix and redeploy from git.

    Arguments:
      SERVICE: Any service it changed

    Examples:
      mill hotfix discard web
    """
    send_call_and_print_result(
        settings,
        DiscardHotfix(service),
        lambda response: (
            f"{sanitize_line(response.name)}: hotfix discarded, redeploying from its source; "
            + "".join(f"{sanitize_line(text)}; " for text in response.warnings or ())
            + "check with: mill deploys"
        ),
    )
