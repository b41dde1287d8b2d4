"""List and delete flows in the kernel's connection tracking table, through ctnetlink.

Using netlink directly avoids a dependency on the `conntrack` program, and a process for each call.
Every function blocks, and raises OSError or `NetworkSetupError`.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from reconciler.net import netlink
from reconciler.net.netlink import find_attribute, pack_attribute, pack_nested
from reconciler.net.netns import run_in_namespace

# From linux/netfilter/nfnetlink_conntrack.h and linux/netfilter/nf_conntrack_tcp.h.
_CT_GET = 0x101
_CT_DELETE = 0x102
_TUPLE_ORIGINAL = 1
_TUPLE_REPLY = 2
_PROTOCOL_INFO = 4
_TIMEOUT = 7
_MARK = 8
_FILTER = 25
_MARK_MASK = 21
_TUPLE_IP = 1
_TUPLE_PROTOCOL = 2
_IP_SOURCE = 1
_IP_DESTINATION = 2
_PROTOCOL_NUMBER = 1
_SOURCE_PORT = 2
_DESTINATION_PORT = 3
_INFO_TCP = 1
_TCP_STATE = 1
_CLOSED_TCP_STATES = (6, 7, 8)  # LAST_ACK, TIME_WAIT and CLOSE: neither side sends more data
_FILTER_ORIGINAL_FLAGS = 1
_FILTER_BY_PROTOCOL = 1 << 3
_IPV4_HEADER = bytes([socket.AF_INET, 0, 0, 0])  # nfgenmsg
_UDP = bytes([socket.IPPROTO_UDP])


class TcpFlow(msgspec.Struct, frozen=True):
    """A tracked TCP connection from `client` to `destination`, which is translated to the address
    `backend`. `is_active`: it had a packet in the last second. `key` identifies it to the kernel.
    """

    client: tuple[str, int]
    destination: tuple[str, int]
    backend: str
    is_active: bool
    expires_in_s: int
    key: bytes


def delete_udp_flows(netns_path: str, is_stale: Callable[[str, str], bool]) -> None:
    """Delete stale UDP flows from the connection tracking table of a network namespace.

    A flow is deleted if `is_stale(destination, actual_destination)` is true. The two addresses
    differ if the flow is translated.
    """
    # Kernels before 5.8 ignore the filter, so the protocol is checked again below.
    only_udp = pack_nested(
        _TUPLE_ORIGINAL, pack_nested(_TUPLE_PROTOCOL, pack_attribute(_PROTOCOL_NUMBER, _UDP))
    ) + pack_nested(_FILTER, pack_attribute(_FILTER_ORIGINAL_FLAGS, _FILTER_BY_PROTOCOL))
    stale = []
    for flow in _dump_flows(netns_path, only_udp):
        original = find_attribute(flow, _TUPLE_ORIGINAL)
        if find_attribute(original, _TUPLE_PROTOCOL, _PROTOCOL_NUMBER) == _UDP and is_stale(
            socket.inet_ntoa(find_attribute(original, _TUPLE_IP, _IP_DESTINATION)),
            _read_actual_destination(flow),
        ):
            stale.append(original)
    delete_flows(netns_path, stale)


def list_open_tcp_flows(netns_path: str, mark: int = 0) -> list[TcpFlow]:
    """Return the TCP connections that are opening, open or half closed: all, or those with a
    conntrack mark.
    """
    count, timeouts_s = run_in_namespace(Path(netns_path), _read_count_and_timeouts)
    if not count:  # the dump would still walk the table that all namespaces share
        return []
    only_marked = pack_attribute(_MARK, mark.to_bytes(4)) + pack_attribute(_MARK_MASK, b"\xff" * 4)
    flows = []
    for flow in _dump_flows(netns_path, only_marked if mark else b""):
        state = find_attribute(flow, _PROTOCOL_INFO, _INFO_TCP, _TCP_STATE)
        if state and state[0] not in _CLOSED_TCP_STATES:
            original = find_attribute(flow, _TUPLE_ORIGINAL)
            expires_in_s = int.from_bytes(find_attribute(flow, _TIMEOUT))
            flows.append(
                TcpFlow(
                    _read_socket_address(original, _IP_SOURCE, _SOURCE_PORT),
                    _read_socket_address(original, _IP_DESTINATION, _DESTINATION_PORT),
                    _read_actual_destination(flow),
                    # Each packet restarts one of the timeouts, and the kernel rounds down.
                    not timeouts_s.isdisjoint((expires_in_s, expires_in_s + 1)),
                    expires_in_s,
                    original,
                )
            )
    return flows


def delete_flows(netns_path: str, keys: Iterable[bytes]) -> None:
    """Delete the flows with these keys, if they still exist."""
    with netlink.open_netlink_socket(netns_path, netlink.NETLINK_NETFILTER) as kernel:
        for key in keys:
            selector = pack_nested(_TUPLE_ORIGINAL, key)
            with contextlib.suppress(FileNotFoundError):  # a flow may expire before it is deleted
                netlink.send_request(kernel, _CT_DELETE, 0, _IPV4_HEADER + selector)


def _read_count_and_timeouts() -> tuple[int, set[int]]:
    """Return the number of flows in this thread's namespace, and its timeouts for TCP."""
    settings = Path("/proc/sys/net/netfilter")
    count = int((settings / "nf_conntrack_count").read_text())
    paths = settings.glob("nf_conntrack_tcp_timeout_*") if count else ()
    return count, {int(path.read_text()) for path in paths}


def _dump_flows(netns_path: str, selector: bytes) -> Iterator[bytes]:
    with netlink.open_netlink_socket(netns_path, netlink.NETLINK_NETFILTER) as kernel:
        kernel.send(netlink.pack_message(_CT_GET, netlink.DUMP, _IPV4_HEADER + selector))
        for payload in netlink.read_response(kernel):
            yield payload[len(_IPV4_HEADER) :]


def _read_actual_destination(flow: bytes) -> str:
    return socket.inet_ntoa(find_attribute(flow, _TUPLE_REPLY, _TUPLE_IP, _IP_SOURCE))


def _read_socket_address(flow_tuple: bytes, ip_kind: int, port_kind: int) -> tuple[str, int]:
    return (
        socket.inet_ntoa(find_attribute(flow_tuple, _TUPLE_IP, ip_kind)),
        int.from_bytes(find_attribute(flow_tuple, _TUPLE_PROTOCOL, port_kind)),
    )
