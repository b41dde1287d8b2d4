"""List and abort the TCP sockets of a network namespace, through sock_diag(7).

Every function blocks, and raises OSError or `NetworkSetupError`.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv6Address

import msgspec

from reconciler.net import netlink
from reconciler.net.netlink import find_attribute, pack_attribute

# From linux/sock_diag.h, linux/inet_diag.h and linux/tcp.h.
_NETLINK_SOCK_DIAG = 4
_LIST = 20
_DESTROY = 21
_FILTER = 1
_PEER_CONDITION = 8
_ANY_PORT = -1
_INFO = 2
_MARK = 15
_CONNECTED = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8  # ESTABLISHED, FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT
_LISTENING = 1 << 10
_REQUEST = struct.Struct("=BBBxI48s")  # inet_diag_req_v2: family, protocol, extensions, states, ID
_RESPONSE = struct.Struct("=B3x48s4xII8x")  # inet_diag_msg: family, ID, unread and unsent bytes
_SOCKET_ID = struct.Struct("!HH16s16s12x")  # local and peer port, local and peer address
_CONDITION = struct.Struct("=BBHBB2xi4s")  # inet_diag_bc_op and inet_diag_hostcond
_DATA_TIMES = struct.Struct("=44xI4xI")  # tcp_info: milliseconds since data was sent and received


class TcpConnection(msgspec.Struct, frozen=True):
    """One end of a connection. IPv4 addresses have their usual form, also on an IPv6 socket.

    `sent_ago_s`, `received_ago_s`: the time since the last data, to the kernel's tick of a few
    milliseconds. `has_queued_data`: data is unread, or the peer has not acknowledged it. `key`
    identifies the socket to the kernel.
    """

    local: tuple[str, int]
    peer: tuple[str, int]
    sent_ago_s: float
    received_ago_s: float
    has_queued_data: bool
    mark: int
    key: bytes

    @property
    def idle_s(self) -> float:
        """The time since the last data in either direction."""
        return 0.0 if self.has_queued_data else min(self.sent_ago_s, self.received_ago_s)


def list_tcp_connections(netns_path: str, peer_address: str = "") -> list[TcpConnection]:
    """Return the open and half-closed connections: all, or those to one IPv4 address."""
    selector = b""
    if peer_address:
        size = _CONDITION.size
        address = socket.inet_aton(peer_address)
        # A match jumps to the end of the program, and a jump beyond the end rejects the socket.
        condition = _PEER_CONDITION, size, size + 4, socket.AF_INET, 32, _ANY_PORT, address
        selector = pack_attribute(_FILTER, _CONDITION.pack(*condition))
    connections = []
    for payload in _dump_sockets(netns_path, _CONNECTED, selector):
        family, socket_id, unread, unsent = _RESPONSE.unpack_from(payload)
        attributes = payload[_RESPONSE.size :]
        if info := find_attribute(attributes, _INFO):  # a socket that was closed has none
            local_port, peer_port, local, peer = _SOCKET_ID.unpack(socket_id)
            sent_ago_ms, received_ago_ms = _DATA_TIMES.unpack_from(info)
            (mark,) = struct.unpack("=I", find_attribute(attributes, _MARK) or bytes(4))
            connections.append(
                TcpConnection(
                    (_format_address(family, local), local_port),
                    (_format_address(family, peer), peer_port),
                    sent_ago_ms / 1000,
                    received_ago_ms / 1000,
                    bool(unread or unsent),
                    mark,
                    _REQUEST.pack(family, socket.IPPROTO_TCP, 0, _CONNECTED, socket_id),
                )
            )
    return connections


def list_listening_ports(netns_path: str) -> set[int]:
    """Return the TCP ports on which a socket listens."""
    return {
        _SOCKET_ID.unpack(_RESPONSE.unpack_from(payload)[1])[0]
        for payload in _dump_sockets(netns_path, _LISTENING, b"")
    }


def abort_tcp_connections(netns_path: str, connections: Iterable[TcpConnection]) -> None:
    """Abort connections. Their programs get ECONNABORTED, and their peers a reset."""
    with netlink.open_netlink_socket(netns_path, _NETLINK_SOCK_DIAG) as kernel:
        for connection in connections:
            with contextlib.suppress(FileNotFoundError):  # it was closed meanwhile
                netlink.send_request(kernel, _DESTROY, 0, connection.key)


def _dump_sockets(netns_path: str, states: int, selector: bytes) -> Iterator[bytes]:
    with netlink.open_netlink_socket(netns_path, _NETLINK_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _INFO - 1, states, b"")
            kernel.send(netlink.pack_message(_LIST, netlink.DUMP, request + selector))
            yield from netlink.read_response(kernel)


def _format_address(family: int, packed: bytes) -> str:
    if family == socket.AF_INET:
        return socket.inet_ntoa(packed[:4])
    address = IPv6Address(packed)
    return str(address.ipv4_mapped or address)
