"""Create sockets in another network namespace, or take them over from another process so that a
newer version can continue its work.

A socket that is taken over is the same kernel socket, so its queued connections and packets are
preserved.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from reconciler.util.linux_syscalls import pidfd_open

_PIDFD_GETFD = 438  # pidfd_getfd(2), the same number on every architecture; Linux 5.6
_SIOCGSKNS = 0x894C  # opens a socket's network namespace
_libc = ctypes.CDLL(None, use_errno=True)


def create_ipv4_socket_in_netns(netns: str | None, kind: int) -> socket.socket:
    """Create an IPv4 socket that permanently belongs to the network namespace at `netns`. None
    means the current namespace.
    """
    if netns is None:
        return socket.socket(socket.AF_INET, kind)

    def create() -> socket.socket:
        namespace = os.open(netns, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.setns(namespace, os.CLONE_NEWNET)
        finally:
            os.close(namespace)
        return socket.socket(socket.AF_INET, kind)

    with ThreadPoolExecutor(1) as thread:  # never reuse a thread that entered a namespace
        return thread.submit(create).result()


def duplicate_bound_sockets(pid: int) -> Iterator[socket.socket]:
    """Yield a duplicate of each bound IP socket of another process.

    The other process keeps its sockets, and the caller must close the duplicates. Raises OSError if
    the process is gone, or access is denied (by a container's seccomp profile or ptrace_scope 3).
    """
    pidfd = pidfd_open(pid)
    try:
        for remote_fd in sorted(int(name) for name in os.listdir(f"/proc/{pid}/fd")):
            with suppress(FileNotFoundError):
                if not os.readlink(f"/proc/{pid}/fd/{remote_fd}").startswith("socket:"):
                    continue
                local_fd = _libc.syscall(_PIDFD_GETFD, pidfd, remote_fd, 0)
                if local_fd < 0:
                    if ctypes.get_errno() == errno.EBADF:
                        continue  # closed since it was listed
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
                sock = socket.socket(fileno=local_fd)
                if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.getsockname()[1]:
                    yield sock
                else:
                    sock.close()
    finally:
        os.close(pidfd)


def is_listening(sock: socket.socket) -> bool:
    """Return True if the socket is listening for connections."""
    return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def is_in_netns(sock: socket.socket, netns: str | None) -> bool:
    """Return True if the socket belongs to the network namespace at `netns`. None means the current
    namespace.
    """
    netns_fd = fcntl.ioctl(sock, _SIOCGSKNS)
    try:
        return os.path.samestat(os.fstat(netns_fd), os.stat(netns or "/proc/self/ns/net"))
    finally:
        os.close(netns_fd)


def set_reuse_port(sock: socket.socket, *, shared: bool = True) -> None:
    """Allow or forbid other sockets to bind the same address, even if this one is already
    listening. They must also set SO_REUSEPORT (socket(7)).
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, int(shared))


def steer_new_connections_to_socket(sock: socket.socket, index: int) -> None:
    """Direct all new connections in the socket's SO_REUSEPORT group to the member at `index`, in
    bind order. Existing connections are unaffected.
    """
    program = _BpfProgram(1, ctypes.pointer(_BpfInstruction(_BPF_RETURN, 0, 0, index)))
    size = ctypes.sizeof(program)
    if _libc.setsockopt(
        sock.fileno(), socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, ctypes.byref(program), size
    ):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


_SO_ATTACH_REUSEPORT_CBPF = 51  # SO_ATTACH_REUSEPORT_CBPF of socket(7)
_BPF_RETURN = 0x06  # BPF_RET | BPF_K


class _BpfInstruction(ctypes.Structure):
    _fields_ = (
        ("code", ctypes.c_ushort),
        ("jt", ctypes.c_ubyte),
        ("jf", ctypes.c_ubyte),
        ("k", ctypes.c_uint32),
    )


class _BpfProgram(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("code", ctypes.POINTER(_BpfInstruction)))
