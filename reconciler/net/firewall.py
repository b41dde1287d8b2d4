"""Detect whether this machine's firewall drops outbound container traffic, or inbound traffic to
the machine's ports.

No packets are sent. A container's packet and its reply are simulated through every forward chain,
and inbound packets through every input chain. ufw and Docker use iptables, whose tables `nft` shows
only in part. firewalld and hand-written rules use nftables.

A rule with a condition that this module does not understand may or may not match. If such a rule
could let the packet pass, no problem is reported.
"""

from __future__ import annotations

import ipaddress
import json
import shlex
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Any, Literal, NamedTuple

from reconciler.net.firewall_dump import IPTABLES_TABLES, FirewallDump, dump_firewall

FirewallVerdict = Literal["accept", "drop", "return", "jump", "goto", "pass"]

FIREWALLD_TABLE = "inet firewalld"
_MILL_TABLE_PREFIX = "mill-"
_HEADERS = ("ip", "ip6", "tcp", "udp", "icmp", "icmpv6")
_VERDICTS: dict[str, FirewallVerdict] = {
    "ACCEPT": "accept",
    "DROP": "drop",
    "REJECT": "drop",
    "RETURN": "return",
    "accept": "accept",
    "drop": "drop",
    "reject": "drop",
    "return": "return",
}


class SimulatedPacket(NamedTuple):
    """A packet to trace through the firewall's rules, without sending it.

    `state` is its connection tracking state, and `hook` says whether it is forwarded or addressed
    to this machine. An empty address is unknown.
    """

    in_interface: str
    out_interface: str
    source: str
    destination: str
    state: Literal["new", "established"]
    protocol: str = "tcp"
    port: int = 443
    hook: Literal["forward", "input"] = "forward"
    family: Literal["ip", "ip6"] = "ip"


class MatchedRule(NamedTuple):
    """A firewall rule that may match a simulated packet, with the verdict that it would give.

    The rule definitely matches if `is_certain`. `target` is the chain of a jump or goto.
    """

    is_certain: bool
    verdict: FirewallVerdict
    target: str = ""


class FirewallTable(NamedTuple):
    """A firewall table's chains by name. `base_chains` maps the chains on the packet's hook to
    their policies.
    """

    name: str
    chains: dict[str, list[MatchedRule]]
    base_chains: dict[str, FirewallVerdict]


class BlockingFirewall(NamedTuple):
    """A description of the firewall that drops traffic, and the shell command that allows it."""

    blocked_by: str
    fix_command: str


async def find_firewall_blocking_inbound_ports(
    device: str, source: str, destination: str, ports: Iterable[tuple[str, range]]
) -> BlockingFirewall | None:
    """Return the firewall that drops packets from `source`, arriving on `device`, to any of `ports`
    at `destination`, or None.

    The fix command opens all the closed ports. Raises `NetworkSetupError` if the rules cannot be
    read.
    """
    return evaluate_rules_for_inbound_ports(*await dump_rules(), device, ports, source, destination)


async def dump_rules() -> tuple[str, str]:
    """Return the output of `nft -j list ruleset` and of `iptables-save` on this machine."""
    return (await dump_firewall()).for_family("ip")


class ClosedPort(NamedTuple):
    """A table that drops a packet by default or by a rule. With `has_exceptions`, it accepts such
    packets from some senders, or under a condition that this module does not understand.
    """

    table: FirewallTable
    chain: str
    has_exceptions: bool


def find_tables_closing_port(dump: FirewallDump, packet: SimulatedPacket) -> list[ClosedPort]:
    """Return every table that drops an inbound packet, or all but some such packets."""
    closed = []
    for table in _parse_tables(*dump.for_family(packet.family), packet):
        for chain, policy in table.base_chains.items():
            uncertain_rules: list[MatchedRule] = []
            if (_walk_chain(table, chain, uncertain_rules, frozenset()) or policy) == "drop":
                closed.append(ClosedPort(table, chain, bool(uncertain_rules)))
    return closed


