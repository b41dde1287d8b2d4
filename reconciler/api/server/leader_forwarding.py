"""Forward a request from a follower to the leader in one hop, and relay the response or stream."""

from __future__ import annotations

import asyncio
import socket
import string
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine
from typing import Any
from urllib.parse import quote

import httpx
import structlog
from starlette.requests import Request
from starlette.responses import Response

from reconciler.api.address import address_to_base_url
from reconciler.api.server.audit import CLIENT_ADDRESS_HEADER, build_client_address_header
from reconciler.api.server.endpoint_definitions import Endpoint, ServerContext
from reconciler.api.server.error_responses import NoLeaderError
from reconciler.api.server.responses import EVENT_STREAM_MEDIA_TYPE, ClosingStreamingResponse
from reconciler.api.sse import add_keepalive_comments
from reconciler.api.tls import create_client_tls_context

log = structlog.get_logger()

FORWARDED_HEADER = "mill-forwarded"
"""The header that names the forwarding node. A request that has it is never forwarded again."""
CONNECT_TIMEOUT_S = 2.0
READ_RESPONSE_TIMEOUT_S = 10.0
"""The timeout for a forwarded read: up to 5 s to confirm the leadership, plus a lookup in the
state.
"""
WRITE_RESPONSE_TIMEOUT_S = 660.0
"""A scale, restart or rollback may be queued for up to ten minutes before it gets a response."""
STREAM_IDLE_TIMEOUT_S = 60.0
"""After four missed keep-alive comments the leader is considered dead, even if no new one is known.
"""
DEPOSED_LEADER_TIMEOUT_S = 3.0
"""Stop waiting for a node this long after another one became the leader: it is probably suspended.
"""
NO_LEADER_TIMEOUT_S = 10.0
"""Stop waiting after this long without a known leader. Elections take two seconds, so the quorum is
lost.
"""
LEADER_CHECK_INTERVAL_S = 0.5
TCP_KEEPALIVE_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 5),
)
"""Keepalive settings, in seconds (tcp(7)), that detect an unreachable leader after 15 s.
TCP_USER_TIMEOUT is not set, so a busy leader that does not read keeps its connection. If another
node becomes the leader, the wait ends sooner in both cases.
"""
MAX_CONNECTIONS = 1_000
MAX_IDLE_CONNECTIONS = 16
"""Kept low because, on every request, httpcore scans all connections once per idle connection."""
IDLE_CONNECTION_TIMEOUT_S = 2.0
"""Shorter than the server's idle timeout, so that a connection is never reused just as it closes.
"""
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
"""Larger than any valid response; limits the memory that a broken peer can make this node use."""

_HOP_BY_HOP_HEADERS = frozenset(
    {  # RFC 9110, section 7.6.1, plus headers that this hop sets
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "host",
        "content-length",
        "expect",
        "date",
        "server",
    }
)
_UNFORWARDED_HEADERS = _HOP_BY_HOP_HEADERS | {CLIENT_ADDRESS_HEADER, "cookie"}
"""The API reads no cookies; those of a web shell's handshake stay on this node."""
_PATH_SAFE = "/:@!$&'()*+,;="
_QUERY_SAFE = string.punctuation.replace("#", "")


