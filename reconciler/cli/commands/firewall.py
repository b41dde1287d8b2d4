"""Open a node's ports in the local firewall: `mill doctor --fix`, and the offer of `mill init` and
`mill join`.
"""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING

import click

from reconciler.cli.output import print_notice, print_result, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, MillError

if TYPE_CHECKING:
    from reconciler.machine.installation import NodeInstallation
    from reconciler.net.firewall_ports import PortPlan
    from reconciler.net.netns import NodeNetworkLayout


def fix_firewall(settings: CliSettings, installation: NodeInstallation, *, yes: bool) -> int:
    """Open the closed ports after confirmation. Return 1 if a rule still denies any, else 0."""
    plan = _plan(installation)
    changes = plan.describe()
    if changes:
        if not yes or not settings.json:
            _show_changes(plan)
        if not yes and not _confirm():
            raise Conflict(
                "the changes were not confirmed: nothing was changed",
                hint="to apply them without a question, run: mill doctor --fix --yes",
            )
        plan = _apply(plan, installation)
    outcome = (
        "  opened the ports; mill leave closes them again"
        if changes
        else "  nothing was changed"
        if plan.skipped
        else "  no firewall on this machine closes mill's ports"
    )
    print_result(
        settings,
        {"changes": changes, "skipped": [skipped._asdict() for skipped in plan.skipped]},
        lambda: [outcome, *_format_skipped(plan)],
    )
    return int(any(skipped.is_denied for skipped in plan.skipped))


def offer_to_open_ports(
    settings: CliSettings, installation: NodeInstallation, *, is_encrypted: bool
) -> None:
    """Offer to open a new node's closed ports, if on a terminal. A failure is only a warning,
    because the node already exists.
    """
    if not (settings.is_interactive and sys.stdin.isatty()):
        return
    try:
        plan = _plan(installation, is_encrypted=is_encrypted)
        if not plan.describe():
            return
        _show_changes(plan)
        if _confirm():
            plan = _apply(plan, installation, is_encrypted=is_encrypted)
            print_notice(settings, "  opened the ports", *_format_skipped(plan))
        else:
            print_notice(settings, "  to open them later, run: mill doctor --fix")
    except (MillError, OSError) as error:
        warn(f"cannot open the ports: {error}; to retry, run: mill doctor --fix", settings)


def _network_layout(installation: NodeInstallation) -> NodeNetworkLayout:
    from reconciler.net.netns import NodeNetworkLayout

    if installation.config_path.exists():
        return installation.load_config().network_layout
    return NodeNetworkLayout(installation.resource_name_tag, "new", 1)


def _plan(installation: NodeInstallation, *, is_encrypted: bool | None = None) -> PortPlan:
    from reconciler.node.diagnostics import plan_opening_node_ports

    is_node = installation.config_path.exists()
    if is_encrypted is None:
        is_encrypted = not (is_node and installation.load_config().traffic == "clear")
    return asyncio.run(plan_opening_node_ports(_network_layout(installation), is_encrypted))


def _apply(
    plan: PortPlan, installation: NodeInstallation, *, is_encrypted: bool | None = None
) -> PortPlan:
    """Apply a plan, and return a new one. Raises MillError if the ports are still closed."""
    from reconciler.net.firewall_ports import open_ports

    asyncio.run(open_ports(plan, _network_layout(installation), installation.data_dir))
    remaining = _plan(installation, is_encrypted=is_encrypted)
    if changes := remaining.describe():
        raise MillError(
            "the rules were added, but an earlier rule of the firewall still closes a port",
            at=changes[0],
            hint="find that rule with: nft list ruleset, or iptables-save",
        )
    return remaining


def _show_changes(plan: PortPlan) -> None:
    lines = [
        "  The firewall closes ports of mill: 80 and 443 serve visitors, and the others serve",
        "  the command line and other nodes. These changes open them to every address:",
        *(f"      {sanitize_line(change)}" for change in plan.describe()),
        *(["  The agent restores these rules after a reload or a boot."] if plan.kept else []),
    ]
    click.echo("\n".join(lines), err=True)


def _confirm() -> bool:
    click.echo("  Apply them? [y/N]: ", err=True, nl=False)
    answer = sys.stdin.readline()
    if not sys.stdin.isatty():
        click.echo(err=True)
    return answer.strip().lower() in ("y", "yes")


def _format_skipped(plan: PortPlan) -> list[str]:
    return [
        line
        for skipped in plan.skipped
        for line in (
            f"  note: {sanitize_line(skipped.reason)}; to open to every address:",
            f"      {sanitize_line(skipped.command)}",
        )
    ]
