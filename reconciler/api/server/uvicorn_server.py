"""uvicorn, adapted for a node: it leaves signals alone, parses HTTP strictly and drops idle
connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import time
from collections.abc import Generator
from email.utils import formatdate
from functools import lru_cache
from itertools import chain
from typing import TYPE_CHECKING, cast

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from reconciler.util.optional_imports import stub_module

# Stub out uvicorn's CLI, logging configuration and package metadata, which would waste 2 MB per
# node.
with (
    stub_module("uvicorn.main", Server=None, main=None, run=None),
    stub_module("logging.config"),
    stub_module("importlib.metadata"),
):
    from uvicorn.config import Config
    from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
    from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
    from uvicorn.server import Server, ServerState

from reconciler.api.server.endpoint_definitions import STREAM_KEEPALIVE_INTERVAL_S
from reconciler.api.server.error_responses import build_error_response
from reconciler.errors import Malformed
from reconciler.executor.rpc.exec_session_frames import MAX_FRAME_BYTES
from reconciler.net.connection_acceptor import ConnectionAcceptor

if TYPE_CHECKING:
    from uvicorn._types import ASGI3Application, HTTPScope

SHUTDOWN_TIMEOUT_S = 5.0
"""How long in-flight responses may take when the node stops. Streams end immediately."""
KEEP_ALIVE_TIMEOUT_S = 30
REQUEST_HEADER_TIMEOUT_S = 30.0
"""The time allowed for a request's headers; a legitimate client needs less than a second."""
MAX_CONNECTIONS = 4_096
"""Includes streams; a node may open only a few thousand files. Further requests get a 503."""
EVICTION_THRESHOLD_CONNECTIONS = MAX_CONNECTIONS // 2
"""Above this many connections, each new one evicts the oldest that has sent no request, so that
idle connections cannot lock out real clients.
"""

MAX_HEADER_BYTES = 64 * 1024
MAX_HEADERS = 256
MAX_PIPELINED_REQUESTS = 64
"""How many requests may wait on one connection for earlier responses."""

WEBSOCKET_PATH_PREFIXES = (b"/v1/exec/", b"/shell/")
"""The paths that may upgrade to a websocket. Elsewhere, the Upgrade header is ignored."""

_ALLOWED_HOST_HEADER_COUNTS = {"1.0": (0, 1), "1.1": (1,)}
"""The number of Host headers that each HTTP version allows (RFC 9112, section 3.2)."""

_BODY_FRAMING_HEADERS = frozenset({b"content-length", b"transfer-encoding"})


@lru_cache(maxsize=1)
def _format_date_header(unix_time_s: int) -> tuple[bytes, bytes]:
    return b"date", formatdate(unix_time_s, usegmt=True).encode()


class _LazyDateServerState(ServerState):
    """uvicorn's shared state, with a Date header that is computed on use instead of by a timer."""

    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        return [_format_date_header(int(time.time()))]

    @default_headers.setter
    def default_headers(self, _headers: list[tuple[bytes, bytes]]) -> None:
        """Ignore the initial value that the base class assigns."""


class EmbeddedUvicornServer(Server):
    """A uvicorn server that signals when it accepts connections, and stops on request instead of on
    signals.
    """

    def __init__(self, app: ASGIApp, tls: ssl.SSLContext | None) -> None:
        super().__init__(
            Config(
                app,
                interface="asgi3",
                http="httptools",
                lifespan="off",
                ws=WebSocketsSansIOProtocol,
                ws_max_size=MAX_FRAME_BYTES,
                ws_per_message_deflate=False,
                # No pong timeout: a client that is blocked on a pager does not read pings.
                ws_ping_interval=STREAM_KEEPALIVE_INTERVAL_S,
                ws_ping_timeout=None,
                loop="asyncio",
                access_log=False,
                log_config=None,
                server_header=False,
                proxy_headers=False,
                timeout_keep_alive=KEEP_ALIVE_TIMEOUT_S,
                timeout_graceful_shutdown=round(SHUTDOWN_TIMEOUT_S),
                limit_concurrency=MAX_CONNECTIONS,
                ssl_context_factory=(lambda _config, _default: tls) if tls is not None else None,
            )
        )
        self.server_state = _LazyDateServerState()
        self.ready = asyncio.Event()
        self.idle_connections: dict[StrictHttpProtocol, None] = {}
        self._stop_requested = asyncio.Event()

    def request_stop(self) -> None:
        """Stop accepting connections and shut down."""
        self.should_exit = True
        self._stop_requested.set()

    async def main_loop(self) -> None:
        """Wait until a stop is requested. uvicorn's own loop wakes up ten times a second."""
        await self._stop_requested.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        """Do not install signal handlers; the node has its own."""
        yield

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start accepting connections like uvicorn, but with a timeout for TLS handshakes."""
        await self.lifespan.startup()
        acceptors = [
            ConnectionAcceptor(sock, self.config.ssl, self._create_protocol)
            for sock in sockets or ()
        ]
        self.servers = cast("list[asyncio.Server]", acceptors)  # uvicorn only closes them
        self.started = True
        self.ready.set()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Shut down, skipping uvicorn's 0.1 s grace period if there are no connections."""
        if self.server_state.connections or self.server_state.tasks:
            await super().shutdown(sockets)
            return
        for acceptor in self.servers:
            acceptor.close()
        for acceptor in self.servers:
            await acceptor.wait_closed()

    def _create_protocol(self) -> StrictHttpProtocol:
        return StrictHttpProtocol(self)


