"""Load eBPF programs with bpf(2), and attach them to a link as traffic filters.

`tc` could load them, but shares a map between two programs only through a mounted file system.
Every function blocks, and raises OSError. The kernel frees a map or a program once it is neither
open nor in use.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Literal

from reconciler.net import netlink
from reconciler.net.netlink import pack_attribute, pack_nested, send_request

Direction = Literal["ingress", "egress"]

# From linux/bpf.h.
PER_CPU_ARRAY, LRU_HASH = 6, 9
_CREATE_MAP, _LOAD_PROGRAM, _TRAFFIC_FILTER, _INSTRUCTION_BYTES = 0, 5, 3, 8
_MAP_ATTRIBUTES = struct.Struct("=4I")  # type, key size, value size, entries
_PROGRAM_ATTRIBUTES = struct.Struct("=IIQQ96xQ")  # type, length, instructions, license, maps
_SYSCALL_NUMBERS = {"x86_64": 321, "aarch64": 280}

# From linux/rtnetlink.h, linux/pkt_sched.h and linux/pkt_cls.h.
_NEW_QDISC, _NEW_FILTER, _KIND, _OPTIONS = 36, 44, 1, 2
_FILTER_FD, _FILTER_NAME, _FILTER_FLAGS, _DIRECT_ACTION = 6, 7, 8, 1
_CLSACT_HANDLE, _CLSACT_PARENT = 0xFFFF0000, 0xFFFFFFF1
_FILTER_PARENTS = {"ingress": 0xFFFFFFF2, "egress": 0xFFFFFFF3}
_FIRST_FILTER_FOR_IPV4 = 1 << 16 | socket.htons(0x0800)
_TC_HEADER = struct.Struct("=4xiIII")  # tcmsg: link, handle, parent, priority and protocol

_libc = ctypes.CDLL(None, use_errno=True)


def create_map(kind: int, key_size: int, value_size: int, size: int) -> AbstractContextManager[int]:
    """Create a map with `size` entries. The context yields its file descriptor."""
    return _open_object(_CREATE_MAP, _MAP_ATTRIBUTES.pack(kind, key_size, value_size, size))


@contextmanager
def load_filter(instructions: bytes, map_fds: Sequence[int]) -> Iterator[int]:
    """Load a program that refers to `map_fds` by index, and yield its file descriptor."""
    maps = struct.pack(f"={len(map_fds)}i", *map_fds)
    buffers = [ctypes.create_string_buffer(data) for data in (instructions, b"", maps)]
    attributes = _PROGRAM_ATTRIBUTES.pack(
        _TRAFFIC_FILTER, len(instructions) // _INSTRUCTION_BYTES, *map(ctypes.addressof, buffers)
    )
    with _open_object(_LOAD_PROGRAM, attributes) as fd:
        yield fd


def attach_filter(link: str, direction: Direction, name: str, program_fd: int) -> None:
    """Set or replace the filter for IPv4 packets on a link in the thread's network namespace."""
    index, flags = socket.if_nametoindex(link), netlink.CREATE | netlink.REPLACE
    options = pack_nested(
        _OPTIONS,
        pack_attribute(_FILTER_FD, program_fd),
        pack_attribute(_FILTER_NAME, name),
        pack_attribute(_FILTER_FLAGS, _DIRECT_ACTION),
    )
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.settimeout(netlink.RESPONSE_TIMEOUT_S)
        header = _TC_HEADER.pack(index, _CLSACT_HANDLE, _CLSACT_PARENT, 0)
        send_request(kernel, _NEW_QDISC, flags, header + pack_attribute(_KIND, "clsact"))
        header = _TC_HEADER.pack(index, 1, _FILTER_PARENTS[direction], _FIRST_FILTER_FOR_IPV4)
        send_request(kernel, _NEW_FILTER, flags, header + pack_attribute(_KIND, "bpf") + options)


@contextmanager
def _open_object(command: int, attributes: bytes) -> Iterator[int]:
    machine = os.uname().machine
    if machine not in _SYSCALL_NUMBERS:
        raise OSError(errno.ENOSYS, f"unsupported architecture for eBPF: {machine}")
    number, buffer = _SYSCALL_NUMBERS[machine], ctypes.create_string_buffer(attributes)
    fd = _libc.syscall(ctypes.c_long(number), command, buffer, len(attributes))
    if fd < 0:
        raise OSError(ctypes.get_errno(), f"bpf: {os.strerror(ctypes.get_errno())}")
    try:
        yield fd
    finally:
        os.close(fd)
