"""Tests for keep-alive and pipelining: each request on a connection gets one response, in order."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from reconciler.api.server.app import CALLS, PathRouter
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster

AUTH_HEADER = b"Authorization: Bearer " + TOKENS["admin"].encode() + b"\r\n"
HEALTH_REQUEST = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"


def make_put_request(
    name: str, extra_headers: bytes = b"", body: bytes = b'{"value":"v"}'
) -> bytes:
    head = f"PUT /v1/secrets/{name} HTTP/1.1\r\nHost: x\r\n".encode() + AUTH_HEADER + extra_headers
    return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


def make_chunked_put_request(name: str) -> bytes:
    head = f"PUT /v1/secrets/{name} HTTP/1.1\r\nHost: x\r\n".encode() + AUTH_HEADER
    return head + b'Transfer-Encoding: chunked\r\n\r\nd\r\n{"value":"v"}\r\n0\r\n\r\n'


@dataclass
class RawHttpConnection:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def read_response(self) -> tuple[int, bytes]:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            head = await self.reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"content-length: (\d+)", head)
            assert length is not None
            body = await self.reader.readexactly(int(length[1]))
        return int(head[9:12]), body


@pytest.fixture
async def connection(cluster: ApiTestCluster) -> AsyncIterator[RawHttpConnection]:
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
    yield RawHttpConnection(reader, writer)
    writer.close()


async def test_different_kinds_of_requests_share_one_connection(
    connection: RawHttpConnection,
) -> None:
    for number in range(3):
        for request in (
            make_put_request("a"),
            make_chunked_put_request("b"),
            HEALTH_REQUEST,
            make_put_request("c")[:40],
            make_put_request("d", b"A:\tb\r\n"),
        ):
            connection.writer.write(request)
            if request == make_put_request("c")[:40]:
                await connection.writer.drain()
                connection.writer.write(make_put_request("c")[40:])
            status, body = await connection.read_response()
            assert status == 200
            if request is not HEALTH_REQUEST:
                assert b'"version":%d' % (number + 1) in body


async def test_pipelined_requests_get_responses_in_order(
    cluster: ApiTestCluster, connection: RawHttpConnection
) -> None:
    names = [f"s{number}" for number in range(20)]
    for name in names:  # separate writes, without waiting for responses
        connection.writer.write(
            make_put_request(name) if int(name[1:]) % 3 else make_chunked_put_request(name)
        )
        await connection.writer.drain()
        await asyncio.sleep(0)
    for name in names:
        assert b'"name":"%b"' % name.encode() in (await connection.read_response())[1]
    connection.writer.write(
        b"".join(make_put_request(name) for name in names)
    )  # then all in one write
    for name in names:
        assert b'"name":"%b"' % name.encode() in (await connection.read_response())[1]
    assert set(names) <= set(cluster.nodes[0].state.secrets)


async def test_connection_close_header_closes_the_connection(connection: RawHttpConnection) -> None:
    connection.writer.write(make_put_request("a"))
    assert (await connection.read_response())[0] == 200
    connection.writer.write(make_put_request("a", b"Connection: close\r\n"))
    assert (await connection.read_response())[0] == 200
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert await connection.reader.read() == b""


@pytest.mark.parametrize(
    "extra_headers",
    [
        b"Transfer-Encoding: chunked\r\n",
        b"Content-Length: 3\r\n",
        b"Transfer-Encoding: x\r\n",
        b"Host: y\r\n",
        b"A : b\r\n",
        b"A: \x00\r\n",
    ],
)
async def test_ambiguous_request_cannot_smuggle_a_second_one(
    cluster: ApiTestCluster, connection: RawHttpConnection, extra_headers: bytes
) -> None:
    connection.writer.write(
        make_put_request("a", extra_headers, body=b"0\r\n\r\n" + make_put_request("hidden"))
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        received = await connection.reader.read()
    assert received.count(b"HTTP/1.1 ") == 1
    assert not cluster.nodes[0].state.secrets


async def test_complete_request_is_executed_once_if_the_client_disconnects(
    cluster: ApiTestCluster, connection: RawHttpConnection
) -> None:
    connection.writer.write(make_put_request("left"))
    await connection.writer.drain()
    connection.writer.close()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while "left" not in cluster.nodes[0].state.secrets:
            await asyncio.sleep(0.01)
    assert len(cluster.nodes[0].state.secrets["left"].versions) == 1


async def test_server_stop_closes_idle_connections(
    cluster: ApiTestCluster, connection: RawHttpConnection
) -> None:
    connection.writer.write(HEALTH_REQUEST)
    assert (await connection.read_response())[0] == 200
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await cluster.nodes[0].server.stop()
        assert await connection.reader.read() == b""


def test_router_matches_every_path_and_none_shadows_another() -> None:
    paths = PathRouter(CALLS)
    for path in paths.routes:
        filled = re.sub(r"{\w+}", "x y", path.template)
        match = paths.match_path(filled)
        assert match is not None
        assert match[0] is path
        assert list(match[1]) == re.findall(r"{(\w+)}", path.template)
        assert set(match[1].values()) <= {"x y"}
        assert paths.match_path(filled + "/") is None
    for unknown_path in (
        "",
        "/",
        "/v1",
        "/v1/secrets/",
        "/v1/secrets//",
        "v1/secrets/a",
        "/v1/x/y",
    ):
        assert paths.match_path(unknown_path) is None
