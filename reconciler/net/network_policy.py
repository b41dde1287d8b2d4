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

from reconciler.net import nftables
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, mac_from_ipv4
from reconciler.net.nftables_set_updates import SetElements, update_set_elements

NETWORK_POLICY_TABLE = nftables.NETWORKS.current


async def ensure_network_policy(
    layout: NodeNetworkLayout,
    networks: Mapping[str, tuple[str, ...]],
    applied: Mapping[str, tuple[str, ...]] | None = None,
) -> None:
    """Replace the nftables rules that isolate the containers of each private network from all
    others.

    `networks` maps each network's name to its members' addresses. If the previous call `applied`
    the same networks, only the members that differ are sent. Raises `NetworkSetupError` or
    OSError.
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
    rules = build_network_policy_rules(layout, networks)
    await nftables.replace_tables(layout.node_netns_path, nftables.NETWORKS, rules)


def _encode_members(
    networks: Mapping[str, tuple[str, ...]], names: Collection[str]
) -> dict[str, SetElements]:
    """Return the elements that `build_network_policy_rules` adds for the networks `names`, in the
    kernel's encoding.
    """
    sets: dict[str, SetElements] = {
        f"mill_n{number}": dict.fromkeys(map(socket.inet_aton, members))
        for number, (name, members) in enumerate(networks.items())
        if name in names
    }
    chains = {address: name for name, members in sets.items() for address in members}
    return {**sets, "mill_senders": chains, "mill_private": dict.fromkeys(chains)}


async def admit_probes_to_loaded_policy(layout: NodeNetworkLayout) -> None:
    """Let private containers answer health checks under the rules of an older version.

    Those rules are replaced only once the node has the cluster's state, and probes start earlier.
    """
    rules = tuple(
        f"insert rule {family} {name} between {_build_probe_reply_rule(layout)}"
        for family, name, _ in await nftables.list_tables(layout.node_netns_path)
        if name == nftables.NETWORKS.former
    )
    with contextlib.suppress(NetworkSetupError):  # the table has just been replaced
        await nftables.run_nft_transaction(layout.node_netns_path, rules)


def _build_probe_reply_rule(layout: NodeNetworkLayout) -> str:
    """Return the nftables rule that accepts replies to any node's health checks."""
    network = ipaddress.IPv4Network(layout.addresses.container_network)
    return f"ip daddr & {network.netmask + 255} == {network.network_address} accept"


def build_network_policy_rules(
    layout: NodeNetworkLayout, networks: Mapping[str, tuple[str, ...]]
) -> list[str]:
    """Return the nftables commands that create the tables which isolate `networks`."""
    lines: list[str] = []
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
    crossing = f"ip daddr {cluster_networks} ip daddr != {nodes} jump mill_between"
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
        lines += [
            f"add table {table}",
            f"add chain {table} mill_refuse",
            f"add chain {table} mill_between",
        ]
        lines += [f"add rule {table} mill_refuse {rule}" for rule in reject_rules]
        lines += _build_membership_rules(layout, table, networks)
        for hook, rule in hooks.items():
            lines += [
                f"add chain {table} mill_{hook} {{ type filter hook {hook} priority filter; }}",
                f"add rule {table} mill_{hook} {rule}",
            ]
    return [*lines, *_build_service_address_rules(layout, len(networks))]


def _build_membership_rules(
    layout: NodeNetworkLayout, table: str, networks: Mapping[str, tuple[str, ...]]
) -> list[str]:
    """Return the rules of the chain `mill_between`, which every packet between containers passes.

    Each network has a set and a chain of the same name. A map selects the sender's chain, so the
    cost of a packet does not depend on the number of networks.
    """
    lines = [
        f"add map {table} mill_senders {{ type ipv4_addr : verdict; }}",
        f"add set {table} mill_private {{ type ipv4_addr; }}",
        f"add rule {table} mill_between {_build_probe_reply_rule(layout)}",
        f"add rule {table} mill_between ip saddr vmap @mill_senders",
        f"add rule {table} mill_between ip daddr @mill_private goto mill_refuse",
    ]
    chains: dict[str, str] = {}
    for number, members in enumerate(networks.values()):
        name = f"mill_n{number}"
        chains |= dict.fromkeys(members, name)
        lines += [
            f"add set {table} {name} {{ type ipv4_addr; elements = {{ {', '.join(members)} }}; }}",
            f"add chain {table} {name}",
            f"add rule {table} {name} ip daddr @{name} accept",
            f"add rule {table} {name} goto mill_refuse",
        ]
    senders = ", ".join(f"{address} : goto {name}" for address, name in chains.items())
    return [
        *lines,
        f"add element {table} mill_senders {{ {senders} }}",
        f"add element {table} mill_private {{ {', '.join(chains)} }}",
    ]


def _build_service_address_rules(layout: NodeNetworkLayout, network_count: int) -> list[str]:
    """Return the rules that check a translated connection against the service address that its
    client called.

    The check of the container's address is not enough: these rules may not list a new container
    yet, and its own node cannot tell the client from Envoy.
    """
    chain = f"ip {NETWORK_POLICY_TABLE} mill_translated"
    called = "ct original ip daddr"
    rules = ["ct state != new accept", f'iifname != "{layout.bridge_name}" accept']
    rules.append(f"{called} != {layout.addresses.service_network} accept")
    for number in range(network_count):
        rules += [
            f"ip saddr @mill_n{number} {called} @mill_n{number} accept",
            f"ip saddr @mill_n{number} goto mill_refuse",
            f"{called} @mill_n{number} goto mill_refuse",
        ]
    return [
        f"add chain {chain} {{ type filter hook forward priority filter; }}",
        *(f"add rule {chain} {rule}" for rule in rules),
    ]