def is_denied_by_ufw_rule(table: FirewallTable) -> bool:
    """Return True if a rule such as `ufw deny 80/tcp` drops the table's packet."""
    return any(
        _walk_chain(table, chain, [], frozenset()) == "drop"
        for chain in ("ufw-user-input", "ufw6-user-input")
    )


def evaluate_rules_for_forwarded_traffic(
    ruleset: str, iptables_dump: str, uplink: str, device: str
) -> BlockingFirewall | None:
    """Return the firewall that would drop containers' outbound traffic under the given rules, or
    None.

    The rules are the output of `nft -j list ruleset` and `iptables-save`. The traffic is forwarded
    between the interfaces `uplink` and `device`.
    """
    inside, outside = "172.31.78.1", "203.0.113.1"  # RFC 5737: an example external address
    for packet in (
        SimulatedPacket(uplink, device, inside, outside, "new"),
        SimulatedPacket(device, uplink, outside, inside, "established"),
    ):
        if dropping_chain := _find_dropping_chain(ruleset, iptables_dump, packet):
            return _describe_forward_block(*dropping_chain, uplink)
    return None


def evaluate_rules_for_inbound_ports(
    ruleset: str,
    iptables_dump: str,
    device: str,
    ports: Iterable[tuple[str, range]],
    source: str = "",
    destination: str = "",
) -> BlockingFirewall | None:
    """Return the firewall that would drop incoming packets to any of `ports` under the given rules,
    or None.

    The rules are the output of `nft -j list ruleset` and `iptables-save`. An empty `source` means
    any sender on `device`.
    """
    dropping_chains: list[tuple[FirewallTable, str]] = []
    groups = []
    for protocol, port_range in ports:
        for port in port_range:
            packet = SimulatedPacket(
                device, "", source, destination, "new", protocol, port, "input"
            )
            if dropping_chain := _find_dropping_chain(ruleset, iptables_dump, packet):
                dropping_chains.append(dropping_chain)
                groups.append((protocol, port_range))
                break
    return describe_port_block(*dropping_chains[0], groups) if dropping_chains else None


def _parse_tables(ruleset: str, iptables_dump: str, packet: SimulatedPacket) -> list[FirewallTable]:
    return [
        *_parse_iptables(iptables_dump, packet),
        *_parse_nft(ruleset, packet, bool(iptables_dump)),
    ]


def _find_dropping_chain(
    ruleset: str, iptables_dump: str, packet: SimulatedPacket
) -> tuple[FirewallTable, str] | None:
    """Return the table and chain that definitely drop the packet, or None."""
    for table in _parse_tables(ruleset, iptables_dump, packet):
        for chain, policy in table.base_chains.items():
            if _certainly_drops(table, chain, policy):
                return table, chain
    return None


def describe_port_block(
    table: FirewallTable, chain: str, groups: list[tuple[str, range]]
) -> BlockingFirewall:
    """Name the firewall that closes these ports, and build the command that opens them."""

    def join_commands(format_command: Callable[[str, range], str]) -> str:
        return " && ".join(format_command(*group) for group in groups)

    if is_ufw_active(table.chains):
        return BlockingFirewall(
            "ufw",
            join_commands(
                lambda protocol, ports: f"ufw allow {format_ports(ports, ':')}/{protocol}"
            ),
        )
    if table.name == FIREWALLD_TABLE:
        add = " ".join(
            f"--add-port={format_ports(ports, '-')}/{protocol}" for protocol, ports in groups
        )
        return BlockingFirewall(
            "firewalld", f"firewall-cmd {add} && firewall-cmd --permanent {add}"
        )
    if " " not in table.name:
        return BlockingFirewall(
            f"chain {chain} of iptables",
            join_commands(
                lambda protocol, ports: (
                    f"iptables -t {table.name} -I {chain} -p {protocol} "
                    f"--dport {format_ports(ports, ':')} -j ACCEPT"
                )
            ),
        )
    return BlockingFirewall(
        f"chain {chain} of nftables' table {table.name}",
        join_commands(
            lambda protocol, ports: (
                f"nft insert rule {table.name} {chain} {protocol} "
                f"dport {format_ports(ports, '-')} accept"
            )
        ),
    )


