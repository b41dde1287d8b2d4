"""Isolate the containers of different networks, with nftables rules in the node's namespace.

The bridge passes forbidden packets up to the node's IP layer, which rejects them immediately, as it
does forbidden packets to other nodes and to service addresses.

Each node filters what its own containers send, so both ends of a connection are checked. Traffic
from the edge and from probes originates on the nodes, and reaches every container.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Collection, Mapping

from reconciler.net.netns import (
    NetworkSetupError,
    NodeNetworkLayout,
    mac_from_ipv4,
    run_network_command,
)
from reconciler.net.nftables_set_updates import SetElements, update_set_elements

NETWORK_POLICY_TABLE = "networks"


async def ensure_network_policy(
    layout: NodeNetworkLayout,
    networks: Mapping[str, tuple[str, ...]],
    applied: Mapping[str, tuple[str, ...]] | None = None,
) -> None:
    """Replace the nftables rules that isolate the containers of each private network from all
    others.

    `networks` maps each network's name to its members' addresses. If the previous call `applied`
    the same networks, only the members that differ are sent. Raises `NetworkSetupError`.
    """
    if applied and list(applied) == list(networks):
        changed = {name for name in networks if networks[name] != applied[name]}
        with contextlib.suppress(OSError):  # another program has changed the tables
            await asyncio.to_thread(
                update_set_elements,
                layout.node_netns_path,
                NETWORK_POLICY_TABLE,
                _encode_members(applied, changed),
                _encode_members(networks, changed),
                families=("bridge", "ip"),
            )
            return
    await run_network_command(
        *("nsenter", f"--net={layout.node_netns_path}", "nft", "-f", "-"),
        lines=tuple(build_network_policy_rules(layout, networks)),
    )


def _encode_members(
    networks: Mapping[str, tuple[str, ...]], names: Collection[str]
) -> dict[str, SetElements]:
    """Return the elements that `build_network_policy_rules` adds for the networks `names`, in the
    kernel's encoding.
    """
    sets: dict[str, SetElements] = {
        f"n{number}": dict.fromkeys(map(socket.inet_aton, members))
        for number, (name, members) in enumerate(networks.items())
        if name in names
    }
    chains = {address: name for name, members in sets.items() for address in members}
    return {**sets, "senders": chains, "private": dict.fromkeys(chains)}


async def admit_probes_to_loaded_policy(layout: NodeNetworkLayout) -> None:
    """Let private containers answer health checks under the rules of an older version.

    Those rules are replaced only once the node has the cluster's state, and probes start earlier.
    """
    rule = f"{NETWORK_POLICY_TABLE} between {_build_probe_reply_rule(layout)}"
    with contextlib.suppress(NetworkSetupError):  # without private networks, there is no table
        await run_network_command(
            "nsenter",
            f"--net={layout.node_netns_path}",
            "nft",
            "-f",
            "-",
            lines=(f"insert rule bridge {rule}", f"insert rule ip {rule}"),
        )


def _build_probe_reply_rule(layout: NodeNetworkLayout) -> str:
    """Return the nftables rule that accepts replies to any node's health checks."""
    network = ipaddress.IPv4Network(layout.addresses.container_network)
    return f"ip daddr & {network.netmask + 255} == {network.network_address} accept"


def build_network_policy_rules(
    layout: NodeNetworkLayout, networks: Mapping[str, tuple[str, ...]]
) -> list[str]:
    """Return the nftables commands that isolate `networks`. They form one transaction, so the old
    rules apply until the new ones do.
    """
    lines = [
        line
        for family in ("bridge", "ip")
        for line in (
            f"add table {family} {NETWORK_POLICY_TABLE}",
            f"delete table {family} {NETWORK_POLICY_TABLE}",
        )
    ]
    if not networks:
        return lines
    cluster_networks = (
        f"{{ {layout.addresses.container_network}, {layout.addresses.service_network} }}"
    )
    # With a custom prefix, the addresses of nodes and machines are inside the container network.
    nodes = (
        f"{{ {layout.gateway}, {layout.addresses.overlay_network}, "
        f"{layout.addresses.machine_network} }}"
    )
    crossing = f"ip daddr {cluster_networks} ip daddr != {nodes} jump between"
    pass_to_ip_layer = (
        f"ether daddr set {mac_from_ipv4(layout.gateway)} meta pkttype set host accept"
    )
    for family, hooks, reject_rules in (
        ("bridge", {"prerouting": crossing}, (pass_to_ip_layer,)),
        (
            "ip",
            dict.fromkeys(("forward", "input"), f'iifname "{layout.bridge_name}" {crossing}'),
            ("meta l4proto tcp reject with tcp reset", "reject"),
        ),
    ):
        table = f"{family} {NETWORK_POLICY_TABLE}"
        lines += [f"add table {table}", f"add chain {table} refuse", f"add chain {table} between"]
        lines += [f"add rule {table} refuse {rule}" for rule in reject_rules]
        lines += _build_membership_rules(layout, table, networks)
        for hook, rule in hooks.items():
            lines += [
                f"add chain {table} {hook} {{ type filter hook {hook} priority filter; }}",
                f"add rule {table} {hook} {rule}",
            ]
    return [*lines, *_build_service_address_rules(layout, len(networks))]


def _build_membership_rules(
    layout: NodeNetworkLayout, table: str, networks: Mapping[str, tuple[str, ...]]
) -> list[str]:
    """Return the rules of the chain `between`, which every packet between containers passes.

    Each network has a set and a chain of the same name. A map selects the sender's chain, so the
    cost of a packet does not depend on the number of networks.
    """
    lines = [
        f"add map {table} senders {{ type ipv4_addr : verdict; }}",
        f"add set {table} private {{ type ipv4_addr; }}",
        f"add rule {table} between {_build_probe_reply_rule(layout)}",
        f"add rule {table} between ip saddr vmap @senders",
        f"add rule {table} between ip daddr @private goto refuse",
    ]
    chains: dict[str, str] = {}
    for number, members in enumerate(networks.values()):
        name = f"n{number}"
        chains |= dict.fromkeys(members, name)
        lines += [
            f"add set {table} {name} {{ type ipv4_addr; elements = {{ {', '.join(members)} }}; }}",
            f"add chain {table} {name}",
            f"add rule {table} {name} ip daddr @{name} accept",
            f"add rule {table} {name} goto refuse",
        ]
    senders = ", ".join(f"{address} : goto {name}" for address, name in chains.items())
    return [
        *lines,
        f"add element {table} senders {{ {senders} }}",
        f"add element {table} private {{ {', '.join(chains)} }}",
    ]


def _build_service_address_rules(layout: NodeNetworkLayout, network_count: int) -> list[str]:
    """Return the rules that check a translated connection against the service address that its
    client called.

    The check of the container's address is not enough: these rules may not list a new container
    yet, and its own node cannot tell the client from Envoy.
    """
    chain, called = f"ip {NETWORK_POLICY_TABLE} translated", "ct original ip daddr"
    rules = ["ct state != new accept", f'iifname != "{layout.bridge_name}" accept']
    rules.append(f"{called} != {layout.addresses.service_network} accept")
    for number in range(network_count):
        rules += [
            f"ip saddr @n{number} {called} @n{number} accept",
            f"ip saddr @n{number} goto refuse",
            f"{called} @n{number} goto refuse",
        ]
    return [
        f"add chain {chain} {{ type filter hook forward priority filter; }}",
        *(f"add rule {chain} {rule}" for rule in rules),
    ]
