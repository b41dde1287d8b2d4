"""Create the sockets of health checks in a node's network namespace.

Only a second thread may enter that namespace, and switching to it costs as much as the rest of a
probe. So the probes that start in one iteration of the event loop share one switch.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from concurrent.futures import ThreadPoolExecutor

from reconciler.net.netns import NodeNetworkLayout, create_sockets_in_namespace

MAX_BATCH_SOCKETS = 32
"""A batch fails as a whole, so it must need only a few of the remaining file descriptors."""

_IP_BIND_ADDRESS_NO_PORT = 24  # ip(7); Python has no constant for it
_KERNEL_VERSION = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))

_SOCKET_THREAD = ThreadPoolExecutor(1, "probe")
"""In the loop's shared pool, a probe would queue behind log reads and other slow jobs."""

_Waiters = list[asyncio.Future[socket.socket]]
_waiters: dict[tuple[asyncio.AbstractEventLoop, str], _Waiters] = {}
"""The requests of the current iteration, by event loop and namespace."""


async def open_health_check_socket(layout: NodeNetworkLayout) -> socket.socket:
    """Create a non-blocking TCP socket that reaches any container from an address of no client.

    Servers such as MariaDB block an address that connects too often without logging in. Raises
    OSError or `NetworkSetupError`.
    """
    # Older kernels take a subnet's first address for a broadcast address. The node's own
    # containers see no client at its overlay address.
    source = layout.probe_address if _KERNEL_VERSION >= (5, 14) else layout.overlay_address
    sock = await open_probe_socket(layout.node_netns_path)
    try:
        sock.setsockopt(socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
        sock.bind((source, 0))
    except OSError:
        sock.close()
        raise
    return sock


async def open_probe_socket(netns_path: str) -> socket.socket:
    """Create a non-blocking TCP socket in a network namespace.

    Raises OSError or `NetworkSetupError`.
    """
    loop = asyncio.get_running_loop()
    waiters = _waiters.setdefault((loop, netns_path), [])
    if not waiters:
        loop.call_soon(_start_batches, loop, netns_path)
    future: asyncio.Future[socket.socket] = loop.create_future()
    waiters.append(future)
    try:
        return await future
    except asyncio.CancelledError:
        if not future.cancelled() and future.exception() is None:
            future.result().close()
        raise


def _start_batches(loop: asyncio.AbstractEventLoop, netns_path: str) -> None:
    waiters = _waiters.pop((loop, netns_path))
    for first in range(0, len(waiters), MAX_BATCH_SOCKETS):
        _start_batch(loop, netns_path, waiters[first : first + MAX_BATCH_SOCKETS])


def _start_batch(loop: asyncio.AbstractEventLoop, netns_path: str, waiters: _Waiters) -> None:
    def create() -> list[socket.socket]:
        kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        return create_sockets_in_namespace(netns_path, len(waiters), socket.AF_INET, kind)

    def distribute(batch: asyncio.Future[list[socket.socket]]) -> None:
        error = batch.exception()
        sockets = [] if error else batch.result()
        for waiter in waiters:
            if waiter.cancelled():
                continue
            if error:
                waiter.set_exception(error)
            else:
                waiter.set_result(sockets.pop())
        for unused in sockets:
            unused.close()

    loop.run_in_executor(_SOCKET_THREAD, create).add_done_callback(distribute)