def format_ports(ports: range, separator: str) -> str:
    """Format a port, or a range with `separator` between its first and last port."""
    return f"{ports[0]}{separator}{ports[-1]}" if len(ports) > 1 else f"{ports[0]}"


def is_ufw_active(chain_names: Iterable[str]) -> bool:
    """Return True if ufw manages a table. Its other chains remain after `ufw disable`."""
    return any(name.startswith(("ufw-user-", "ufw6-user-")) for name in chain_names)


def _describe_forward_block(table: FirewallTable, chain: str, uplink: str) -> BlockingFirewall:
    if is_ufw_active(table.chains):
        return BlockingFirewall("ufw", f"ufw route allow in on {uplink}")
    if "DOCKER-USER" in table.chains:
        return BlockingFirewall(
            "Docker's firewall",
            " && ".join(
                f"iptables -I DOCKER-USER {direction} {uplink} -j ACCEPT"
                for direction in ("-i", "-o")
            ),
        )
    if table.name == FIREWALLD_TABLE:
        add = f"--zone=trusted --add-interface={uplink}"
        return BlockingFirewall(
            "firewalld", f"firewall-cmd {add} && firewall-cmd --permanent {add}"
        )
    if " " not in table.name:
        insert = f"iptables -t {table.name} -I {chain}"
        return BlockingFirewall(
            f"chain {chain} of iptables",
            " && ".join(f"{insert} {direction} {uplink} -j ACCEPT" for direction in ("-i", "-o")),
        )
    return BlockingFirewall(
        f"chain {chain} of nftables' table {table.name}",
        " && ".join(
            f"nft insert rule {table.name} {chain} {direction} {uplink} accept"
            for direction in ("iifname", "oifname")
        ),
    )


def _certainly_drops(table: FirewallTable, chain: str, policy: FirewallVerdict) -> bool:
    """Return True if the chain drops the packet, whether or not the uncertain rules match."""
    uncertain_rules: list[MatchedRule] = []
    verdict = _walk_chain(table, chain, uncertain_rules, frozenset())
    return (verdict or policy) == "drop" and not uncertain_rules


def _walk_chain(
    table: FirewallTable, chain: str, uncertain_rules: list[MatchedRule], callers: frozenset[str]
) -> FirewallVerdict | None:
    """Return the packet's verdict in a chain and the chains that it calls, or None if it returns to
    the caller.
    """
    if chain in callers:
        return None
    for rule in table.chains.get(chain, ()):
        match rule.verdict:
            case "pass":
                continue
            case "jump" | "goto":
                if not rule.is_certain:  # matters only if it could accept the packet
                    if _walk_chain(table, rule.target, [], callers | {chain}) != "drop":
                        uncertain_rules += [rule] * _can_accept(
                            table, rule.target, callers | {chain}
                        )
                    continue
                verdict = _walk_chain(table, rule.target, uncertain_rules, callers | {chain})
                if verdict or rule.verdict == "goto":
                    return verdict
            case "accept" | "drop" | "return":
                if rule.is_certain:
                    return None if rule.verdict == "return" else rule.verdict
                if rule.verdict != "drop":
                    uncertain_rules.append(rule)
    return None


def _can_accept(table: FirewallTable, chain: str, callers: frozenset[str]) -> bool:
    """Return True if a chain, or any chain that it calls, has a rule that accepts the packet."""
    return any(
        rule.verdict == "accept"
        or (
            bool(rule.target)
            and rule.target not in callers
            and _can_accept(table, rule.target, callers | {chain})
        )
        for rule in table.chains.get(chain, ())
    )


# -- iptables ------------------------------------------------------------------------------------


