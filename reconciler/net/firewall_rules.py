"""Keep mill's rules in the firewalls of other programs, such as ufw, Docker and firewalld.

A packet must pass every table, so a rule in mill's own table cannot override another table's drop.
mill overrides only a firewall's default: its rules go before the chain's policy, or before the
first rule that drops everything. So the administrator's own rules still apply to containers, and a
firewall that accepts by default is not changed.

The rules carry the comment `mill-TAG`, by which they are found again. They exist only in the
kernel, and the agent restores them after a reload or a boot.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import structlog

from reconciler.net.firewall import FIREWALLD_TABLE, format_ports, is_ufw_active
from reconciler.net.firewall_dump import FirewallDump, dump_firewall
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, run_network_command

log = structlog.get_logger()

PortRange = tuple[str, range]
"""A protocol and its ports."""

DOCKER_USER_CHAIN = "DOCKER-USER"
"""The chain that Docker calls before its own rules, and never changes."""
FIREWALLD_ZONE = "--zone=trusted"
_IPTABLES_LOCK_TIMEOUT_S = 10


class AllowedTraffic(NamedTuple):
    """The traffic that other firewalls must accept: forwarding from the interface `uplink`, unless
    that is "", and inbound connections to `ports`. `marker` is the comment of mill's rules.
    """

    marker: str
    uplink: str = ""
    ports: Sequence[PortRange] = ()


class FirewallCommand(NamedTuple):
    """A command that changes a firewall, with the lines for its stdin."""

    argv: tuple[str, ...]
    lines: tuple[str, ...] = ()


class _Rule(NamedTuple):
    """A rule of either back end. `text` is its arguments in iptables, and its comment in nftables.

    `verdict` is "drop", "return", "jump" or "", and `target` is the chain of a jump.
    """

    text: str
    is_own: bool
    is_unconditional: bool = False
    verdict: str = ""
    target: str = ""
    handle: int = 0


_Chains = Mapping[str, Sequence[_Rule]]


class _Insertion(NamedTuple):
    """A rule of mill, and the number of other programs' rules that precede it in `chain`."""

    chain: str
    position: int
    text: str


async def ensure_firewall_rules(dump: FirewallDump, allowed: AllowedTraffic) -> bool:
    """Make mill's rules in the firewalls of `dump` match `allowed`. Return True if that changed
    anything. Raises `NetworkSetupError`, after trying every firewall.
    """
    commands = plan_rule_changes(dump, allowed)
    errors = []
    for command in commands:
        try:
            await run_network_command(*command.argv, lines=command.lines)
        except NetworkSetupError as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return bool(commands)


async def remove_firewall_rules(layout: NodeNetworkLayout) -> None:
    """Remove the rules that a node's agent added to other firewalls. A failure is only logged."""
    try:
        await _remove_rules(layout)
    except NetworkSetupError as error:
        log.warning(
            "firewall_rules_not_removed",
            reason=error.what,
            hint=f"remove the rules with the comment {layout.nftables_table_name}",
        )


async def _remove_rules(layout: NodeNetworkLayout) -> None:
    dump = await dump_firewall(with_ipv6=True)
    await ensure_firewall_rules(dump, AllowedTraffic(layout.nftables_table_name))
    uplink = layout.uplink_interface_name
    if is_firewalld_running(dump) and f'"{uplink}"' in dump.ruleset:
        with contextlib.suppress(NetworkSetupError):  # the administrator chose another zone
            # mill never adds the interface permanently.
            query = ("--permanent", FIREWALLD_ZONE, f"--query-interface={uplink}")
            if (await run_network_command("firewall-cmd", *query)).strip() != "yes":
                await run_network_command(
                    "firewall-cmd", FIREWALLD_ZONE, f"--remove-interface={uplink}"
                )


def is_firewalld_running(dump: FirewallDump) -> bool:
    return FIREWALLD_TABLE in dump.list_nft_tables() and bool(shutil.which("firewall-cmd"))