class StrictHttpProtocol(HttpToolsProtocol):
    """An HTTP connection that rejects ambiguous requests, and closes if no request headers arrive
    in time.

    llhttp parses the requests and uvicorn handles them in order. A request that llhttp accepts but
    this API does not gets a 400 after the pending responses, and the connection is closed.
    """

    def __init__(self, server: EmbeddedUvicornServer) -> None:
        super().__init__(server.config, server.server_state, server.lifespan.state)
        self._idle_connections = server.idle_connections
        self._idle_timer: asyncio.TimerHandle | None = None
        self._cycle_at_last_check: object = None
        self._pending_header_bytes = 0  # bytes since the last complete header block or body chunk
        self._stopped_reading = False  # further input is ignored
        self._running_cycle: RequestResponseCycle | None = None

    # The signature is uvicorn's.
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Register the connection as idle and start its timeout."""
        super().connection_made(transport)
        if len(self.connections) > EVICTION_THRESHOLD_CONNECTIONS:
            self._evict_oldest_idle()
        self._idle_connections[self] = None
        self._schedule_idle_check()

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse incoming data. The connection counts as idle until a complete header
        block arrives.
        """
        if self._stopped_reading or self.transport.is_closing():
            return  # TLS still delivers data received before the close
        self._pending_header_bytes += len(data)
        super().data_received(data)
        if self._pending_header_bytes > MAX_HEADER_BYTES and not self._stopped_reading:
            self.send_400_response("")
        if self.cycle is not None:
            self._idle_connections.pop(self, None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the idle timeout, and tell all pending requests that the client
        has disconnected.
        """
        self._idle_connections.pop(self, None)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        # uvicorn notifies only the newest request, but an earlier one may still be streaming.
        queued = [cycle for cycle, _ in self.pipeline]
        for cycle in (self._running_cycle, *queued):
            if cycle is not None and not cycle.response_complete:
                _mark_disconnected(cycle)
        self.pipeline.clear()
        super().connection_lost(exc)

    def on_headers_complete(self) -> None:
        """Reject an ambiguous or oversized request by raising into llhttp, which then stops
        parsing.
        """
        names = [name for name, _ in self.headers]
        version = self.parser.get_http_version()
        if (
            version not in _ALLOWED_HOST_HEADER_COUNTS
            or names.count(b"host") not in _ALLOWED_HOST_HEADER_COUNTS[version]
            or len(names) > MAX_HEADERS
            or sum(map(len, chain.from_iterable(self.headers))) > MAX_HEADER_BYTES
            or self.parser.get_method() == b"CONNECT"
            or len(self.pipeline) >= MAX_PIPELINED_REQUESTS
            or (b"transfer-encoding" in names and not self._is_chunked(version))
            # Body is unread.
            or (self.parser.should_upgrade() and not _BODY_FRAMING_HEADERS.isdisjoint(names))
        ):
            raise ValueError
        super().on_headers_complete()
        if not self._should_upgrade():
            self.headers = []  # a new list, so that trailers do not reach the scope
        self._pending_header_bytes = 0

    def on_body(self, body: bytes) -> None:
        """Reset the header size counter, then handle the body chunk."""
        self._pending_header_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Reset the header size counter, then finish the request."""
        self._pending_header_bytes = 0
        super().on_message_complete()

    def send_400_response(self, msg: str) -> None:
        """Stop reading, respond to the complete requests, then send a 400 and close."""
        self._stopped_reading = True
        last = self.cycle
        idle = last is None or last.response_complete
        if not idle and last.more_body:
            _mark_disconnected(last)
            if self.pipeline and self.pipeline[0][0] is last:
                self.pipeline.popleft()
                idle = self._running_cycle is None or self._running_cycle.response_complete
            else:
                idle = True
        if last is not None and last.more_body and last.response_started:
            self.transport.close()  # its response has already started
            return
        self.cycle = self._create_error_cycle()
        if idle:
            self._start_asgi_task(self.cycle, _MALFORMED_REQUEST_APP)
        else:
            self.pipeline.appendleft((self.cycle, _MALFORMED_REQUEST_APP))

    def _should_upgrade(self) -> bool:
        """Return True for an upgrade request on a websocket path, if all earlier responses are
        complete.
        """
        idle = self.cycle is None or self.cycle.response_complete
        return (
            idle
            and self.url.startswith(WEBSOCKET_PATH_PREFIXES)
            and super()._should_upgrade()
            and len(self.connections) < MAX_CONNECTIONS
        )

    def handle_websocket_upgrade(self) -> None:
        """Hand the connection over to the websocket protocol, which has its own timeouts."""
        from websockets import http11

        self._idle_connections.pop(self, None)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        # Its 8 KiB line limit is too small for long commands, and llhttp has already checked the
        # size.
        http11.MAX_LINE_LENGTH = MAX_HEADER_BYTES
        super().handle_websocket_upgrade()

    def _unsupported_upgrade_warning(self) -> None:
        """Ignore an unsupported upgrade: respond normally, then close the connection (RFC 9110,
        7.8).
        """
        self._stopped_reading = True
        self.cycle.keep_alive = False

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: ASGI3Application) -> None:
        self._running_cycle = cycle
        super()._start_asgi_task(cycle, cast("ASGI3Application", _WriteCoalescer(app, cycle)))

    def _is_chunked(self, version: str) -> bool:
        codings = [value.lower() for name, value in self.headers if name == b"transfer-encoding"]
        return version == "1.1" and codings == [b"chunked"]

    def _create_error_cycle(self) -> RequestResponseCycle:
        scope = cast("HTTPScope", {"type": "http", "method": "GET", "headers": []})
        return RequestResponseCycle(
            scope,
            self.transport,
            self.flow,
            self.logger,
            self.access_logger,
            access_log=False,
            default_headers=self.server_state.default_headers,
            message_event=asyncio.Event(),
            expect_100_continue=False,
            keep_alive=False,
            on_response=self.on_response_complete,
        )

    def _schedule_idle_check(self) -> None:
        self._cycle_at_last_check = self.cycle
        self._idle_timer = self.loop.call_later(REQUEST_HEADER_TIMEOUT_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        idle = self.cycle is None or self.cycle.response_complete
        if idle and self.cycle is self._cycle_at_last_check:
            self.transport.abort()
        else:
            self._schedule_idle_check()

    def _evict_oldest_idle(self) -> None:
        oldest = next(iter(self._idle_connections), None)
        if oldest is not None:
            del self._idle_connections[oldest]
            oldest.transport.abort()


class _WriteCoalescer:
    """An ASGI wrapper that sends the headers and first body chunk in one write, so the client wakes
    only once.

    It applies to responses with a Content-Length, and stands in for the transport until that first
    chunk.
    """

    def __init__(self, app: ASGI3Application, cycle: RequestResponseCycle) -> None:
        self._app = cast("ASGIApp", app)
        self._cycle = cycle
        self._transport = cycle.transport
        self._buffer: list[bytes] = []

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_coalesced(message: Message) -> None:
            if message["type"] == "http.response.start" and _has_content_length(message):
                self._cycle.transport = cast("asyncio.Transport", self)
                await send(message)
            else:
                await send(message)
                self._flush()

        await self._app(scope, receive, send_coalesced)

    def write(self, data: bytes) -> None:
        """Buffer the data until the first body chunk is sent."""
        self._buffer.append(data)

    def close(self) -> None:
        """Flush the buffer and close the transport."""
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        self._cycle.transport = self._transport
        if self._buffer:
            self._transport.write(b"".join(self._buffer))
            self._buffer.clear()


def _has_content_length(start: Message) -> bool:
    return any(name == b"content-length" for name, _ in start["headers"])


async def _send_malformed_response(scope: Scope, receive: Receive, send: Send) -> None:
    error = Malformed(
        "malformed or ambiguous HTTP request",
        hint="send HTTP/1.1, with one Host header, one body length, and at most 256 "
        "headers of 64 KiB in total",
    )
    await build_error_response(error)(scope, receive, send)


_MALFORMED_REQUEST_APP = cast("ASGI3Application", _send_malformed_response)


def _mark_disconnected(cycle: RequestResponseCycle) -> None:
    """Tell a request's handler that the client has disconnected."""
    cycle.disconnected = True
    cycle.message_event.set()