def _parse_iptables(iptables_dump: str, packet: SimulatedPacket) -> Iterator[FirewallTable]:
    table = FirewallTable("", {}, {})
    for line in iptables_dump.splitlines():
        if line.startswith("*"):
            table = FirewallTable(line[1:].strip(), {}, {})
        elif line.startswith(":"):
            chain, policy, *_ = line[1:].split()
            table.chains[chain] = []
            if chain == packet.hook.upper():
                table.base_chains[chain] = _VERDICTS.get(policy, "accept")
        elif line.startswith("-A "):
            _, chain, *args = shlex.split(line)
            rule = _match_iptables_rule(args, table, packet)
            if rule is not None:
                table.chains[chain].append(rule)
        elif line == "COMMIT":
            yield table


def _match_iptables_rule(
    args: list[str], table: FirewallTable, packet: SimulatedPacket
) -> MatchedRule | None:
    """Evaluate an iptables rule against the packet. Return None if it does not match or has no
    target.
    """
    is_certain = True
    expected = True
    remaining_args = iter(args)
    for arg in remaining_args:
        if arg == "!":
            expected = False
            continue
        if arg in ("-j", "-g"):
            target = next(remaining_args)
            if target in table.chains:
                return MatchedRule(is_certain, "jump" if arg == "-j" else "goto", target)
            if target == "NFQUEUE":  # a userspace program decides
                return MatchedRule(False, "accept")
            return MatchedRule(is_certain, _VERDICTS.get(target, "pass"))
        if arg in ("-m", "--match", "--comment"):
            next(remaining_args)
            continue
        matches = (
            _match_iptables_option(arg, next(remaining_args, ""), packet)
            if arg.startswith("-")
            else True
        )
        if matches is None:
            is_certain = False
        elif matches != expected:
            return None
        expected = True
    return None


def _match_iptables_option(option: str, value: str, packet: SimulatedPacket) -> bool | None:
    match option:
        case "-i":
            return fnmatchcase(packet.in_interface, value.replace("+", "*"))
        case "-o":
            return fnmatchcase(packet.out_interface, value.replace("+", "*"))
        case "-s":
            return _is_in_network(packet.source, value)
        case "-d":
            if packet.hook == "input" and _is_never_public(value):
                return False
            return _is_in_network(packet.destination, value)
        case "-p":
            return value in (packet.protocol, "all")
        case "--dport" | "--dports" if packet.state == "new":
            return any(
                int(first) <= packet.port <= int(last or first)
                for first, _, last in (port_range.partition(":") for port_range in value.split(","))
            )
        case "--dst-type" if packet.hook == "input":
            return "LOCAL" in value.split(",")
        case "--ctstate" | "--state":
            return packet.state.upper() in value.split(",")
        case _:
            return None


def _is_never_public(network: str) -> bool:
    parsed = ipaddress.ip_network(network, strict=False)
    return parsed.is_loopback or parsed.is_multicast or parsed.is_link_local


def _is_in_network(address: str, network: str) -> bool | None:
    if not address:
        return None
    return ipaddress.ip_address(address) in ipaddress.ip_network(network, strict=False)


# -- nftables ------------------------------------------------------------------------------------


def _parse_nft(
    ruleset: str, packet: SimulatedPacket, has_iptables_dump: bool
) -> Iterable[FirewallTable]:
    """Return the nftables tables that handle the packet's family. With `has_iptables_dump`, skip
    those that iptables manages.
    """
    tables: dict[str, FirewallTable] = {}
    for row in json.loads(ruleset or "{}").get("nftables", ()):
        chain = row.get("chain")
        rule = row.get("rule")
        entry = chain or rule
        if (
            not entry
            or entry["family"] not in (packet.family, "inet")
            or entry["table"].startswith(_MILL_TABLE_PREFIX)
        ):
            continue
        name = f"{entry['family']} {entry['table']}"
        table = tables.setdefault(name, FirewallTable(name, {}, {}))
        if chain:
            table.chains.setdefault(chain["name"], [])
            if chain.get("hook") == packet.hook:
                table.base_chains[chain["name"]] = _VERDICTS[chain.get("policy", "accept")]
        elif (matched_rule := _match_nft_rule(rule["expr"], packet)) is not None:
            table.chains.setdefault(rule["chain"], []).append(matched_rule)
    return [
        table
        for table in tables.values()
        if not (
            has_iptables_dump
            and table.name.removeprefix(f"{packet.family} ") in IPTABLES_TABLES
            and packet.hook.upper() in table.base_chains
        )
    ]


