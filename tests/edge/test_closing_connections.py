"""A connection that a real Envoy closes loses no bytes, and its client learns of that promptly."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from reconciler.edge.envoy import process, prompt_close
from reconciler.edge.envoy.path_matching import HEALTH_PATH
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.executor.agent.logs import LogStore
from reconciler.language.spec import Route
from tests.edge.access_log_entries import HOST, harness, logs, wait_for_log_entries
from tests.edge.backends import next_loopback_address
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness

__all__ = ["harness", "logs"]
pytestmark = [pytest.mark.containers, pytest.mark.slow]

UPGRADE = "connection: upgrade\r\nupgrade: websocket\r\n"


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        if path == "/socket":
            writer.write(f"HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\nbye".encode())
        elif path == "/long-socket":
            head = f"HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n"
            writer.write(head.encode() + bytes(500_000))
        elif path == "/broken":
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok")
        elif path == "/stalled":
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok")
            await reader.read()
        elif path == "/silent":
            await reader.read()
        else:
            size = int(path[1:])
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % size + bytes(size))
        await writer.drain()


@pytest_asyncio.fixture(autouse=True)
async def site(harness: EnvoyHarness) -> AsyncIterator[None]:
    """Route to `respond`."""
    server = await asyncio.start_server(respond, next_loopback_address())
    impatient = Route(host=HOST, timeout_ms=500)
    routes = (
        *(PathRoute(path, "web", rules=impatient) for path in ("/stalled", "/silent")),
        PathRoute("/", "web", websocket=True, rules=Route(host=HOST, max_body_bytes=1000)),
    )
    cluster = UpstreamCluster("web", (UpstreamEndpoint(*server.sockets[0].getsockname()),))
    await harness.publish(EdgeRoutingTable((cluster,), (), (HostRoutes(HOST, routes),)))
    yield
    server.close()


async def send(
    harness: EnvoyHarness,
    request_line: str,
    headers: str = "",
    source: tuple[str, int] | None = None,
) -> socket.socket:
    ingress = harness.ingress.address, harness.ingress.http_port
    client = socket.create_connection(ingress, source_address=source)
    client.sendall(f"{request_line}\r\nhost: {HOST}\r\n{headers}\r\n".encode())
    client.setblocking(False)
    return client


async def read_to_end(client: socket.socket) -> bytes:
    """Return all bytes up to the close. Raises ConnectionResetError after a reset."""
    chunks = []
    with client:
        while chunk := await asyncio.get_running_loop().sock_recv(client, 1 << 20):
            chunks.append(chunk)
    return b"".join(chunks)


async def count_timeouts(harness: EnvoyHarness) -> int:
    """Count the connections that stayed open until Envoy's own timeout."""
    stats = await harness.envoy.admin_request("/stats?filter=delayed_close_timeout")
    return sum(int(line.split()[-1]) for line in stats.splitlines())


async def test_paused_clients_get_the_end_of_their_downloads(
    harness: EnvoyHarness, logs: LogStore
) -> None:
    # Only a response whose end just misses the kernel's buffers is at risk, so try many sizes.
    sizes = range(1_500_000, 4_600_000, 50_000)
    versions = [f"HTTP/1.{number % 2}" for number, _ in enumerate(sizes)]
    clients = [
        await send(harness, f"GET /{size} {version}", "connection: close\r\n")
        for size, version in zip(sizes, versions, strict=True)
    ]
    await wait_for_log_entries(logs, 1)
    for _ in range(2):  # each takes longer than Envoy's default timeout
        await read_to_end(await send(harness, "GET /broken HTTP/1.1"))
    bodies = [len((await read_to_end(client)).partition(b"\r\n\r\n")[2]) for client in clients]
    assert bodies == list(sizes)


@pytest.mark.parametrize(
    "head",
    [
        f"GET {HEALTH_PATH} HTTP/1.0",
        f"GET {HEALTH_PATH}?from=lb HTTP/1.0\r\nhost: 192.0.2.1",
        f"GET {HEALTH_PATH} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close",
        "OPTIONS / HTTP/1.0",
    ],
)
async def test_health_check_that_waits_for_the_close_gets_it_without_a_reset(
    harness: EnvoyHarness, head: str
) -> None:
    ingress = harness.ingress
    reader, writer = await asyncio.open_connection(ingress.address, ingress.http_port)
    with contextlib.closing(writer):
        writer.write(f"{head}\r\n\r\n".encode())
        assert (await reader.read()).endswith(b"serving\n")
    assert await count_timeouts(harness) == 0


