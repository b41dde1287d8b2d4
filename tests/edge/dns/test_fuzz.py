"""Fuzz tests: no query crashes the resolver, and every forwarded query gets a response."""

from __future__ import annotations

import asyncio

import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.edge.dns.forwarder import DnsForwarder
from reconciler.edge.dns.zone_resolver import NO_RESPONSE, ZoneResolver, servfail_response
from tests.edge.dns.sample_zone import ZONE, resolve_uncached
from tests.support.fuzz import fuzz_settings, mutated

pytestmark = pytest.mark.slow

QUERY = dns.message.make_query("example.com", "A", id=7).to_wire()


@fuzz_settings(100)
@given(st.binary(max_size=80))
def test_random_bytes_never_crash_the_resolver(noise: bytes) -> None:
    for wire in (noise, dns.message.make_query("web.mill", "A").to_wire()[:12] + noise):
        reply = resolve_uncached(ZONE, wire, False)
        assert reply is None or reply == NO_RESPONSE or reply[:2] == wire[:2]
        if len(wire) >= 12:
            assert servfail_response(wire)[:2] == wire[:2]


@fuzz_settings(100)
@given(st.data())
def test_corrupted_query_never_crashes_the_resolver(data: st.DataObject) -> None:
    wire = bytearray(dns.message.make_query("web.mill", "A", use_edns=0).to_wire())
    for _ in range(data.draw(st.integers(1, 4))):
        wire[data.draw(st.integers(0, len(wire) - 1))] = data.draw(st.integers(0, 255))
    resolver = ZoneResolver(ZONE, 1)
    first = resolver.resolve(bytes(wire), False)
    assert resolver.resolve(bytes(wire), False) == first


def tcp_frame(wire: bytes) -> bytes:
    return len(wire).to_bytes(2) + wire


def valid_response() -> bytes:
    response = dns.message.make_response(dns.message.from_wire(QUERY))
    response.answer.append(dns.rrset.from_text("example.com.", 5, "IN", "A", "192.0.2.1"))
    return response.to_wire()


async def forward_over_tcp(stream: bytes) -> bytes:
    """Forward a query over TCP to a server that sends `stream` and disconnects."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(len(QUERY) + 2)
        writer.write(stream)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        return await DnsForwarder((f"127.0.0.1:{port}",), frozenset()).forward(QUERY, tcp=True)


@fuzz_settings(40)
@given(mutated([tcp_frame(valid_response()), tcp_frame(b""), tcp_frame(b"\0\7")]))
def test_corrupted_upstream_tcp_response_still_yields_a_response(stream: bytes) -> None:
    reply = asyncio.run(forward_over_tcp(stream))
    assert len(reply) >= 12
    assert reply[:2] == QUERY[:2]