def plan_rule_changes(dump: FirewallDump, allowed: AllowedTraffic) -> list[FirewallCommand]:
    """Return the commands that make mill's rules match `allowed`, with one transaction for each
    back end.
    """
    commands = []
    for program, rules in dump.iptables.items():
        is_ipv6 = program.startswith("ip6")
        if lines := _plan_iptables(rules, allowed._replace(uplink="") if is_ipv6 else allowed):
            argv = (f"{program}-restore", "--noflush", f"--wait={_IPTABLES_LOCK_TIMEOUT_S}")
            commands.append(FirewallCommand(argv, ("*filter", *lines, "COMMIT")))
    tables = _parse_nft_tables(dump, allowed.marker)
    if is_firewalld_running(dump):
        # firewalld 2.2 and later lock their table. An interface that has a zone keeps it.
        firewalld = tables.pop(FIREWALLD_TABLE, None)
        if allowed.uplink and firewalld and f'"{allowed.uplink}"' not in firewalld.json_rules:
            argv = ("firewall-cmd", FIREWALLD_ZONE, f"--add-interface={allowed.uplink}")
            commands.append(FirewallCommand(argv))
    for name, table in tables.items():
        if lines := _plan_nft(name, table, allowed):
            commands.append(FirewallCommand(("nft", "-f", "-"), tuple(lines)))
    return commands


def _without_own_rules(chains: _Chains) -> _Chains:
    return {name: [rule for rule in rules if not rule.is_own] for name, rules in chains.items()}


def _list_own_rules(chains: _Chains) -> list[_Insertion]:
    insertions = []
    for name, rules in chains.items():
        position = 0
        for rule in rules:
            if rule.is_own:
                insertions.append(_Insertion(name, position, rule.text))
            position += not rule.is_own
    return insertions


def _find_default_drop(chains: _Chains, chain: str, policy: str) -> tuple[str, int] | None:
    """Return the chain and position at which packets that match no other rule are dropped, or None
    if they are accepted.
    """
    if catch_all := _find_catch_all(chains, chain, frozenset()):
        return catch_all
    return (chain, len(chains[chain])) if policy.lower() == "drop" else None


def _find_catch_all(chains: _Chains, chain: str, callers: frozenset[str]) -> tuple[str, int] | None:
    for position, rule in enumerate(chains.get(chain, ())):
        if rule.verdict == "return" and callers:
            return None  # the rest of the chain sees only some packets
        if not rule.is_unconditional:
            continue
        if rule.verdict == "drop":
            return chain, position
        if (
            rule.verdict == "jump"
            and rule.target not in callers
            and (catch_all := _find_catch_all(chains, rule.target, callers | {chain}))
        ):
            return catch_all
    return None


# -- iptables ------------------------------------------------------------------------------------


