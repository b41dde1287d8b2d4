"""List the machine's listening sockets and the programs that own them."""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import NamedTuple

from reconciler.language.spec import ListenProtocol

# port owners Ask the kernel which programs have which ports in this process's network namespace.

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLMSG_DONE = 3
_NLMSG_ERROR = 2
_DUMP_FLAGS = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_NETLINK_HEADER = struct.Struct("=IHHII")  # nlmsghdr
_DIAG_REQUEST = struct.Struct("=BBBxI48x")  # inet_diag_req_v2: family, protocol, extensions, states
_DIAG_RESPONSE = struct.Struct("=B3x2s2x16s44xI")  # inet_diag_msg: family, port, address, inode
_LISTEN_STATE, _UNCONNECTED_STATE = 1 << 10, 1 << 7
"""State masks (TCP_LISTEN, TCP_CLOSE) for listening TCP and unconnected UDP sockets."""

PortKey = tuple[ListenProtocol, int]
SocketDump = list[tuple[ListenProtocol, bytes]]


class ListeningSocket(NamedTuple):
    """A listening TCP or unconnected UDP socket. `inode` is unique on the system."""

    protocol: ListenProtocol
    port: int
    inode: int
    family: int = socket.AF_INET
    packed_address: bytes = bytes(16)

    def may_occupy(self, ipv4_address: str) -> bool:
        """Return True if this socket may conflict with a bind to its port on `ipv4_address`."""
        own = (
            IPv4Address(self.packed_address[:4])
            if self.family == socket.AF_INET
            else IPv6Address(self.packed_address).ipv4_mapped
        )
        if own is None:  # of the other IPv6 addresses, only `::` includes IPv4 ones
            return not any(self.packed_address)
        wanted = IPv4Address(ipv4_address)
        return own == wanted or own.is_unspecified or wanted.is_unspecified


def listening_sockets() -> Iterator[ListeningSocket]:
    """Yield all listening sockets, including IPv6 ones, which may also occupy IPv4 ports.

    Raises OSError if the kernel lacks sock_diag.
    """
    return parse_socket_dump(dump_listening_sockets())


def port_inodes(key: PortKey, family: int | None = None) -> set[int]:
    """Return the inodes of the sockets on a port, of one address family or of both."""
    return {
        sock.inode
        for sock in listening_sockets()
        if (sock.protocol, sock.port) == key and family in (None, sock.family)
    }


def parse_socket_dump(dump: SocketDump) -> Iterator[ListeningSocket]:
    """Yield the sockets in a result of `dump_listening_sockets`."""
    for protocol, messages in dump:
        offset = 0
        while offset < len(messages):
            size = _NETLINK_HEADER.unpack_from(messages, offset)[0]
            start = offset + _NETLINK_HEADER.size
            family, port, address, inode = _DIAG_RESPONSE.unpack_from(messages, start)
            yield ListeningSocket(protocol, int.from_bytes(port), inode, family, address)
            offset += (size + 3) & ~3


def dump_listening_sockets() -> SocketDump:
    """Return the kernel's unparsed list of listening sockets, which is cheap to compare.

    Uses sock_diag(7), because `/proc/net/tcp` walks all connections however few lines are read.
    Raises OSError if the kernel lacks sock_diag.
    """
    dump: SocketDump = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        for family in (socket.AF_INET, socket.AF_INET6):
            tcp = _DIAG_REQUEST.pack(family, socket.IPPROTO_TCP, 0, _LISTEN_STATE)
            udp = _DIAG_REQUEST.pack(family, socket.IPPROTO_UDP, 0, _UNCONNECTED_STATE)
            dump += ("tcp", _query_sock_diag(kernel, tcp)), ("udp", _query_sock_diag(kernel, udp))
    return dump


def _query_sock_diag(kernel: socket.socket, request: bytes) -> bytes:
    """Return the netlink messages of one dump, without the message that ends it."""
    head = _NETLINK_HEADER.pack(
        _NETLINK_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_FLAGS, 0, 0
    )
    kernel.send(head + request)
    messages = b""
    while True:
        payload = kernel.recv(1 << 16)
        offset = 0
        while offset < len(payload):
            size, kind, _, _, _ = _NETLINK_HEADER.unpack_from(payload, offset)
            if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                return messages + payload[:offset]
            offset += (size + 3) & ~3
        messages += payload


def socket_inodes(pid: int) -> set[int]:
    """Return the inodes of a process's sockets, or an empty set if it has exited."""
    inodes = set()
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for entry in os.scandir(f"/proc/{pid}/fd"):
            with suppress(FileNotFoundError):
                link = os.readlink(entry.path)
                if link.startswith("socket:["):
                    inodes.add(int(link[8:-1]))
    return inodes


def socket_owner_names(inodes: set[int]) -> dict[int, str]:
    """Map socket inodes to program names.

    A scan of all processes takes tens of milliseconds. It starts with the highest PIDs, because a
    new socket usually belongs to a new process, and stops when all owners are known.
    """
    names: dict[int, str] = {}
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()] if inodes else []
    for pid in sorted(pids, reverse=True):
        if owned := (inodes & socket_inodes(pid)) - names.keys():
            with suppress(FileNotFoundError, ProcessLookupError):
                name = Path(f"/proc/{pid}/comm").read_text(errors="replace")
                names |= dict.fromkeys(owned, name.strip())
            if len(names) == len(inodes):
                break
    return names


def is_port_free(address: str, protocol: ListenProtocol, port: int) -> bool:
    """Return False if the port is in use.

    Other bind errors are left for the caller to encounter.
    """
    error = probe_port(address, protocol, port)
    return error is None or error.errno != errno.EADDRINUSE


def probe_port(address: str, protocol: ListenProtocol, port: int) -> OSError | None:
    """Bind a port briefly, and return the error if that fails.

    Raises OSError if the kernel lacks the address's family.
    """
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, kind) as probe:
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if protocol == "tcp":  # an earlier listener's connections may be in TIME_WAIT
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            return error
    return None