def _match_nft_rule(
    expressions: list[dict[str, Any]], packet: SimulatedPacket
) -> MatchedRule | None:
    """Evaluate an nftables rule against the packet. Return None if it does not match or has no
    verdict.
    """
    is_certain = True
    for expression in expressions:
        ((kind, value),) = expression.items()
        if kind in ("jump", "goto"):
            return MatchedRule(is_certain, "jump" if kind == "jump" else "goto", value["target"])
        if kind in _VERDICTS:
            return MatchedRule(is_certain, _VERDICTS[kind])
        if kind == "match":
            matches = _match_nft_expression(value, packet)
            if matches is False:
                return None
            is_certain = is_certain and matches is True
        elif kind == "vmap":
            return MatchedRule(False, "accept")
        elif kind not in ("counter", "log", "comment"):
            is_certain = False  # a rate limit, a set lookup or an iptables match
    return None


def _match_nft_expression(expression: dict[str, Any], packet: SimulatedPacket) -> bool | None:
    left: dict[str, Any] = expression["left"] if isinstance(expression["left"], dict) else {"": {}}
    ((kind, selector),) = left.items()
    operand = expression["right"]
    values = (
        operand.get("set", [operand])
        if isinstance(operand, dict)
        else operand
        if isinstance(operand, list)
        else [operand]
    )
    protocol = selector.get("protocol") if kind == "payload" else None
    if protocol in _HEADERS and protocol not in (packet.family, packet.protocol):
        return False  # also with "!="
    matches = _match_nft_values(kind, selector, values, packet)
    return matches if matches is None or expression["op"] != "!=" else not matches


def _match_nft_values(
    kind: str, selector: Any, values: list[Any], packet: SimulatedPacket
) -> bool | None:
    match kind, selector:
        case "meta", {"key": "iifname" | "iif"}:
            return any(fnmatchcase(packet.in_interface, str(value)) for value in values)
        case "meta", {"key": "oifname" | "oif"}:
            return any(fnmatchcase(packet.out_interface, str(value)) for value in values)
        case "meta", {"key": "nfproto"}:
            return ("ipv4" if packet.family == "ip" else "ipv6") in values
        case "meta", {"key": "l4proto"}:
            return packet.protocol in values
        case "ct", {"key": "state"}:
            return packet.state in values
        case "ct", {"key": "status"} if values == ["dnat"]:
            return False
        case "payload", {"protocol": "ip", "field": "protocol"}:
            return packet.protocol in values
        case "payload", {"protocol": "ip6", "field": "nexthdr"}:
            return packet.protocol in values
        case "payload", {"protocol": "tcp" | "udp" | "th", "field": "dport"} if (
            packet.state == "new"
        ):
            ranges = [
                value["range"] if isinstance(value, dict) and "range" in value else (value, value)
                for value in values
            ]
            if all(isinstance(first, int) for first, _ in ranges):
                return any(first <= packet.port <= last for first, last in ranges)
        case "payload", {"protocol": "ip", "field": "saddr" | "daddr" as field}:
            address = packet.source if field == "saddr" else packet.destination
            networks = [
                f"{value['prefix']['addr']}/{value['prefix']['len']}"
                if isinstance(value, dict) and "prefix" in value
                else value
                for value in values
            ]
            if all(isinstance(value, str) and not value.startswith("@") for value in networks):
                return (
                    any(_is_in_network(address, value) for value in networks) if address else None
                )
        case _:
            pass
    return None
