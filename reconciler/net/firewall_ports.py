"""Open a node's ports in this machine's firewall for `mill doctor --fix`, and close them again.

ufw and firewalld store the rules themselves. Plain iptables and nftables have no standard place for
that, so the agent restores those rules from a record in the data directory. The record also lists
the commands that undo the changes, for `mill leave`.
"""

from __future__ import annotations

import contextlib
import shlex
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.net.firewall import (
    FIREWALLD_TABLE,
    ClosedPort,
    SimulatedPacket,
    describe_port_block,
    find_tables_closing_port,
    format_ports,
    is_denied_by_ufw_rule,
    is_ufw_active,
)
from reconciler.net.firewall_dump import FirewallDump, dump_firewall
from reconciler.net.firewall_rules import (
    AllowedTraffic,
    PortRange,
    ensure_firewall_rules,
    is_firewalld_running,
    plan_rule_changes,
)
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, run_network_command
from reconciler.util.files import write_private_file

log = structlog.get_logger()

RECORD_FILE = "firewall.json"
_ANY_ADDRESS = {"ip": "0.0.0.0/0", "ip6": "::/0"}

Command = tuple[str, ...]


class OpenedPorts(msgspec.Struct, frozen=True):
    """The record of opened ports. `kept` has the protocol, first and last port of each range that
    the agent keeps open, and `undo` has the commands that close the others.
    """

    kept: tuple[tuple[str, int, int], ...] = ()
    undo: tuple[Command, ...] = ()

    @property
    def kept_ranges(self) -> list[PortRange]:
        return [(protocol, range(first, last + 1)) for protocol, first, last in self.kept]


class PortCommand(NamedTuple):
    """A command of ufw or firewalld that opens ports, and the command that undoes it."""

    run: Command
    undo: Command


class SkippedPorts(NamedTuple):
    """Closed ports that mill leaves to the administrator, with the command that opens them."""

    reason: str
    command: str
    is_denied: bool


class PortPlan(NamedTuple):
    """The changes that open ports: `commands`, and `rules` for the ranges that the agent keeps."""

    commands: list[PortCommand]
    kept: list[PortRange]
    rules: list[str]
    skipped: list[SkippedPorts]

    def describe(self) -> list[str]:
        """Return one line for each change."""
        return [*(shlex.join(command.run) for command in self.commands), *self.rules]


def load_opened_ports(data_dir: Path) -> OpenedPorts:
    """Return the record of opened ports. Raises MillError if it is damaged."""
    path = data_dir / RECORD_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=OpenedPorts)
    except FileNotFoundError:
        return OpenedPorts()
    except msgspec.DecodeError as error:
        raise MillError(
            f"cannot read the list of ports that mill opened: {error}",
            at=str(path),
            hint="delete the file, and run: mill doctor --fix",
        ) from error


async def plan_opening_ports(
    layout: NodeNetworkLayout, device: str, groups: Iterable[Sequence[PortRange]]
) -> PortPlan:
    """Return the changes that open each group of ports on `device`, for IPv4 and IPv6.

    A group is skipped if the firewall accepts any of its ports from some senders only, because
    opening another port or address family would bypass that restriction. Raises
    `NetworkSetupError`.
    """
    dump = await dump_firewall(with_ipv6=True)
    plan = PortPlan([], [], [], [])
    for group in groups:
        closed = {ports: _find_closing_tables(dump, device, ports) for ports in group}
        blocks = [block for by_family in closed.values() for _, block in by_family]
        if restricted := next((block for block in blocks if block.has_exceptions), None):
            plan.skipped.append(_skip(restricted, group))
            continue
        for ports, by_family in closed.items():
            await _plan_range(plan, dump, layout, device, ports, by_family)
    return plan


async def open_ports(plan: PortPlan, layout: NodeNetworkLayout, data_dir: Path) -> None:
    """Apply a plan, and record it first so that an interrupted run can be undone too. Raises
    MillError.
    """
    record = load_opened_ports(data_dir)
    kept = [(protocol, ports[0], ports[-1]) for protocol, ports in plan.kept]
    record = OpenedPorts(
        tuple(dict.fromkeys((*record.kept, *kept))),
        tuple(dict.fromkeys((*record.undo, *(command.undo for command in plan.commands)))),
    )
    write_private_file(data_dir / RECORD_FILE, msgspec.json.encode(record))
    for command in plan.commands:
        await run_network_command(*command.run)
    if plan.kept:
        await ensure_firewall_rules(
            await dump_firewall(with_ipv6=True),
            AllowedTraffic(
                layout.nftables_table_name, layout.uplink_interface_name, record.kept_ranges
            ),
        )


async def close_opened_ports(data_dir: Path) -> None:
    """Undo the commands of `open_ports`. A failure is logged with the command to repeat, because a
    broken firewall must not keep a machine in its cluster.
    """
    try:
        record = load_opened_ports(data_dir)
    except MillError as error:
        log.warning("ports_not_closed", reason=error.what, hint="remove mill's firewall rules")
        return
    for command in record.undo:
        try:
            if shutil.which(command[0]):
                await _undo(command)
        except NetworkSetupError as error:
            log.warning("ports_not_closed", reason=error.what, hint=f"run: {shlex.join(command)}")


