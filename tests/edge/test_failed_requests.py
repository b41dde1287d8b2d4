"""The ways in which a watched version fails its clients, from a real Envoy to their outcome."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator

import grpc
import msgspec
import pytest
import pytest_asyncio

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.request_outcomes import (
    MIN_STALL_MS,
    AccessLogEntry,
    classify_request,
)
from reconciler.language.spec import Route
from tests.edge.access_log_entries import HOST, harness, logs, wait_for_log_entries
from tests.edge.backends import free_port, next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

__all__ = ["harness", "logs"]

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
PARTIAL = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok"
CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n"
BEHAVIOURS = {
    "ok": (OK, "close"),
    "drop": (b"", "close"),
    "reset": (b"", "reset"),
    "garbage": (b"no HTTP\r\n\r\n", "close"),
    "half-header": (OK[:20], "close"),
    "truncated": (PARTIAL, "close"),
    "truncated-reset": (PARTIAL, "reset"),
    "bad-chunk": (CHUNKED + b"zz\r\n", "hang"),
    "hang": (b"", "hang"),
    "stall": (PARTIAL, "hang"),
}

"""By the last segment of the path: the bytes to send, and what to do afterwards."""


class FaultyBackend:
    """An HTTP server with the BEHAVIOURS. `deliveries` counts requests by method and path."""

    def __init__(self) -> None:
        self.address, self.port = next_loopback_address(), 0
        self.deliveries: Counter[tuple[str, str]] = Counter()
        self.heads = b""

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            head = await reader.readuntil(b"\r\n\r\n")
            method, path = head.decode().split()[:2]
            self.heads += head
            self.deliveries[method, path] += 1
            data, ending = BEHAVIOURS[path.rpartition("/")[2]]
            writer.write(data)
            if ending == "hang":
                await reader.read()
            elif ending == "reset":
                linger = struct.pack("ii", 1, 0)
                writer.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, linger
                )


@pytest_asyncio.fixture
async def backend() -> AsyncIterator[FaultyBackend]:
    faulty = FaultyBackend()
    server = await asyncio.start_server(faulty.handle, faulty.address, 0)
    faulty.port = server.sockets[0].getsockname()[1]
    yield faulty
    server.close()


async def publish_watched(
    harness: EnvoyHarness, address: str, port: int, *routes: PathRoute, is_watched: bool = True
) -> None:
    """Publish the service `web` as after a switch: a new container, and a draining old one."""
    endpoints = (
        UpstreamEndpoint(address, port, alloc="new"),
        UpstreamEndpoint(next_loopback_address(), port, draining=True, alloc="old"),
    )
    paths = (*routes, PathRoute("/", "web", extended_retries=is_watched))
    table = EdgeRoutingTable(
        (UpstreamCluster("web", endpoints, held=is_watched),), (), (HostRoutes(HOST, paths),)
    )
    assert (await harness.publish(table)).error == ""


async def send(
    harness: EnvoyHarness, method: str, path: str, headers: str = ""
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    head = f"{method} {path} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n{headers}\r\n"
    writer.write(head.encode())
    return reader, writer


async def fetch(harness: EnvoyHarness, method: str, path: str) -> bytes:
    reader, writer = await send(harness, method, path)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        return await asyncio.wait_for(reader.read(), 60)
    return b""


async def read_outcomes(logs: LogStore, count: int, min_wait_ms: int = 0) -> dict[str, str]:
    """Return the outcome of each request, as if its client had waited `min_wait_ms` longer."""
    outcomes = {}
    for line in await wait_for_log_entries(logs, count):
        assert line["alloc"] == "new"
        line["duration_ms"] += min_wait_ms
        entry = msgspec.convert(line, AccessLogEntry)
        outcomes[f"{line['method']} {entry.path}"] = classify_request(entry)
    return outcomes


async def test_every_broken_response_fails_without_waiting_and_names_its_allocation(
    harness: EnvoyHarness, logs: LogStore, backend: FaultyBackend
) -> None:
    await publish_watched(
        harness,
        backend.address,
        backend.port,
        PathRoute("/timeout", "web", extended_retries=True, rules=Route(host=HOST, timeout_ms=100)),
        PathRoute(
            "/page", "web", extended_retries=True, rules=Route(host=HOST, error_page="Sorry")
        ),
        PathRoute("/refused", "web", port=free_port(backend.address)),
    )
    before_response = ("/drop", "/reset", "/garbage", "/half-header", "/page/drop", "/refused")
    during_response = ("/truncated", "/truncated-reset", "/bad-chunk", "/timeout/hang")
    requests = [
        *(("HEAD", path) for path in before_response),
        *(
            (method, path)
            for method in ("GET", "OPTIONS", "POST", "DELETE")
            for path in (*before_response, *during_response)
        ),
    ]
    await asyncio.gather(*(fetch(harness, *request) for request in requests))
    assert await read_outcomes(logs, len(requests)) == dict.fromkeys(
        map(" ".join, requests), "failed"
    )
    assert max(backend.deliveries.values()) == backend.deliveries["GET", "/drop"] == 3
    assert backend.deliveries["POST", "/drop"] == 1
    assert b"x-mill" not in backend.heads


@pytest.mark.parametrize("is_watched", [True, False])
async def test_only_serving_replica_keeps_its_traffic_after_dropping_a_request(
    harness: EnvoyHarness, logs: LogStore, backend: FaultyBackend, is_watched: bool
) -> None:
    # Without extended retries, a request that had to wait would fail.
    no_wait = PathRoute("/now", "web")
    await publish_watched(harness, backend.address, backend.port, no_wait, is_watched=is_watched)
    for _ in range(5):
        assert b" 503 " in await fetch(harness, "POST", "/drop")
        assert b" 200 " in await fetch(harness, "GET", "/now/ok")
    assert await read_outcomes(logs, 10) == {"POST /drop": "failed", "GET /now/ok": "served"}


async def test_client_that_gives_up_is_a_stall_unless_it_was_still_uploading(
    harness: EnvoyHarness, logs: LogStore, backend: FaultyBackend
) -> None:
    await publish_watched(harness, backend.address, backend.port)
    hang = await send(harness, "GET", "/hang")
    upload = await send(harness, "POST", "/hang", "content-length: 9\r\n")
    stall = await send(harness, "GET", "/stall")
    await stall[0].readuntil(b"ok")
    await wait_until(lambda: backend.deliveries.total() == 3, "the requests arrive")
    for _, writer in (hang, upload, stall):
        writer.close()
    assert await read_outcomes(logs, 3, MIN_STALL_MS) == {
        "GET /hang": "unanswered",
        "POST /hang": "ignored",
        "GET /stall": "unfinished",
    }


async def test_grpc_server_errors_fail_and_client_errors_and_cancellations_do_not(
    harness: EnvoyHarness, logs: LogStore
) -> None:
    async def respond(request: bytes, context: grpc.aio.ServicerContext) -> AsyncIterator[bytes]:
        yield b""
        if request == b"CANCELLED":
            await asyncio.Event().wait()
        context.set_code(grpc.StatusCode[request.decode()])

    outcomes = dict.fromkeys(("OK", "NOT_FOUND"), "served") | {"CANCELLED": "unfinished"}
    outcomes |= dict.fromkeys(("INTERNAL", "UNKNOWN", "UNAVAILABLE"), "failed")
    methods = dict.fromkeys(outcomes, grpc.unary_stream_rpc_method_handler(respond))
    server = grpc.aio.server(handlers=(grpc.method_handlers_generic_handler("t", methods),))
    address = next_loopback_address()
    port = server.add_insecure_port(f"{address}:0")
    await server.start()
    try:
        route = PathRoute("/t", "web", protocol="h2c", extended_retries=True)
        await publish_watched(harness, address, port, route)
        async with grpc.aio.insecure_channel(
            f"{harness.ingress.address}:{harness.ingress.http_port}",
            options=[("grpc.default_authority", HOST), ("grpc.enable_http_proxy", 0)],
        ) as channel:
            for name in outcomes:
                call = channel.unary_stream(f"/t/{name}")(name.encode(), timeout=60)
                await call.read()
                if name == "CANCELLED":
                    call.cancel()
                assert await call.code() == grpc.StatusCode[name]
            assert await read_outcomes(logs, len(outcomes), MIN_STALL_MS) == {
                f"POST /t/{name}": outcome for name, outcome in outcomes.items()
            }
    finally:
        await server.stop(None)
