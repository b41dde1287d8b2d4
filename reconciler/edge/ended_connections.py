"""Close the HTTP/1 connections that Envoy has given up, once they have nothing left to send.

Envoy has one timeout for two waits: for a slow client to take a response's last bytes, and for the
client to close first. The first wait must be long. But after a websocket's end or a broken
response, only the close tells the client that nothing more will come.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

import structlog

from reconciler.errors import MillError
from reconciler.net.tcp_sockets import abort_tcp_connections, list_tcp_connections

log = structlog.get_logger()

LINGER_S = 1.0
"""The client's time to read a response to an unfinished upload, which a reset could discard."""
SEND_DELAY_S = 0.25
"""A connection that has sent data later than this after its request's end is left to Envoy. It may
be a new connection from the same port.
"""
MAX_PENDING = 50_000

_Key = tuple[int, str]
"""An ingress port, and the peer as the access log has it."""


class EndedConnectionCloser:
    """Aborts connections in the ingress's network namespace."""

    def __init__(self, netns_path: str) -> None:
        self._netns_path = netns_path
        self._ended_at: dict[_Key, float] = {}
        self._has_pending = asyncio.Event()

    def add(self, port: int, peer: str, ended_at: float) -> None:
        """Close a connection soon, whose last request ended at the Unix time `ended_at`."""
        if len(self._ended_at) < MAX_PENDING:
            self._ended_at[port, peer] = ended_at
            self._has_pending.set()

    async def run(self) -> None:
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            ended_at, self._ended_at = self._ended_at, {}
            await asyncio.sleep(LINGER_S)
            try:
                await asyncio.to_thread(self._abort, ended_at)
            except (MillError, OSError) as error:  # Envoy closes them at its own timeout
                log.debug("ended_connections_not_closed", reason=str(error))

    def _abort(self, ended_at: Mapping[_Key, float]) -> None:
        now = time.time()
        finished = []
        for connection in list_tcp_connections(self._netns_path):
            address, port = connection.peer
            peer = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
            at = ended_at.get((connection.local[1], peer))
            is_silent = at is not None and now - connection.sent_ago_s <= at + SEND_DELAY_S
            if is_silent and not connection.has_unsent_data:
                finished.append(connection)
        if finished:
            abort_tcp_connections(self._netns_path, finished)