async def _undo(command: Command) -> None:
    if command[0] == "firewall-cmd" and not is_firewalld_running(await dump_firewall()):
        if "--permanent" not in command:
            return
        zone, port = command[-2:]
        command = ("firewall-offline-cmd", zone, port)
    await run_network_command(*command)


def _find_closing_tables(
    dump: FirewallDump, device: str, ports: PortRange
) -> list[tuple[str, ClosedPort]]:
    """Return the tables that close any port of a range, each with the address family."""
    closed: list[tuple[str, ClosedPort]] = [
        (packet.family, block)
        for port in ports[1]
        for packet in (
            SimulatedPacket(device, "", "", "", "new", ports[0], port, "input", "ip"),
            SimulatedPacket(device, "", "", "", "new", ports[0], port, "input", "ip6"),
        )
        for block in find_tables_closing_port(dump, packet)
    ]
    if ":ufw-user-input " in dump.for_family("ip")[1]:
        # With IPV6=no, ufw drops all IPv6 traffic on purpose, with a policy and none of its chains.
        return [
            (family, block)
            for family, block in closed
            if family == "ip" or " " in block.table.name or is_ufw_active(block.table.chains)
        ]
    return closed


async def _plan_range(
    plan: PortPlan,
    dump: FirewallDump,
    layout: NodeNetworkLayout,
    device: str,
    ports: PortRange,
    closed: list[tuple[str, ClosedPort]],
) -> None:
    ufw_families = set()
    is_firewalld = False
    others = []
    for family, block in closed:
        if is_denied_by_ufw_rule(block.table):  # `ufw allow` would replace the rule
            plan.skipped.append(_skip(block, [ports]))
            return
        if is_ufw_active(block.table.chains):
            ufw_families.add(family)
        elif block.table.name == FIREWALLD_TABLE and is_firewalld_running(dump):
            is_firewalld = True
        else:
            others.append(block)
    if others:
        allowed = AllowedTraffic(layout.nftables_table_name, ports=[ports])
        if not (rules := _describe_inserted_rules(dump, allowed)):
            plan.skipped.append(_skip(others[0], [ports]))
            return
        plan.kept.append(ports)
        plan.rules.extend(rules)
    if ufw_families:
        plan.commands.append(_build_ufw_command(ports, ufw_families, layout.nftables_table_name))
    if is_firewalld:
        plan.commands.extend(await _build_firewalld_commands(ports, device))


def _describe_inserted_rules(dump: FirewallDump, allowed: AllowedTraffic) -> list[str]:
    return [
        f"{command.argv[0].removesuffix('-restore')} {line}"
        for command in plan_rule_changes(dump, allowed)
        for line in command.lines
        if line.startswith(("-I ", "insert ", "add "))
    ]


def _build_ufw_command(ports: PortRange, families: set[str], comment: str) -> PortCommand:
    """ufw deletes a rule with a comment only if the comment matches. A rule for both families would
    replace the administrator's rule for one of them.
    """
    protocol = ports[0]
    text = format_ports(ports[1], ":")
    rule: Command = (f"{text}/{protocol}",)
    if len(families) == 1:
        (family,) = families
        rule = ("proto", protocol, "to", _ANY_ADDRESS[family], "port", text)
    rule = ("allow", *rule, "comment", comment)
    return PortCommand(("ufw", *rule), ("ufw", "delete", *rule))


async def _build_firewalld_commands(ports: PortRange, device: str) -> list[PortCommand]:
    """A reload would discard the administrator's runtime rules, so change both configurations."""
    zone = ""
    with contextlib.suppress(NetworkSetupError):  # "no zone"
        zone = await run_network_command("firewall-cmd", f"--get-zone-of-interface={device}")
    if zone.strip() in ("", "no zone"):
        zone = await run_network_command("firewall-cmd", "--get-default-zone")
    port = f"{format_ports(ports[1], '-')}/{ports[0]}"
    runtime = ("firewall-cmd", f"--zone={zone.strip()}")
    permanent = ("firewall-cmd", "--permanent", f"--zone={zone.strip()}")
    is_stored = (await run_network_command(*permanent, f"--query-port={port}")).strip() == "yes"
    return [
        PortCommand((*prefix, f"--add-port={port}"), (*prefix, f"--remove-port={port}"))
        for prefix in ([runtime] if is_stored else [runtime, permanent])
    ]


def _skip(block: ClosedPort, group: Sequence[PortRange]) -> SkippedPorts:
    firewall = describe_port_block(block.table, block.chain, list(group))
    listing = ", ".join(f"{format_ports(ports, '-')}/{protocol}" for protocol, ports in group)
    reason = (
        f"limits the senders for some of {listing}"
        if block.has_exceptions
        else f"has a rule that denies {listing}"
    )
    return SkippedPorts(
        f"{firewall.blocked_by} {reason}", firewall.fix_command, not block.has_exceptions
    )
