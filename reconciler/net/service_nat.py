"""Forward traffic for a service's virtual IP to its containers with nftables DNAT, on ports that
Envoy does not proxy.

The rules are in the node's namespace. Translated packets pass its forward hook with the
allocation's address as their destination, so the rules of private networks (see `uplink`) apply to
them as to any other packet.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import struct
from collections.abc import Iterable

import msgspec

from reconciler.net.conntrack import delete_udp_flows
from reconciler.net.netns import NodeNetworkLayout, run_network_command
from reconciler.net.nftables_set_updates import SetElements, update_set_elements

_TABLE_NAME = "services"
NAT_TABLE = f"ip {_TABLE_NAME}"
PRELOADED_REPLICA_COUNTS = range(1, 9)
"""The replica counts whose chains always exist, so that most changes affect only elements."""
_PROTOCOL_NUMBERS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}


class ServiceNat(msgspec.Struct, frozen=True):
    """The DNAT configuration with which a node maps services' virtual IPs to container addresses.

    `backends`: the allocation addresses behind each service address; never empty. `proxied`: the
    (service address, protocol, port) triples on which Envoy listens, which are not translated.
    """

    backends: dict[str, tuple[str, ...]] = {}
    proxied: frozenset[tuple[str, str, int]] = frozenset()


async def ensure_service_nat(
    layout: NodeNetworkLayout, nat: ServiceNat, loaded: ServiceNat | None = None
) -> None:
    """Replace the node's DNAT rules from service IPs to containers, in one nftables transaction.

    If the rules that are `loaded` are known, only the differences are sent. If the kernel rejects
    them, for example because a chain is missing, the whole table is loaded. Open connections keep
    their allocation. Raises `NetworkSetupError`.
    """
    if loaded is not None:
        with contextlib.suppress(OSError):
            await asyncio.to_thread(
                update_set_elements,
                layout.node_netns_path,
                _TABLE_NAME,
                _encode_elements(loaded),
                _encode_elements(nat),
            )
            return
    await run_network_command(
        "nsenter",
        f"--net={layout.node_netns_path}",
        "nft",
        "-f",
        "-",
        lines=tuple(build_service_nat_rules(layout, nat)),
    )


def has_removed_backends(before: ServiceNat, after: ServiceNat) -> bool:
    """Return True if a service has lost a backend, which is the only change that makes tracked UDP
    flows stale.
    """
    return any(
        not set(addresses).issubset(after.backends.get(vip, ()))
        for vip, addresses in before.backends.items()
    )


async def delete_stale_udp_flows(layout: NodeNetworkLayout, nat: ServiceNat) -> None:
    """Delete the conntrack entries of UDP flows that do not lead to a current backend of their
    service.

    The kernel then chooses a backend again. Otherwise a flow keeps its translation for as long as
    the client keeps sending. Raises OSError or `NetworkSetupError`.
    """
    service_network = ipaddress.ip_network(layout.addresses.service_network)

    def is_stale(destination: str, actual_destination: str) -> bool:
        if ipaddress.ip_address(destination) in service_network:
            return actual_destination not in nat.backends.get(destination, ())
        return destination != actual_destination

    await asyncio.to_thread(delete_udp_flows, layout.node_netns_path, is_stale)


def build_service_nat_rules(layout: NodeNetworkLayout, nat: ServiceNat) -> list[str]:
    """Return the nftables commands that replace the DNAT table from service IPs to containers.

    Services are map elements, and share one chain per replica count. So neither the time to load
    the table nor the time per connection grows much with their number.
    """
    lines = [f"add table {NAT_TABLE}", f"delete table {NAT_TABLE}"]
    node_addresses = f"{layout.gateway}, {layout.overlay_address}"
    chains = {
        # Envoy's connections are not tracked: a busy node would fill the conntrack table.
        "untracked_in": (
            "type filter hook prerouting priority raw",
            f"ip daddr {{ {node_addresses} }} notrack",
            "ip daddr . meta l4proto . th dport @proxied notrack",
            # A tracked flow would stay untranslated after its service gets a backend. Replies to
            # hairpin flows are addressed to the first service address, and must stay tracked.
            f"meta l4proto udp ip daddr {layout.addresses.service_network} "
            f"ip daddr != {layout.addresses.service_address(0)} ip daddr != @served notrack",
        ),
        "untracked_out": (
            "type filter hook output priority raw",
            f"ip saddr {{ {node_addresses}, {layout.addresses.service_network} }} notrack",
        ),
        "translate": (
            "type nat hook prerouting priority dstnat",
            # Only on SYN, so that connections to a listener that Envoy is draining stay with it.
            "tcp flags & (syn | ack) == syn ip daddr vmap @replicas",
            "meta l4proto udp ip daddr vmap @replicas",
        ),
        # A reply within one bridge would bypass the node, and stay untranslated. The source is
        # therefore the first service address, which no service has; the gateway's is untracked.
        "hairpin": (
            "type nat hook postrouting priority srcnat",
            f"ct status dnat ip saddr {layout.subnet} ip daddr {layout.subnet} "
            f"snat to {layout.addresses.service_address(0)}",
        ),
    }
    lines += [
        f"add table {NAT_TABLE}",
        f"add set {NAT_TABLE} proxied {{ type ipv4_addr . inet_proto . inet_service; }}",
        f"add set {NAT_TABLE} served {{ type ipv4_addr; }}",
        f"add map {NAT_TABLE} replicas {{ type ipv4_addr : verdict; }}",
        f"add map {NAT_TABLE} backends {{ type ipv4_addr . mark : ipv4_addr; }}",
    ]
    for name, (hook, *rules) in chains.items():
        lines.append(f"add chain {NAT_TABLE} {name} {{ {hook}; }}")
        lines += [f"add rule {NAT_TABLE} {name} {rule}" for rule in rules]
    for count in sorted({*PRELOADED_REPLICA_COUNTS, *map(len, nat.backends.values())}):
        lines += [
            f"add chain {NAT_TABLE} choose_{count}",
            f"add rule {NAT_TABLE} choose_{count} meta mark set numgen random mod {count} "
            "dnat to ip daddr . meta mark map @backends",
        ]
    backends = nat.backends.items()
    return [
        *lines,
        *_add_elements("proxied", (" . ".join(map(str, entry)) for entry in sorted(nat.proxied))),
        *_add_elements("served", nat.backends),
        *_add_elements("replicas", (f"{vip} : goto choose_{len(ips)}" for vip, ips in backends)),
        *_add_elements(
            "backends",
            (f"{vip} . {index} : {ip}" for vip, ips in backends for index, ip in enumerate(ips)),
        ),
    ]


def _encode_elements(nat: ServiceNat) -> dict[str, SetElements]:
    """Return the elements that `build_service_nat_rules` adds, in the kernel's encoding.

    Each part of a concatenated key is padded to 4 bytes. A mark is in host byte order.
    """
    pack_ip = socket.inet_aton
    return {
        "proxied": {
            pack_ip(vip) + struct.pack("!B3xH2x", _PROTOCOL_NUMBERS[protocol], port): None
            for vip, protocol, port in nat.proxied
        },
        "served": dict.fromkeys(map(pack_ip, nat.backends)),
        "replicas": {pack_ip(vip): f"choose_{len(ips)}" for vip, ips in nat.backends.items()},
        "backends": {
            pack_ip(vip) + struct.pack("=I", index): pack_ip(ip)
            for vip, ips in nat.backends.items()
            for index, ip in enumerate(ips)
        },
    }


def _add_elements(name: str, elements: Iterable[str]) -> list[str]:
    joined = ", ".join(elements)
    return [f"add element {NAT_TABLE} {name} {{ {joined} }}"] if joined else []
