"""Tests that slightly malformed responses are corrected, and that nothing else is changed."""

from __future__ import annotations

import asyncio
import hashlib
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import pytest_asyncio
from xds.type.v3 import typed_struct_pb2  # type: ignore[import-untyped]  # made by protoc

from reconciler.edge.envoy import upstreams
from reconciler.edge.envoy.process import HTTP1_FIXUP_MODULE
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from tests.edge.backends import next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.edge.nodes import EdgeNode, start_web_service
from tests.edge.raw import RawResponse, read_response
from tests.edge.states import FakeLedger
from tests.support.wait import wait_until

NO_CONTENT_HEAD, OK_HEAD = (
    b"HTTP/1.1 204 No Content\r\nX-Kept: yes\r\n",
    b"HTTP/1.1 200 OK\r\nX-Kept: yes\r\n",
)
CHUNKED, CONTENT_LENGTH_5 = b"Transfer-Encoding: chunked\r\n", b"Content-Length: 5\r\n"
WEBSOCKET_HEADERS = b"upgrade: websocket\r\nconnection: upgrade\r\n"
ACCEPTED_RESPONSES = {
    "/plain": OK_HEAD + CONTENT_LENGTH_5 + b"\r\nhello",
    "/chunks": NO_CONTENT_HEAD + CHUNKED + b"\r\n0\r\n\r\n",
    "/no-chunks": NO_CONTENT_HEAD + CHUNKED + b"\r\n",
    "/length-of-nothing": NO_CONTENT_HEAD + CONTENT_LENGTH_5 + b"\r\n",
    "/body-of-nothing": NO_CONTENT_HEAD + CONTENT_LENGTH_5 + b"\r\nhello",
    "/chunks-of-nothing": NO_CONTENT_HEAD + CHUNKED + b"\r\n5\r\nHELLO\r\n0\r\n\r\n",
    "/same-length": OK_HEAD + CONTENT_LENGTH_5 + b"content-length:5\r\n\r\nhello",
    "/identity": OK_HEAD + b"transfer-encoding: Identity\r\n" + CONTENT_LENGTH_5 + b"\r\nhello",
    "/chunked-twice": OK_HEAD + CHUNKED + CHUNKED + b"\r\n5\r\nhello\r\n0\r\n\r\n",
    "/length-and-chunks": OK_HEAD + CONTENT_LENGTH_5 + CHUNKED + b"\r\n5\r\nhello\r\n0\r\n\r\n",
    "/early": b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
    + OK_HEAD
    + CONTENT_LENGTH_5
    + b"\r\nhello",
}
REJECTED_RESPONSES = {
    "/two-lengths": OK_HEAD + CONTENT_LENGTH_5 + b"Content-Length: 6\r\n\r\nhello!",
    "/unknown-coding": OK_HEAD + b"Transfer-Encoding: rot13\r\n\r\nuryyb",
    "/no-http": b"000 hello",
}

SendRequest = Callable[[str, str], Awaitable[RawResponse]]


class CannedResponseServer:
    """Sends the canned response for each path, byte by byte if the path has a query."""

    def __init__(self) -> None:
        self.requests: list[str] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                method, path, _ = (await reader.readuntil(b"\r\n\r\n")).decode().split(" ", 2)
                self.requests.append(f"{method} {path}")
                path, _, bit_by_bit = path.partition("?")
                response = (ACCEPTED_RESPONSES | REJECTED_RESPONSES)[path]
                if method == "HEAD":
                    response = response[: response.index(b"\r\n\r\n") + 4]
                step = 1 if bit_by_bit else len(response)
                for offset in range(0, len(response), step):
                    writer.write(response[offset : offset + step])
                    await writer.drain()
                    await asyncio.sleep(0)
        except OSError, asyncio.IncompleteReadError:
            writer.close()


@pytest_asyncio.fixture
async def canned_server(harness: EnvoyHarness) -> AsyncIterator[CannedResponseServer]:
    handler = CannedResponseServer()
    server = await asyncio.start_server(handler.serve, next_loopback_address())
    assert (await harness.publish(_table(server))).acked
    yield handler
    server.close()


@pytest_asyncio.fixture
async def send_request(harness: EnvoyHarness) -> AsyncIterator[SendRequest]:
    """Provide a function that sends requests over one persistent connection."""
    reader, writer = await _connect(harness)

    async def send(method: str, path: str) -> RawResponse:
        writer.write(
            f"{method} {path} HTTP/1.1\r\nhost: a.test\r\ncontent-length: 0\r\n\r\n".encode()
        )
        return await read_response(reader)

    yield send
    writer.close()


@pytest.mark.parametrize("how", ["", "?bit-by-bit"])
async def test_tolerable_malformed_responses_are_delivered_without_retry(
    canned_server: CannedResponseServer, send_request: SendRequest, how: str
) -> None:
    requests = [
        f"{method} {path}{how}"
        for path in ACCEPTED_RESPONSES
        for method in ("GET", "DELETE", "POST")
    ]
    for line in requests:
        response = await send_request(*line.split(" "))
        no_content = ACCEPTED_RESPONSES[line.split(" ")[1].partition("?")[0]].startswith(
            NO_CONTENT_HEAD
        )
        assert (line, response.status) == (line, 204 if no_content else 200)
        assert (line, response.body) == (line, b"" if no_content else b"hello")
        assert response.headers["x-kept"] == "yes"
    assert canned_server.requests == requests


