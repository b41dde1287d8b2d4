"""List, keep alive and reset the TCP connections between containers that bypass Envoy.

The node has no socket for such a connection, only a conntrack entry (see `service_nat`). Every
function blocks, and raises OSError or `NetworkSetupError`.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Collection
from functools import cache
from ipaddress import IPv4Address, IPv4Network

from reconciler.net.conntrack import TcpFlow, delete_flows, list_open_tcp_flows
from reconciler.net.netns import NodeNetworkLayout, create_socket_in_namespace
from reconciler.net.tcp_sockets import abort_tcp_connections, list_tcp_connections

BYPASS_MARK = 0x4B
"""The conntrack mark of those to a service's declared ports."""
SEND_TIMEOUT_S = 5.0
"""Probes to a client that is gone fill the send buffer until ARP gives up, after 3 s."""

_IP_HEADER = struct.Struct("!B7xBB2x4s4s")  # the kernel fills in length, ID and checksum
_TCP_HEADER = struct.Struct("!HH8xBB2xH2x")  # the sequence numbers and the window are 0
_IPV4_WITHOUT_OPTIONS = 0x45
_TTL = 64
_TCP_WITHOUT_OPTIONS = 0x50
_ACK = 0x10


def list_bypass_connections(layout: NodeNetworkLayout) -> list[TcpFlow]:
    """Return the open connections to declared ports that this node forwards without Envoy.

    This walks the kernel's whole table, which takes about 10 ms of CPU time.
    """
    return list_open_tcp_flows(layout.node_netns_path, BYPASS_MARK)


def list_forwarded_connections(layout: NodeNetworkLayout) -> list[TcpFlow]:
    """Return the open connections that this node forwards from its containers to any port of a
    service, or to the address of a container on another node.
    """
    plan = layout.addresses
    local_prefix = layout.subnet.removesuffix("0/24")
    services = IPv4Network(plan.service_network)
    containers = IPv4Network(plan.container_network)

    @cache
    def is_forwarded(destination: str, backend: str) -> bool:
        address = IPv4Address(destination)
        if destination != backend:
            return address in services
        _, _, node, host = address.packed
        return (
            address in containers
            and node <= plan.max_node_number
            and node != layout.number
            and host > 1  # the lower addresses belong to the node
        )

    return [
        flow
        for flow in list_open_tcp_flows(layout.node_netns_path)
        if flow.client[0].startswith(local_prefix)
        and is_forwarded(flow.destination[0], flow.backend)
    ]


def abort_at_client(layout: NodeNetworkLayout, alloc: str, flows: Collection[TcpFlow]) -> None:
    """Abort a container's sockets that belong to these flows."""
    path = layout.container_netns_path(alloc)
    ends = {(f.client, f.destination) for f in flows}
    abort_tcp_connections(
        path, (item for item in list_tcp_connections(path) if (item.local, item.peer) in ends)
    )


def reset_connections(layout: NodeNetworkLayout, flows: Collection[TcpFlow]) -> None:
    """Reset connections at their clients, also at those that are idle or waiting for a response.

    Without the conntrack entry, the client's reply to a probe reaches the node itself, whose kernel
    responds with a reset. A client that is still connecting repeats its SYN instead.
    """
    if flows:
        delete_flows(layout.node_netns_path, (flow.key for flow in flows))
        send_keepalive_probes(layout, flows)


def send_keepalive_probes(layout: NodeNetworkLayout, flows: Collection[TcpFlow]) -> None:
    """Make each client send an acknowledgement, which renews the connection's conntrack entry,
    and gets a reset from a container that no longer knows the connection.

    TCP acknowledges any segment that is outside its window (RFC 9293, 3.10.7.4).
    """
    if not flows:
        return
    with create_socket_in_namespace(
        layout.node_netns_path, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW
    ) as sender:
        sender.settimeout(SEND_TIMEOUT_S)
        for flow in flows:
            with contextlib.suppress(OSError):  # one unreachable client must not affect the rest
                sender.sendto(_build_probe(flow), (flow.client[0], 0))


def _build_probe(flow: TcpFlow) -> bytes:
    """Build an empty TCP segment from the service's address to the client."""
    source = socket.inet_aton(flow.destination[0])
    target = socket.inet_aton(flow.client[0])
    fields = flow.destination[1], flow.client[1], _TCP_WITHOUT_OPTIONS, _ACK
    pseudo_header = source + target + struct.pack("!HH", socket.IPPROTO_TCP, _TCP_HEADER.size)
    # The ones' complement sum of 16-bit words is the remainder modulo 0xFFFF (RFC 1071).
    checksum = -int.from_bytes(pseudo_header + _TCP_HEADER.pack(*fields, 0)) % 0xFFFF
    ip_header = _IP_HEADER.pack(_IPV4_WITHOUT_OPTIONS, _TTL, socket.IPPROTO_TCP, source, target)
    return ip_header + _TCP_HEADER.pack(*fields, checksum)
