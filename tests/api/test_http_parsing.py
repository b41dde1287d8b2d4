"""Tests for strict HTTP parsing: an ambiguous request can never smuggle in a second one."""

from __future__ import annotations

import asyncio
import json
import re
import ssl
from collections.abc import AsyncIterator

import pytest
from starlette.requests import Request
from starlette.types import Message

from reconciler.api.server import request_bodies, uvicorn_server
from reconciler.api.tls import create_client_tls_context
from reconciler.errors import Malformed
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster, running_cluster
from tests.api.conftest import frozen_loop_time

REQUEST_LINE = b"PUT /v1/secrets/a HTTP/1.1\r\n"
HOST_AND_AUTH_HEADERS = b"Host: x\r\nAuthorization: Bearer " + TOKENS["admin"].encode() + b"\r\n"
BODY = b'{"value":"v"}'
CHUNKED = b"Transfer-Encoding: chunked\r\n"
SMUGGLED_REQUEST = (
    REQUEST_LINE.replace(b"/a", b"/hidden")
    + HOST_AND_AUTH_HEADERS
    + b"Content-Length: 13\r\n\r\n"
    + BODY
)
HEALTH_REQUEST = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"
EVENTS_REQUEST = b"GET /v1/events?follow=true HTTP/1.1\r\n" + HOST_AND_AUTH_HEADERS + b"\r\n"
UPGRADE_HEADERS = b"Connection: upgrade, http2-settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAA\r\n"


def make_chunked_request(*lines: bytes) -> bytes:
    return REQUEST_LINE + HOST_AND_AUTH_HEADERS + CHUNKED + b"\r\n" + b"".join(lines)


def make_request(*lines: bytes, length: bytes = b"Content-Length: 13\r\n") -> bytes:
    return REQUEST_LINE + HOST_AND_AUTH_HEADERS + b"".join(lines) + length + b"\r\n" + BODY


MALFORMED_REQUESTS = {
    "length, then chunks": make_request(CHUNKED),
    "chunks, then length": make_request(CHUNKED, length=b"Content-Length: 5\r\n"),
    "chunks and length, ended": REQUEST_LINE
    + HOST_AND_AUTH_HEADERS
    + CHUNKED
    + b"Content-Length: 5\r\n\r\n0\r\n\r\n",
    "one length twice": make_request(b"Content-Length: 13\r\n"),
    "two lengths": make_request(b"Content-Length: 5\r\n"),
    "list of lengths": make_request(length=b"Content-Length: 13, 13\r\n"),
    "signed length": make_request(length=b"Content-Length: +13\r\n"),
    "negative length": make_request(length=b"Content-Length: -1\r\n"),
    "length in hexadecimal": make_request(length=b"Content-Length: 0xd\r\n"),
    "length with a gap": make_request(length=b"Content-Length: 1 3\r\n"),
    "no length": make_request(length=b"Content-Length:\r\n"),
    "length over 64 bits": make_request(length=b"Content-Length: 99999999999999999999999\r\n"),
    "line feeds alone": make_request().replace(b"\r\n", b"\n"),
    "one line feed alone": make_request(b"A: b\n"),
    "line feed ends the head": make_request().replace(b"\r\n\r\n", b"\r\n\n"),
    "carriage return alone": make_request(b"A: b\rC: d\r\n"),
    "space before the colon": make_request(length=b"Content-Length : 13\r\n"),
    "space before a name": make_request(b" A: b\r\n"),
    "folded line": make_request(b"A: b\r\n c\r\n"),
    "folded line with a tab": make_request(b"A: b\r\n\tc\r\n"),
    "name without colon": make_request(b"A\r\n"),
    "no name": make_request(b": b\r\n"),
    "zero byte": make_request(b"A: \x00\r\n"),
    "zero byte in a name": make_request(b"A\x00: b\r\n"),
    "two hosts": make_request(b"Host: y\r\n"),
    "no host": make_request().replace(b"Host: x\r\n", b""),
    "unknown coding": make_request(b"Transfer-Encoding: x\r\n", length=b""),
    "unknown coding before chunks": make_request(
        b"Transfer-Encoding: gzip, chunked\r\n", length=b""
    ),
    "chunks, then a coding": make_request(b"Transfer-Encoding: chunked, gzip\r\n", length=b""),
    "chunks in two lines": make_request(CHUNKED, CHUNKED, length=b""),
    "nearly chunks": make_request(b"Transfer-Encoding: \x0bchunked\r\n", length=b""),
    "chunks of HTTP/1.0": make_chunked_request(b"0\r\n\r\n").replace(b"1.1", b"1.0"),
    "negative chunk": make_chunked_request(b"-1\r\n\r\n"),
    "prefixed chunk size": make_chunked_request(b"0xd\r\n", BODY, b"\r\n0\r\n\r\n"),
    "chunk size over 64 bits": make_chunked_request(
        b"1000000000000000d\r\n", BODY, b"\r\n0\r\n\r\n"
    ),
    "chunk size with a space": make_chunked_request(b"d \r\n", BODY, b"\r\n0\r\n\r\n"),
    "no chunk size": make_chunked_request(b"\r\n\r\n"),
    "chunk size and a line feed": make_chunked_request(b"d\n", BODY, b"\r\n0\r\n\r\n"),
    "chunk longer than its size": make_chunked_request(b"c\r\n", BODY, b"\r\n0\r\n\r\n"),
    "chunk extension and a line feed": make_chunked_request(b"d;a\n", BODY, b"\r\n0\r\n\r\n"),
    "length in a trailer": make_chunked_request(
        b"d\r\n", BODY, b"\r\n0\r\nContent-Length: 9\r\n\r\n"
    ),
    "HTTP/0.9": b"GET /healthz\r\n\r\n",
    "HTTP/0.9 by name": b"GET /healthz HTTP/0.9\r\nHost: x\r\n\r\n",
    "HTTP/1.2": make_request().replace(b"1.1", b"1.2"),
    "HTTP/2.0": make_request().replace(b"1.1", b"2.0"),
    "beginning of HTTP/2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0",
    "tunnel": b"CONNECT x:80 HTTP/1.1\r\n" + HOST_AND_AUTH_HEADERS + b"\r\n",
    "tunnel to a path": make_request().replace(b"PUT", b"CONNECT"),
    "beginning of TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
    "another protocol after a body": make_request(UPGRADE_HEADERS),
    "another protocol after chunks": make_request(UPGRADE_HEADERS, CHUNKED, length=b""),
    "method in small letters": make_request().replace(b"PUT", b"put"),
    "tab for a space": make_request().replace(b"PUT ", b"PUT\t"),
    "space in the path": make_request().replace(b"/a ", b"/a b "),
    "bytes in the path": make_request().replace(b"/a ", b"/\xe9 "),
    "too many lines": make_request(*[b"A: b\r\n"] * 300),
    "line too long": make_request(b"A: " + b"b" * 70_000 + b"\r\n"),
    "path too long": make_request().replace(b"/a ", b"/" + b"a" * 70_000 + b" "),
    "endless line": REQUEST_LINE + b"A: " + b"b" * 400_000,
    "endless path": b"GET /" + b"a" * 400_000,
    "endless chunk extension": make_chunked_request(b"d;" + b"a" * 400_000),
    "endless trailers": make_chunked_request(b"d\r\n", BODY, b"\r\n0\r\n", b"A: b\r\n" * 70_000),
    "nothing but line ends": b"\r\n" * 200_000,
}