class LeaderForwarder:
    """Forwards requests to the current leader. Each server has one, and closes it when it stops."""

    def __init__(self, server_context: ServerContext) -> None:
        self._server_context = server_context
        self._client = httpx.AsyncClient(
            trust_env=False,
            # No read timeout here: waiting for a response and an idle stream have separate timeouts
            # below.
            timeout=httpx.Timeout(STREAM_IDLE_TIMEOUT_S, connect=CONNECT_TIMEOUT_S, read=None),
            transport=httpx.AsyncHTTPTransport(
                verify=create_client_tls_context(server_context.backend.ca),
                trust_env=False,
                socket_options=TCP_KEEPALIVE_OPTIONS,
                limits=httpx.Limits(
                    max_connections=MAX_CONNECTIONS,
                    max_keepalive_connections=MAX_IDLE_CONNECTIONS,
                    keepalive_expiry=IDLE_CONNECTION_TIMEOUT_S,
                ),
            ),
        )

    async def close(self) -> None:
        """Close all pooled connections."""
        await self._client.aclose()

    async def forward(self, endpoint: Endpoint, request: Request, body: bytes) -> Response:
        """Forward a request and return the leader's response. Raises a 503 error if no leader is
        reachable.
        """
        base = self._leader_url(request)
        headers = [
            (k, v) for k, v in request.headers.items() if k.lower() not in _UNFORWARDED_HEADERS
        ]
        headers += [
            (FORWARDED_HEADER, self._server_context.backend.node),
            build_client_address_header(self._server_context.backend, request, endpoint),
        ]
        upstream = self._client.build_request(
            endpoint.method,
            base,
            content=body,
            # Starlette decodes headers as Latin-1; httpx would encode text as ASCII.
            headers=[(k.encode("latin-1"), v.encode("latin-1")) for k, v in headers],
            # httpx removes dot segments from a URL, but sends this target unchanged.
            extensions={"target": _request_target(request)},
        )
        deadline_s = (
            READ_RESPONSE_TIMEOUT_S if endpoint.served_by == "read" else WRITE_RESPONSE_TIMEOUT_S
        )
        target_leader = self._server_context.backend.ledger.leader
        try:
            async with asyncio.timeout(deadline_s):
                response = await self._await_while_leader(
                    target_leader, self._client.send(upstream, stream=True)
                )
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout) as error:
            raise NoLeaderError(
                "cannot reach the leader; nothing was changed", hint="try again in a moment"
            ) from error
        except (httpx.HTTPError, TimeoutError) as error:
            raise _unknown_outcome_error(endpoint) from error
        return await self._relay(endpoint, response, target_leader)

    async def _await_while_leader[T](
        self, target_leader: str | None, work: Coroutine[Any, Any, T]
    ) -> T:
        """Return the result of `work`, a request to `target_leader`.

        Raises TimeoutError if that node loses the leadership and still does not respond.
        """
        task = asyncio.ensure_future(work)
        deposed_s = 0.0
        try:
            while not (await asyncio.wait({task}, timeout=LEADER_CHECK_INTERVAL_S))[0]:
                leader = self._server_context.backend.ledger.leader
                deposed_s = 0.0 if leader == target_leader else deposed_s + LEADER_CHECK_INTERVAL_S
                if deposed_s >= (
                    NO_LEADER_TIMEOUT_S if leader is None else DEPOSED_LEADER_TIMEOUT_S
                ):
                    raise TimeoutError
            return await task
        finally:
            task.cancel()
            await asyncio.wait({task})
            if not task.cancelled():
                task.exception()  # mark it as retrieved, in case this task was cancelled

    def _leader_url(self, request: Request) -> httpx.URL:
        backend = self._server_context.backend
        leader = backend.ledger.leader
        if FORWARDED_HEADER in request.headers or leader is None or leader == backend.node:
            log_error = backend.health.raft_log_error(backend.node)
            if log_error:
                raise NoLeaderError(
                    f"this node cannot write its Raft log: {log_error}",
                    hint="use another node; this one recovers automatically once its disk works",
                )
            # No leader is known, or this node was wrongly taken for it: an election is in progress.
            raise NoLeaderError(
                "cannot handle the API request: the cluster has no leader right now",
                hint="try again in a second",
            )
        node = backend.ledger.state.nodes.get(leader)
        if node is None:
            raise NoLeaderError(
                "cannot forward the API request: this node does not know the address of the "
                f"leader, {leader}, yet",
                hint="try again in a second",
            )
        return httpx.URL(address_to_base_url(node.api))

    async def _relay(
        self, endpoint: Endpoint, response: httpx.Response, target_leader: str | None
    ) -> Response:
        response.headers.encoding = "latin-1"  # as Starlette encodes them again
        headers = {
            k: v for k, v in response.headers.items() if k.lower() not in _HOP_BY_HOP_HEADERS
        }
        if response.headers.get("content-type", "").startswith(EVENT_STREAM_MEDIA_TYPE):
            # The leader's keep-alive comments keep this stream open; adding more could split an
            # event.
            frames = add_keepalive_comments(
                self._iter_stream_chunks(response, target_leader),
                self._server_context.closing,
                None,
            )
            return ClosingStreamingResponse(
                frames, response.status_code, headers, release=response.aclose
            )
        if endpoint.download_media_type and "content-length" not in response.headers:
            frames = self._iter_stream_chunks(response, target_leader, can_resume=False)
            return ClosingStreamingResponse(
                frames, response.status_code, headers, release=response.aclose
            )
        body = bytearray()
        chunks = response.aiter_raw()
        try:
            while True:
                async with asyncio.timeout(READ_RESPONSE_TIMEOUT_S):
                    # Per chunk: the link may be slow.
                    chunk = await _next_chunk(chunks)
                if chunk is None:
                    break
                body += chunk
                if len(body) > MAX_RESPONSE_BYTES:
                    raise NoLeaderError(
                        "cannot relay the leader's API response: it exceeds the size limit",
                        hint="request less data",
                        unwritten=False,
                    )
        except (httpx.HTTPError, TimeoutError) as error:
            raise _unknown_outcome_error(endpoint) from error
        finally:
            await response.aclose()
        return Response(bytes(body), response.status_code, headers)

    async def _iter_stream_chunks(
        self, response: httpx.Response, target_leader: str | None, *, can_resume: bool = True
    ) -> AsyncGenerator[bytes]:
        chunks = response.aiter_raw()
        try:
            while True:
                async with asyncio.timeout(STREAM_IDLE_TIMEOUT_S):
                    chunk = await self._await_while_leader(target_leader, _next_chunk(chunks))
                if chunk is None:
                    return
                yield chunk
        except (httpx.HTTPError, TimeoutError) as error:
            # Just end the stream: the client resumes from its last event ID on any node.
            log.warning("forwarded_stream_broke", error=type(error).__name__)
            if not can_resume:  # a download must not look complete
                raise
        finally:
            await response.aclose()


def _request_target(request: Request) -> bytes:
    """Encode the path and query so that the leader decodes exactly what this node routed by."""
    path = quote(request.scope["path"], safe=_PATH_SAFE)
    query = quote(request.scope["query_string"].decode("latin-1"), safe=_QUERY_SAFE)
    return (f"{path}?{query}" if query else path).encode()


def _unknown_outcome_error(endpoint: Endpoint) -> NoLeaderError:
    if endpoint.method == "GET":
        return NoLeaderError(
            "the leader stopped responding",
            hint="it is down, or busy with too many reads; try again in a moment",
        )
    return NoLeaderError(
        "the leader stopped responding; the request may or may not have taken effect",
        hint="check whether it took effect before you retry, or retry with the same "
        "Idempotency-Key",
        unwritten=False,
    )


async def _next_chunk(chunks: AsyncIterator[bytes]) -> bytes | None:
    return await anext(chunks, None)
