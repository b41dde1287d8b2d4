"""Tests that slow clients and unresponsive services do not affect other traffic."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from tests.edge.backends import EchoBackend, next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.support.fault_points import TEST_EVERY_POINT

pytestmark = pytest.mark.slow

CONNECTION_COUNT = 200
UNREAD_RESPONSE_COUNT = CONNECTION_COUNT if TEST_EVERY_POINT else 60
"""Each unread response fills megabytes of kernel buffers."""
RESPONSE_BYTES = 4_000_000


async def test_slow_clients_use_little_memory_and_do_not_block_others(
    fresh_harness: EnvoyHarness,
) -> None:
    async def serve_large(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % RESPONSE_BYTES)
            for _ in range(RESPONSE_BYTES // 100_000):
                writer.write(b"x" * 100_000)
                await writer.drain()
        except OSError:
            pass
        finally:
            writer.close()

    download, web = (
        await asyncio.start_server(serve_large, next_loopback_address()),
        await EchoBackend("web").start(),
    )
    await fresh_harness.publish(_table(web, download))
    before_kb = _memory_kb(fresh_harness)
    with ExitStack() as stack:
        for request in (b"GET /large HTTP/1.1\r\nhost: a.test\r\n\r\n", b"GET / HTTP/1.1\r\nhos"):
            for _ in range(UNREAD_RESPONSE_COUNT):
                stack.enter_context(await _send_without_reading(fresh_harness, request))
        async with asyncio.timeout(60):
            while (await _active_request_count(fresh_harness)) < UNREAD_RESPONSE_COUNT:
                await asyncio.sleep(0.05)
        for _ in range(20):
            assert (await fresh_harness.get("a.test")).json()["name"] == "web"
        each_kb = (_memory_kb(fresh_harness) - before_kb) / UNREAD_RESPONSE_COUNT
    assert each_kb < 500  # 1,250 with Envoy's default buffer size
    download.close()
    await web.kill_node()


async def test_unresponsive_service_does_not_block_other_services(harness: EnvoyHarness) -> None:
    async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    stalled, web = (
        await asyncio.start_server(never_respond, next_loopback_address()),
        await EchoBackend("web").start(),
    )
    await harness.publish(_table(web, stalled))
    with ExitStack() as stack:
        for _ in range(CONNECTION_COUNT):
            stack.enter_context(
                await _send_without_reading(harness, b"GET /large HTTP/1.1\r\nhost: a.test\r\n\r\n")
            )
        async with asyncio.timeout(60):
            while (await _active_request_count(harness)) < CONNECTION_COUNT:
                await asyncio.sleep(0.05)
        for _ in range(20):
            assert (await harness.get("a.test")).json()["name"] == "web"
        assert (
            await _active_request_count(harness) == CONNECTION_COUNT
        )  # they wait as long as the service takes
    stalled.close()
    await web.kill_node()


def _table(web: EchoBackend, other: asyncio.Server) -> EdgeRoutingTable:
    address, port = other.sockets[0].getsockname()
    clusters = (
        UpstreamCluster("other", (UpstreamEndpoint(address, port),)),
        UpstreamCluster("web", (UpstreamEndpoint(web.address, web.port),)),
    )
    return EdgeRoutingTable(
        clusters, (), (HostRoutes("a.test", (PathRoute("/large", "other"), PathRoute("/", "web"))),)
    )


async def _send_without_reading(harness: EnvoyHarness, request: bytes) -> socket.socket:
    """Open a connection and send `request`, without reading the response."""
    sock = socket.socket()
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    loop = asyncio.get_running_loop()
    await loop.sock_connect(sock, (harness.ingress.address, harness.ingress.http_port))
    await loop.sock_sendall(sock, request)
    return sock


async def _active_request_count(harness: EnvoyHarness) -> int:
    """Return the number of active requests to the service `other`."""
    stats = await harness.envoy.admin_request(
        "/stats?filter=^cluster.other/http.upstream_rq_active$"
    )
    return int(stats.split(": ")[1])


def _memory_kb(harness: EnvoyHarness) -> int:
    rows = Path(f"/proc/{harness.envoy.pid}/status").read_text().splitlines()
    return int(next(row for row in rows if row.startswith("VmRSS")).split()[1])
