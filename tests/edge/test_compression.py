"""Tests that `compress` compresses text responses, and neither changes nor delays others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.language.spec import Route
from tests.edge.backends import next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.edge.raw import raw_get

TEXT = b"<p>All that repeats itself is packed well.</p>\n" * 200
EVENT_STREAM_TYPE = "text/event-stream"


async def _serve_text(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to `/TYPE/SUBTYPE/LENGTH` with that much text of that content type.

    A `packed-` prefix marks the response as compressed. An event stream gets one event and stays
    open. A range request gets the first 5,000 bytes.
    """
    head_template = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: %s\r\n"
    try:
        request = await reader.readuntil(b"\r\n\r\n")
        path = request.split(b" ")[1].decode()
        kind, _, length = path[1:].rpartition("/")
        head = head_template % kind.removeprefix("packed-").encode()
        if kind.startswith("packed-"):
            head += b"content-encoding: br\r\n"
        if kind == EVENT_STREAM_TYPE:
            writer.write(head + b"\r\ndata: at once\n\n")
            await reader.read()
        else:
            body = TEXT[: int(length)]
            if b"\r\nrange: " in request:
                head = head.replace(b"200 OK", b"206 Partial Content") + (
                    b'etag: "one"\r\ncontent-range: bytes 0-4999/%d\r\n' % len(body)
                )
                body = body[:5000]
            writer.write(head + b"content-length: %d\r\n\r\n%s" % (len(body), body))
        await writer.drain()
    except OSError:
        pass
    finally:
        writer.close()


@pytest_asyncio.fixture
async def compressing(harness: EnvoyHarness) -> AsyncIterator[EnvoyHarness]:
    server = await asyncio.start_server(_serve_text, next_loopback_address())
    endpoint = UpstreamEndpoint(*server.sockets[0].getsockname())
    hosts = tuple(
        HostRoutes(host, (PathRoute("/", "web", rules=rules),))
        for host, rules in (("a.test", Route(host="a.test", compress=True)), ("plain.test", None))
    )
    assert (
        await harness.publish(EdgeRoutingTable((UpstreamCluster("web", (endpoint,)),), (), hosts))
    ).acked
    yield harness
    server.close()


@pytest.mark.parametrize(
    ("accepted", "way"),
    [
        ("gzip, deflate, br, zstd", "br"),
        ("gzip, deflate, br", "br"),
        ("gzip", "gzip"),
        ("identity", None),
    ],
)
async def test_text_is_compressed_with_best_accepted_encoding(
    compressing: EnvoyHarness, accepted: str, way: str | None
) -> None:
    address, port = compressing.ingress.address, compressing.ingress.http_port
    reader, writer = await asyncio.open_connection(address, port)
    writer.write(
        f"GET /text/html/9000 HTTP/1.1\r\nhost: a.test\r\naccept-encoding: {accepted}\r\n"
        "connection: close\r\n\r\n".encode()
    )
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    assert (f"content-encoding: {way}\r".encode() in head + b"\r") is (way is not None)
    assert len(body) < 1000 if way else len(body) == 9000


async def test_small_binary_or_already_compressed_responses_are_unchanged(
    compressing: EnvoyHarness,
) -> None:
    for host, path in (
        ("plain.test", "/text/html/9000"),
        ("a.test", "/text/html/500"),
        ("a.test", "/image/png/9000"),
    ):
        response = await compressing.get(host, path, **{"accept-encoding": "gzip"})
        assert "content-encoding" not in response.headers, (host, path)
    address, port = compressing.ingress.address, compressing.ingress.http_port
    reader, writer = await asyncio.open_connection(address, port)
    writer.write(
        b"GET /packed-text/html/9000 HTTP/1.1\r\nhost: a.test\r\n"
        b"accept-encoding: gzip\r\nconnection: close\r\n\r\n"
    )
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    assert b"content-encoding: br" in head
    assert body == TEXT[:9000]


async def test_event_stream_is_not_compressed_or_delayed(compressing: EnvoyHarness) -> None:
    address, port = compressing.ingress.address, compressing.ingress.http_port
    reader, writer = await asyncio.open_connection(address, port)
    writer.write(
        f"GET /{EVENT_STREAM_TYPE}/0 HTTP/1.1\r\nhost: a.test\r\n"
        "accept-encoding: gzip\r\n\r\n".encode()
    )
    async with asyncio.timeout(60):
        assert b"content-encoding" not in await reader.readuntil(b"\r\n\r\n")
        assert b"data: at once" in await reader.readuntil(b"\n\n")
    writer.close()


async def test_range_response_is_not_compressed(compressing: EnvoyHarness) -> None:
    """Ranges refer to the uncompressed body, and the next range request needs the `ETag`."""
    part = await raw_get(
        compressing, "/text/html/9000", "a.test", "Accept-Encoding: gzip, br", "Range: bytes=0-4999"
    )
    assert (part.status, part.body) == (206, TEXT[:5000])
    assert (part.headers["content-range"], part.headers["etag"]) == ("bytes 0-4999/9000", '"one"')