async def test_response_with_ambiguous_length_returns_502(
    canned_server: CannedResponseServer, send_request: SendRequest
) -> None:
    for path in REJECTED_RESPONSES:
        assert (path, (await send_request("POST", path)).status) == (path, 502)
    assert (await send_request("GET", "/plain")).body == b"hello"


async def test_payload_resembling_malformed_response_is_not_modified(harness: EnvoyHarness) -> None:
    """Covers response bodies and the bytes that follow an upgrade."""
    text, head_received = ACCEPTED_RESPONSES["/chunks"] * 2, asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if b"upgrade" in await reader.readuntil(b"\r\n\r\n"):
            writer.write(b"HTTP/1.1 101 Switching\r\n%s\r\n" % WEBSOCKET_HEADERS)
            writer.write(await reader.readexactly(len(text)))
        else:
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % len(text))
            await head_received.wait()  # send the text in a separate packet
            writer.write(text)
        writer.close()

    server = await asyncio.start_server(serve, next_loopback_address())
    assert (await harness.publish(_table(server))).acked
    for extra_headers in b"", WEBSOCKET_HEADERS:
        reader, writer = await _connect(harness)
        writer.write(b"GET / HTTP/1.1\r\nhost: a.test\r\n%s\r\n" % extra_headers)
        await reader.readuntil(b"\r\n\r\n")
        head_received.set()
        if extra_headers:
            writer.write(text)
        assert await reader.readexactly(len(text)) == text
        writer.close()
    server.close()


@pytest.mark.parametrize("framing", ["length", "chunks", "close"])
async def test_body_is_not_edited_while_an_upload_continues(
    harness: EnvoyHarness, framing: str
) -> None:
    text = ACCEPTED_RESPONSES["/chunks"]
    field, sent = {
        "length": (b"content-length: %d\r\n" % len(text), text),
        "chunks": (CHUNKED + b"\r\n%x" % len(text), text + b"\r\n0\r\n\r\n"),
        "close": (b"", text),
    }[framing]

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(OK_HEAD + field + b"\r\n")
        await reader.readexactly(5)
        writer.write(sent)
        writer.close()

    server = await asyncio.start_server(serve, next_loopback_address())
    assert (await harness.publish(_table(server))).acked
    reader, writer = await _connect(harness)
    writer.write(
        b"POST / HTTP/1.1\r\nhost: a.test\r\nconnection: close\r\n" + CONTENT_LENGTH_5 + b"\r\n"
    )
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"hello")
    assert text in await reader.read()
    writer.close()
    server.close()


async def test_response_after_a_head_request_is_still_corrected(
    canned_server: CannedResponseServer, harness: EnvoyHarness
) -> None:
    reader, writer = await _connect(harness)
    for path in ("/plain", "/chunked-twice"):
        writer.write(f"HEAD {path} HTTP/1.1\r\nhost: a.test\r\n\r\n".encode())
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"POST /chunks HTTP/1.1\r\nhost: a.test\r\ncontent-length: 0\r\n\r\n")
        assert (await read_response(reader)).status == 204
    writer.close()


@pytest.mark.parametrize("content", [None, b"not a shared object"])
async def test_ingress_serves_and_warns_if_envoy_cannot_load_the_module(
    node: EdgeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None
) -> None:
    module = tmp_path / "broken.so"
    if content:
        module.write_bytes(content)
    cluster = upstreams.build_http_cluster("web", "http")
    config = cluster.transport_socket.typed_config
    struct = typed_struct_pb2.TypedStruct.FromString(config.value)
    struct.value["dynamic_module_config"]["module"]["local"]["filename"] = str(module)
    config.Pack(struct)
    monkeypatch.setitem(upstreams._HTTP_TEMPLATES, "http", cluster)
    web, client = await start_web_service(), node.client()

    async def is_served() -> bool:
        try:
            return await client.request() == (200, web.backend.name)
        except OSError, EOFError:
            return False
        finally:
            client.close()

    node.start(FakeLedger(web.state))
    await node.wait_until_confirmed()
    await wait_until(is_served)
    assert ["broken.so" in warning for warning in node.edge.warnings] == [True]
    if content:  # a restarted Envoy falls back too, although nothing is published
        pid = node.envoy.pid
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: node.envoy.pid not in (None, pid))
        await wait_until(is_served)
    await web.backend.kill_node()


@pytest.mark.parametrize("name", ["http1_fixup", "prompt_close"])
def test_compiled_module_matches_its_source(name: str) -> None:
    """`make soak` also recompiles the module and compares the result."""
    source = hashlib.sha256(HTTP1_FIXUP_MODULE.with_name(f"{name}.c").read_bytes()).hexdigest()
    for machine in ("x86_64", "aarch64"):
        binary = HTTP1_FIXUP_MODULE.with_name(f"{name}.{machine}.so").read_bytes()
        assert source.encode() in binary, "run `make envoy-module`"


def _table(server: asyncio.Server) -> EdgeRoutingTable:
    address, port = server.sockets[0].getsockname()
    return EdgeRoutingTable(
        (UpstreamCluster("a", (UpstreamEndpoint(address, port),)),),
        (),
        (HostRoutes("a.test", (PathRoute("/", "a"),)),),
    )


async def _connect(harness: EnvoyHarness) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await asyncio.open_connection(harness.ingress.address, harness.ingress.http_port)