def _plan_iptables(saved: str, allowed: AllowedTraffic) -> list[str]:
    """Return the lines for `iptables-restore --noflush` that update the table `filter`."""
    chains, policies = _parse_filter_table(saved, allowed.marker)
    own_chain = allowed.marker
    current_own_chain = [rule.text for rule in chains.pop(own_chain, ())]
    others = _without_own_rules(chains)
    comment = f"-m comment --comment {allowed.marker}"
    desired: list[_Insertion] = []
    desired_own_chain: list[str] = []
    if allowed.uplink and (
        default := _find_default_drop(others, "FORWARD", policies.get("FORWARD", ""))
    ):
        bridges = _list_docker_bridges(others)
        # Docker's own rules decide which ports of its containers can be reached.
        desired_own_chain = [*(f"-o {bridge} -j RETURN" for bridge in bridges), "-j ACCEPT"]
        replies, outbound = _place_around_docker(others, bridges, default)
        desired += [
            _Insertion(
                *replies,
                f"-o {allowed.uplink} -m conntrack --ctstate RELATED,ESTABLISHED {comment} "
                "-j ACCEPT",
            ),
            _Insertion(*outbound, f"-i {allowed.uplink} {comment} -j {own_chain}"),
        ]
    if not is_ufw_active(others) and (
        default := _find_default_drop(others, "INPUT", policies.get("INPUT", ""))
    ):
        desired += [
            _Insertion(
                *default,
                f"-p {protocol} -m {protocol} --dport {format_ports(ports, ':')} {comment} "
                "-j ACCEPT",
            )
            for protocol, ports in allowed.ports
        ]
    current = _list_own_rules(chains)
    has_own_chain = own_chain in policies
    if (sorted(current), current_own_chain, has_own_chain) == (
        sorted(desired),
        desired_own_chain,
        bool(desired_own_chain),
    ):
        return []
    return [
        *([f":{own_chain} - [0:0]"] if has_own_chain or desired_own_chain else []),  # flushes it
        *(f"-D {rule.chain} {rule.text}" for rule in current),
        *(f"-A {own_chain} {text}" for text in desired_own_chain),
        # From the end, so that the other positions stay valid.
        *(f"-I {rule.chain} {rule.position + 1} {rule.text}" for rule in sorted(desired)[::-1]),
        *([f"-X {own_chain}"] if has_own_chain and not desired_own_chain else []),
    ]


def _place_around_docker(
    chains: _Chains, bridges: Sequence[str], default: tuple[str, int]
) -> tuple[tuple[str, int], tuple[str, int]]:
    """Return the positions of the rules for replies and for outbound packets."""
    forward = chains["FORWARD"]
    if not any(rule.target == DOCKER_USER_CHAIN for rule in forward):
        return default, default
    # Docker's manual suggests dropping everything from the external interface here.
    replies = DOCKER_USER_CHAIN, 0
    # A packet that is accepted in Docker's chain skips the rules of ufw and other programs.
    if default[0] != "FORWARD" or not all(
        rule.target.startswith("DOCKER") or set(bridges) & set(rule.text.split())
        for rule in forward
    ):
        return replies, default
    rules = chains[DOCKER_USER_CHAIN]
    returns = (i for i, rule in enumerate(rules) if rule.text == "-j RETURN")
    return replies, (DOCKER_USER_CHAIN, next(returns, len(rules)))


def _list_docker_bridges(chains: _Chains) -> list[str]:
    return sorted(
        {
            bridge
            for name, rules in chains.items()
            for rule in rules
            if name != DOCKER_USER_CHAIN
            and (name.startswith("DOCKER") or rule.target.startswith("DOCKER"))
            for bridge in re.findall(r"(?:^| )-o (\S+)", rule.text)
        }
    )


def _parse_filter_table(saved: str, marker: str) -> tuple[dict[str, list[_Rule]], dict[str, str]]:
    """Return the rules and the policy of each chain in the output of `iptables-save`."""
    chains: dict[str, list[_Rule]] = {"INPUT": [], "FORWARD": []}
    policies = {}
    for line in saved.partition("*filter\n")[2].partition("\nCOMMIT")[0].splitlines():
        if line.startswith(":"):
            chain, policies[chain], *_ = line[1:].split()
            chains[chain] = []
        elif line.startswith("-A "):
            _, chain, text = f"{line} ".split(" ", 2)
            chains[chain].append(_parse_iptables_rule(text.strip(), marker))
    return chains, policies


def _parse_iptables_rule(text: str, marker: str) -> _Rule:
    args = shlex.split(text) if '"' in text else text.split()
    comment = ""
    if "--comment" in args:
        option = args.index("--comment")
        comment = args[option + 1]
        del args[option - 2 : option + 2]
    index = next((i for i, arg in enumerate(args) if arg in ("-j", "-g")), None)
    target = "" if index is None else args[index + 1]
    verdict = {"DROP": "drop", "REJECT": "drop", "RETURN": "return", "": ""}.get(target, "jump")
    return _Rule(text, comment == marker, index == 0, verdict, target)


