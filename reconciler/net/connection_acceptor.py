"""Accept connections, limiting how many may be pending and for how long before they send a request.

asyncio accepts every connection, and its TLS layer allocates 256 KiB for each before the first byte
arrives. So a connection is held here as a plain socket until the client has sent its first bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Collection, Coroutine

import structlog

log = structlog.get_logger()

MAX_PENDING_CONNECTIONS = 1024
"""The limit on connections that have not sent their first bytes. Beyond it, each new connection
evicts another.
"""
MAX_HANDSHAKE_FRACTION = 1 / 4
"""Concurrent TLS handshakes as a fraction of the pending limit: 64 MiB at a limit of 1,024."""
HANDSHAKE_TIMEOUT_S = 10.0
"""The time allowed for the first bytes and the TLS handshake."""
ACCEPT_BATCH_SIZE = 16
OVERLOAD_PAUSE_S = 0.01
"""The pause between accept batches while the pending limit is reached, which allows 1,600
connections per second.
"""
ACCEPT_RETRY_DELAY_S = 0.5
LISTEN_BACKLOG = 1024
TLS_HANDSHAKE_RECORD_TYPE = 22
TLS_HEADER_BYTES = 5
MAX_RECORD_BYTES = 16 << 10


class PendingConnection:
    """An accepted connection that has not sent its first bytes or finished its handshake."""

    def __init__(self, sock: socket.socket, source_ip: str) -> None:
        self.sock = sock
        self.source_ip = source_ip

    def shutdown(self) -> None:
        """Shut down both directions. The task that owns the socket notices and closes it."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)


class ConnectionAcceptor:
    """A replacement for asyncio's Server, as uvicorn uses it, that limits pending connections.

    Connections on `sock` are handed to protocols from `protocol_factory`, over TLS if `tls` is set.
    `tls` may be replaced, which affects later connections. Connections from `preferred_ips` are
    evicted last. `on_rejected` receives the IP and the reason for each rejected connection.
    """

    def __init__(
        self,
        sock: socket.socket,
        tls: ssl.SSLContext | None,
        protocol_factory: Callable[[], asyncio.Protocol],
        preferred_ips: Callable[[], Collection[str]] = tuple,
        on_rejected: Callable[[str, str], None] = lambda _source, _reason: None,
        max_pending: int = MAX_PENDING_CONNECTIONS,
    ) -> None:
        self.tls = tls
        self._max_pending = max_pending
        self._sock = sock
        self._protocol_factory = protocol_factory
        self._preferred_ips = preferred_ips
        self._on_rejected = on_rejected
        self._pending: dict[PendingConnection, None] = {}  # in order of arrival
        self._handshakes: dict[PendingConnection, None] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_open = True
        sock.setblocking(False)
        sock.listen(LISTEN_BACKLOG)
        self._resume_accepting()

    def close(self) -> None:
        """Stop accepting, and drop the pending connections."""
        if self._is_open:
            self._is_open = False
            asyncio.get_running_loop().remove_reader(self._sock.fileno())
            self._sock.close()
            for task in self._tasks:
                task.cancel()

    async def wait_closed(self) -> None:
        """Wait until the pending connections are gone. Call `close` first."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _resume_accepting(self) -> None:
        if self._is_open:
            asyncio.get_running_loop().add_reader(self._sock.fileno(), self._accept)

    def _pause_accepting(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._sock.fileno())
        loop.call_later(seconds, self._resume_accepting)

    def _accept(self) -> None:
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                sock, address = self._sock.accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError as error:
                log.warning("door_shut", reason=error.strerror, for_s=ACCEPT_RETRY_DELAY_S)
                self._pause_accepting(ACCEPT_RETRY_DELAY_S)
                return
            sock.setblocking(False)
            if len(self._pending) >= self._max_pending:
                self._evict_one(self._pending)
            # "" for a Unix socket.
            pending = PendingConnection(sock, str(address[0]) if address else "")
            self._pending[pending] = None
            self._spawn(self._admit(pending))
        if len(self._pending) >= self._max_pending:
            self._pause_accepting(OVERLOAD_PAUSE_S)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _admit(self, pending: PendingConnection) -> None:
        loop = asyncio.get_running_loop()
        tls = self.tls
        handed_over = False
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await _wait_for_first_bytes(pending.sock, tls=tls is not None)
                del self._pending[pending]
                if tls is not None:
                    if len(self._handshakes) >= self._max_pending * MAX_HANDSHAKE_FRACTION:
                        self._evict_one(self._handshakes)
                    self._handshakes[pending] = None
                await loop.connect_accepted_socket(
                    self._protocol_factory,
                    pending.sock,
                    ssl=tls,
                    ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls is not None else None,
                )
                handed_over = True
        except KeyError:
            self._on_rejected(pending.source_ip, "too many pending connections")
        except _ClosedWithoutDataError:
            if pending not in self._pending:  # otherwise a node has only tested the port
                self._on_rejected(pending.source_ip, "too many pending connections")
        except OSError as error:  # do not log each one during a flood
            self._on_rejected(
                pending.source_ip,
                str(error) or f"handshake timed out after {HANDSHAKE_TIMEOUT_S:g} s",
            )
        finally:
            self._pending.pop(pending, None)
            self._handshakes.pop(pending, None)
            if not handed_over:
                pending.sock.close()

    def _evict_one(self, connections: dict[PendingConnection, None]) -> None:
        """Evict the oldest connection of the IP with the most connections, so that a flood
        displaces only itself.
        """
        preferred_ips = self._preferred_ips()
        count_by_ip = Counter(connection.source_ip for connection in connections)
        victim = min(
            connections,
            key=lambda connection: (
                connection.source_ip in preferred_ips,
                -count_by_ip[connection.source_ip],
            ),
        )
        del connections[victim]
        victim.shutdown()


class _ClosedWithoutDataError(ConnectionAbortedError):
    """The client closed the connection before it sent anything."""


async def _wait_for_first_bytes(sock: socket.socket, *, tls: bool) -> None:
    """Wait for the client's first byte or, with `tls`, its whole first TLS record (RFC 8446,
    section 5.1).

    Raises ConnectionAbortedError if the client disconnects first or does not speak TLS.
    """
    record_type = (await _peek(sock, 1))[0]
    if tls:
        length = (
            int.from_bytes((await _peek(sock, TLS_HEADER_BYTES))[3:], "big")
            if record_type == TLS_HANDSHAKE_RECORD_TYPE
            else 0
        )
        if not 0 < length <= MAX_RECORD_BYTES:
            raise ConnectionAbortedError("incoming connection rejected: not a TLS handshake")
        await _peek(sock, TLS_HEADER_BYTES + length)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


async def _peek(sock: socket.socket, size: int) -> bytes:
    """Wait for `size` bytes, and return them without consuming them."""
    # With SO_RCVLOWAT, the socket becomes readable only once that many bytes have arrived.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
    await _wait_readable(sock)
    data = sock.recv(size, socket.MSG_PEEK)
    if not data:
        raise _ClosedWithoutDataError
    if len(data) < size:
        raise ConnectionAbortedError("connection closed by the client")
    return data


async def _wait_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(sock.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(sock.fileno())