async def send_and_read_all(
    port: int, *segments: bytes, tls: ssl.SSLContext | None = None
) -> bytes:
    """Send raw bytes and return everything that the server sends until it closes the connection."""
    received = b""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
        try:
            for segment in segments:
                writer.write(segment)
                await writer.drain()
            while segment := await reader.read(65_536):
                received += segment
        except ConnectionError:
            pass  # the server closed with unread input, so its response may be lost
        finally:
            writer.close()
    return received


def parse_statuses(received: bytes) -> list[int]:
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3}) ", received)]


@pytest.fixture
async def tls_cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(tls=True) as running:
        yield running


@pytest.mark.parametrize("slowly", [False, True])
async def test_ambiguous_or_malformed_request_is_rejected(
    cluster: ApiTestCluster, slowly: bool
) -> None:
    """The server responds with a 400 problem or closes the connection, and ignores any following
    request.
    """
    node = cluster.nodes[0]
    for name, request in MALFORMED_REQUESTS.items():
        segments = [request + SMUGGLED_REQUEST]
        if slowly and len(request) < 2_000:
            segments = [
                segments[0][offset : offset + 7] for offset in range(0, len(segments[0]), 7)
            ]
        received = await send_and_read_all(node.port, *segments)
        assert parse_statuses(received) in ([], [400]), name
        if received and len(request) < 2_000:
            response, _, body = received.partition(b"\r\n\r\n")
            assert b"content-type: application/problem+json" in response, name
            assert b"connection: close" in response, name
            assert json.loads(body)["status"] == 400, name
        assert not node.state.secrets, name
    assert parse_statuses(
        await send_and_read_all(node.port, make_request(b"Connection: close\r\n"))
    ) == [200]
    assert set(node.state.secrets) == {"a"}


async def test_malformed_request_is_400_over_tls(tls_cluster: ApiTestCluster) -> None:
    node, tls = tls_cluster.nodes[0], create_client_tls_context(tls_cluster.ca.cert_pem)
    for name in ("length, then chunks", "line feeds alone", "HTTP/2.0", "negative chunk"):
        received = await send_and_read_all(
            node.port, MALFORMED_REQUESTS[name] + SMUGGLED_REQUEST, tls=tls
        )
        assert parse_statuses(received) == [400], name
    assert not node.state.secrets


async def test_plain_http_on_the_tls_port_is_closed_without_a_response(
    tls_cluster: ApiTestCluster,
) -> None:
    assert await send_and_read_all(tls_cluster.nodes[0].port, SMUGGLED_REQUEST) == b""
    assert not tls_cluster.nodes[0].state.secrets