async def test_clients_that_wait_for_the_close_need_not_outlast_the_timeout(
    harness: EnvoyHarness,
) -> None:
    requests = {
        ("GET /2 HTTP/1.0", ""): b"200",
        ("GET /socket HTTP/1.1", UPGRADE): b"101",
        ("GET /broken HTTP/1.1", ""): b"200",
        ("GET /stalled HTTP/1.1", ""): b"200",
        ("POST /2 HTTP/1.1", "content-length: 5000000\r\n"): b"413",
        ("GE T", ""): b"400",
        ("GET http://other.example.com/ HTTP/1.0", ""): b"404",
        ("GET http://other.example.com/ HTTP/1.1", "connection: close\r\n"): b"404",
    }
    kept = await send(harness, "GET /silent HTTP/1.1")
    loop = asyncio.get_running_loop()
    assert (await loop.sock_recv(kept, 10_000)).startswith(b"HTTP/1.1 504")
    clients = [await send(harness, *request) for request in requests]
    assert [(await read_to_end(client))[9:12] for client in clients] == list(requests.values())
    assert await count_timeouts(harness) == 0

    kept.send(f"GET /2 HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n".encode())
    assert b"HTTP/1.1 200" in await read_to_end(kept)


async def outlast_a_close(harness: EnvoyHarness) -> None:
    for _ in range(2):
        await read_to_end(await send(harness, "GET /broken HTTP/1.1"))


async def test_websocket_over_tls_ends_with_a_close_notification(harness: EnvoyHarness) -> None:
    def read_socket() -> bytes:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
        plain = socket.create_connection((harness.ingress.address, harness.ingress.https_port))
        with context.wrap_socket(plain, suppress_ragged_eofs=False) as client:
            client.sendall(f"GET /socket HTTP/1.1\r\nhost: {HOST}\r\n{UPGRADE}\r\n".encode())
            return b"".join(iter(client.recv, b""))

    assert (await asyncio.to_thread(read_socket)).endswith(b"bye")
    assert await count_timeouts(harness) == 0


async def test_slow_websocket_client_that_still_sends_gets_all_messages(
    harness: EnvoyHarness,
) -> None:
    with await send(harness, "GET /long-socket HTTP/1.1", UPGRADE) as client:
        await outlast_a_close(harness)
        client.send(b"ping")
        received = 0
        while received < 500_000:
            chunk = await asyncio.get_running_loop().sock_recv(client, 1 << 20)
            assert chunk
            received += chunk.count(0)


async def test_client_that_is_still_uploading_can_read_its_413(harness: EnvoyHarness) -> None:
    loop = asyncio.get_running_loop()
    with await send(harness, "POST /2 HTTP/1.1", "content-length: 50000000\r\n") as client:
        upload = asyncio.create_task(loop.sock_sendall(client, bytes(50_000_000)))
        assert (await loop.sock_recv(client, 1000)).startswith(b"HTTP/1.1 413")
        assert not upload.done()
        with pytest.raises(ConnectionError):
            await upload
    assert await count_timeouts(harness) == 0


async def test_new_connection_from_the_port_of_an_ended_one_stays_open(
    harness: EnvoyHarness,
) -> None:
    # On 127.0.0.1, connections to other destinations may share the port, and prevent its reuse.
    source = next_loopback_address(), 0
    with await send(harness, "GET http://other.example.com/ HTTP/1.0", source=source) as first:
        await asyncio.get_running_loop().sock_recv(first, 1)  # unread data frees the port at once
        source, ingress = first.getsockname(), first.getpeername()
    second = socket.create_connection(ingress, source_address=source)
    second.setblocking(False)
    second.send(b"GET /2 HTTP/1.0\r\n")
    await outlast_a_close(harness)
    second.send(f"host: {HOST}\r\n\r\n".encode())
    assert b" 200 " in await read_to_end(second)


@pytest.mark.parametrize("is_missing", [True, False])
async def test_envoy_serves_without_the_module_if_it_is_missing_or_envoy_predates_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_missing: bool
) -> None:
    if is_missing:
        monkeypatch.setattr(prompt_close, "PROMPT_CLOSE_MODULE", tmp_path / "missing.so")
    else:
        monkeypatch.setattr(process, "PROMPT_CLOSE_NAME", "other")
    async with start_envoy_harness(tmp_path / "other", new_ingress()) as other:
        assert (await other.get(HOST, HEALTH_PATH)).status_code == 200
        assert ("missing.so" in other.ads.envoy_module_load_error) == is_missing
        assert "prompt_close" not in Path(f"/proc/{other.envoy.pid}/maps").read_text()