# -- nftables ------------------------------------------------------------------------------------


class _NftTable:
    """A table's chains, its base chains as (name, hook, policy), and its rules as JSON."""

    def __init__(self) -> None:
        self.chains: dict[str, list[_Rule]] = {}
        self.base_chains: list[tuple[str, str, str]] = []
        self.json_rules = ""


def _plan_nft(name: str, table: _NftTable, allowed: AllowedTraffic) -> list[str]:
    others = _without_own_rules(table.chains)
    statements: dict[_Insertion, str] = {}
    for chain, hook, policy in table.base_chains:
        if default := _find_default_drop(others, chain, policy):
            for purpose, match in _list_nft_matches(name, hook, allowed):
                comment = f"{allowed.marker}: {purpose}"
                statements[_Insertion(*default, comment)] = f'{match} accept comment "{comment}"'
    if sorted(_list_own_rules(table.chains)) == sorted(statements):
        return []
    lines = [
        f"delete rule {name} {chain} handle {rule.handle}"
        for chain, rules in table.chains.items()
        for rule in rules
        if rule.is_own
    ]
    for (chain, position, _), statement in statements.items():
        if position < len(others[chain]):
            handle = others[chain][position].handle
            lines.append(f"insert rule {name} {chain} handle {handle} {statement}")
        else:
            lines.append(f"add rule {name} {chain} {statement}")
    return lines


def _list_nft_matches(table: str, hook: str, allowed: AllowedTraffic) -> Iterator[tuple[str, str]]:
    """Yield the purpose and the conditions of each rule that a base chain needs."""
    if hook == "forward" and allowed.uplink and not table.startswith("ip6 "):
        yield "outbound", f'iifname "{allowed.uplink}"'
        yield "replies", f'oifname "{allowed.uplink}" ct state established,related'
    elif hook == "input":
        for protocol, ports in allowed.ports:
            text = format_ports(ports, "-")
            yield f"{text}/{protocol}", f"{protocol} dport {text}"


def _parse_nft_tables(dump: FirewallDump, marker: str) -> dict[str, _NftTable]:
    """Return the tables that filter IP packets, except those of iptables."""
    tables: dict[str, _NftTable] = {}
    for row in json.loads(dump.ruleset or "{}").get("nftables", ()):
        entry = row.get("chain") or row.get("rule")
        if not entry or entry["family"] not in ("ip", "ip6", "inet"):
            continue
        table = tables.setdefault(f"{entry['family']} {entry['table']}", _NftTable())
        if "rule" in row:
            table.chains[entry["chain"]].append(_parse_nft_rule(entry, marker))
            if entry["table"] == "firewalld":
                table.json_rules += json.dumps(entry["expr"])
            continue
        table.chains[entry["name"]] = []
        if entry.get("type") == "filter":
            table.base_chains.append((entry["name"], entry["hook"], entry.get("policy", "")))
    for family, program in (("ip", "iptables-nft"), ("ip6", "ip6tables-nft")):
        for name in re.findall(r"(?m)^\*(\w+)$", dump.iptables.get(program, "")):
            tables.pop(f"{family} {name}", None)
    return tables


def _parse_nft_rule(rule: dict[str, Any], marker: str) -> _Rule:
    comment = rule.get("comment", "")
    statements = {kind: value for part in rule["expr"] for kind, value in part.items()}
    jump = statements.get("jump") or statements.get("goto")
    verdicts = {
        "drop": "drop",
        "reject": "drop",
        "return": "return",
        "jump": "jump",
        "goto": "jump",
    }
    return _Rule(
        comment,
        comment.startswith(f"{marker}: "),
        statements.keys() <= {"counter", "log", *verdicts},
        next((verdict for kind, verdict in verdicts.items() if kind in statements), ""),
        jump["target"] if jump else "",
        rule["handle"],
    )