async def test_valid_pipelined_requests_are_served_before_a_malformed_one(
    cluster: ApiTestCluster,
) -> None:
    for name in ("two lengths", "negative chunk", "HTTP/0.9 by name", "beginning of TLS"):
        received = await send_and_read_all(
            cluster.nodes[0].port,
            SMUGGLED_REQUEST + HEALTH_REQUEST + MALFORMED_REQUESTS[name] + HEALTH_REQUEST,
        )
        assert parse_statuses(received) == [200, 200, 400], name
    assert set(cluster.nodes[0].state.secrets) == {"hidden"}


async def test_number_of_pipelined_requests_is_limited(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uvicorn_server, "MAX_PIPELINED_REQUESTS", 5)
    received = await send_and_read_all(cluster.nodes[0].port, HEALTH_REQUEST * 20)
    assert parse_statuses(received) == [200] * 6 + [400]


async def test_protocol_upgrade_is_ignored_and_closes_the_connection(
    cluster: ApiTestCluster,
) -> None:
    for other in (b"h2c", b"websocket"):
        request = HEALTH_REQUEST[:-2] + UPGRADE_HEADERS.replace(b"h2c", other) + b"\r\n"
        received = await send_and_read_all(cluster.nodes[0].port, request + SMUGGLED_REQUEST)
        assert parse_statuses(received) == [200]
        assert b"connection: close" in received
    assert not cluster.nodes[0].state.secrets


async def test_request_after_connection_close_is_ignored(cluster: ApiTestCluster) -> None:
    for last in (make_request(b"Connection: close\r\n"), make_request().replace(b"1.1", b"1.0")):
        assert parse_statuses(
            await send_and_read_all(cluster.nodes[0].port, last + SMUGGLED_REQUEST)
        ) == [200]
    assert set(cluster.nodes[0].state.secrets) == {"a"}


async def test_trailers_are_not_treated_as_headers(cluster: ApiTestCluster) -> None:
    token_in_trailer = make_chunked_request(
        b"d\r\n", BODY, b"\r\n0\r\n", HOST_AND_AUTH_HEADERS, b"\r\n"
    ).replace(HOST_AND_AUTH_HEADERS, b"Host: x\r\n", 1)
    after = REQUEST_LINE + b"Host: x\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    assert parse_statuses(
        await send_and_read_all(cluster.nodes[0].port, token_in_trailer + after)
    ) == [401, 401]
    assert not cluster.nodes[0].state.secrets


async def test_truncated_body_changes_nothing(cluster: ApiTestCluster) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
    writer.write(make_request()[:-1])
    writer.write_eof()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert parse_statuses(await reader.read()) == []
    writer.close()
    assert not cluster.nodes[0].state.secrets


async def test_disconnect_stops_the_stream_and_drops_pipelined_requests(
    cluster: ApiTestCluster,
) -> None:
    (server,) = cluster.nodes[0].server._running.values()
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        writer.write(EVENTS_REQUEST)
        assert parse_statuses(await reader.readuntil(b"\r\n\r\n")) == [200]
        writer.write(SMUGGLED_REQUEST)
        (connection,) = server.server_state.connections
        assert isinstance(connection, uvicorn_server.StrictHttpProtocol)
        while not connection.pipeline:
            await asyncio.sleep(0)
        connection.transport.abort()
        while server.server_state.tasks:
            await asyncio.sleep(0.01)
    writer.close()
    assert not cluster.nodes[0].state.secrets


async def test_get_endpoints_support_head(cluster: ApiTestCluster) -> None:
    """Monitors use HEAD for `/healthz`.

    A HEAD request for a stream must return without blocking.
    """
    async with asyncio.timeout(60), cluster.client() as api:
        for path in ("/healthz", "/readyz", "/v1/status", "/v1/events?follow=true"):
            response = await api.head(path)
            assert (path, response.status_code, response.content) == (path, 200, b"")
        assert (await api.head("/v1/deploy")).status_code == 405
        assert int((await api.head("/healthz")).headers["content-length"]) > 0


async def test_request_body_only_times_out_if_it_stalls() -> None:
    loop = asyncio.get_running_loop()

    async def read_slow_body(chunk_count: int, delay_s: float) -> bytes:
        remaining = chunk_count

        async def receive() -> Message:
            nonlocal remaining
            remaining -= 1
            advance(delay_s)
            arrived = asyncio.Event()
            loop.call_later(0, arrived.set)  # runs after any timeout that has expired meanwhile
            await arrived.wait()
            return {"type": "http.request", "body": bytes(100_000), "more_body": remaining > 0}

        return await request_bodies.read_body(Request({"type": "http", "headers": []}, receive))

    with frozen_loop_time() as advance:
        assert len(await read_slow_body(12, request_bodies.BODY_TIMEOUT_S / 10)) == 1_200_000
        with pytest.raises(Malformed, match="timed out reading the request body after 0 bytes"):
            await read_slow_body(1, request_bodies.BODY_TIMEOUT_S + 1)
