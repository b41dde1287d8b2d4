"""Encode netlink messages and exchange them with the kernel (netlink(7)).

The steps that every container start needs use netlink directly. Starting `ip` or `nft` for them
costs ten to fifty times as much CPU time as the kernel's own work.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

from reconciler.net.netns import create_socket_in_namespace

RESPONSE_TIMEOUT_S = 5.0

# From linux/netlink.h.
NETLINK_NETFILTER = 12
REQUEST = 0x1
ACK = 0x4
REPLACE = 0x100
EXCLUSIVE = 0x200
DUMP = 0x300
CREATE = 0x400
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NESTED = 0x8000
_TYPE_MASK = 0x3FFF
_MESSAGE_HEADER = struct.Struct("=IHHII")  # nlmsghdr
_ATTRIBUTE_HEADER = struct.Struct("=HH")  # nlattr


def open_netlink_socket(netns_path: str, protocol: int) -> socket.socket:
    """Open a blocking netlink socket in a network namespace. Raises OSError or
    `NetworkSetupError`.
    """
    kernel = create_socket_in_namespace(netns_path, socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    kernel.settimeout(RESPONSE_TIMEOUT_S)
    return kernel


def pack_message(kind: int, flags: int, body: bytes) -> bytes:
    """Encode a request. The REQUEST flag is added to `flags`."""
    return (
        _MESSAGE_HEADER.pack(_MESSAGE_HEADER.size + len(body), kind, REQUEST | flags, 0, 0) + body
    )


def send_request(kernel: socket.socket, kind: int, flags: int, body: bytes) -> list[bytes]:
    """Send a request, and return the payload of each message in the response.

    Raises OSError if the kernel rejects the request.
    """
    kernel.send(pack_message(kind, flags | ACK, body))
    return list(read_response(kernel))


def read_response(kernel: socket.socket) -> Iterator[bytes]:
    """Yield the payload of each message up to the next acknowledgement or the end of a dump.

    Raises OSError if the kernel reports an error.
    """
    while True:
        for kind, payload in split_messages(kernel.recv(1 << 16)):
            if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                if code := -struct.unpack_from("=i", payload)[0]:
                    raise OSError(code, os.strerror(code))
                return
            yield payload


def split_messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each message in a datagram."""
    offset = 0
    while offset < len(data):
        size, kind, *_ = _MESSAGE_HEADER.unpack_from(data, offset)
        yield kind, data[offset + _MESSAGE_HEADER.size : offset + size]
        offset += _align(size)


def pack_attribute(kind: int, value: bytes | str | int) -> bytes:
    """Encode an attribute. A string gets a terminating NUL, and an integer is 32 bits in host byte
    order.
    """
    if isinstance(value, str):
        value = value.encode() + b"\0"
    elif isinstance(value, int):
        value = struct.pack("=I", value)
    size = _ATTRIBUTE_HEADER.size + len(value)
    return (_ATTRIBUTE_HEADER.pack(size, kind) + value).ljust(_align(size), b"\0")


def pack_nested(kind: int, *attributes: bytes) -> bytes:
    """Encode an attribute that contains other attributes."""
    return pack_attribute(kind | _NESTED, b"".join(attributes))


def find_attribute(attributes: bytes, kind: int, *nested_kinds: int) -> bytes:
    """Return the value of a possibly nested attribute, or b"" if it is missing."""
    offset = 0
    while offset < len(attributes):
        size, actual_kind = _ATTRIBUTE_HEADER.unpack_from(attributes, offset)
        if actual_kind & _TYPE_MASK == kind:
            value = attributes[offset + _ATTRIBUTE_HEADER.size : offset + size]
            return find_attribute(value, *nested_kinds) if nested_kinds else value
        offset += _align(size)
    return b""


def _align(size: int) -> int:
    return (size + 3) & ~3
