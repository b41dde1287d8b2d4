"""Tests that forwarding works like the host's resolver: servers in order, with failover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import cast

import dns.message
import dns.rcode
import dns.rrset
import pytest

from reconciler.edge.dns import forwarder as dns_forward
from reconciler.edge.dns import own_host_names
from reconciler.edge.dns.control_messages import parse_resolv_conf
from reconciler.edge.dns.forwarder import DnsForwarder
from tests.edge.backends import next_loopback_address
from tests.edge.dns.lookups import list_addresses

ReplyFunction = Callable[[dns.message.Message], dns.message.Message | None]


class ScriptedNameServer(asyncio.DatagramProtocol):
    """A name server that sends the result of `reply` after `delay_s`."""

    def __init__(self, reply: ReplyFunction, delay_s: float) -> None:
        self.reply, self.delay_s, self.query_count = reply, delay_s, 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.query_count += 1
        response = self.reply(dns.message.from_wire(data))
        if response is not None:
            asyncio.get_running_loop().call_later(
                self.delay_s, self.transport.sendto, response.to_wire(), addr
            )


def reply_with_address(text: str) -> ReplyFunction:
    def reply(query: dns.message.Message) -> dns.message.Message:
        response = dns.message.make_response(query)
        name = str(query.question[0].name)
        response.answer.append(dns.rrset.from_text(name, 60, "IN", "A", text))
        return response

    return reply


def reply_with_rcode(rcode: dns.rcode.Rcode) -> ReplyFunction:
    def reply(query: dns.message.Message) -> dns.message.Message:
        response = dns.message.make_response(query)
        response.set_rcode(rcode)
        return response

    return reply


def never_reply(_query: dns.message.Message) -> None:
    return None


@asynccontextmanager
async def forwarder_with_servers(
    *replies: ReplyFunction, delay_s: float = 0.0
) -> AsyncIterator[tuple[Callable[[], Awaitable[str]], list[ScriptedNameServer]]]:
    """Yield a function that resolves a name through fake servers, and the servers.

    The function returns the address, or the response code on an error.
    """
    async with AsyncExitStack() as stack:
        servers, addresses = [], []
        for reply in replies:
            server = ScriptedNameServer(reply, delay_s)
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda server=server: server, local_addr=(next_loopback_address(), 0)
            )
            stack.callback(transport.close)
            servers.append(server)
            addresses.append("{}:{}".format(*transport.get_extra_info("sockname")))
        forwarder = DnsForwarder(tuple(addresses), frozenset())

        async def resolve() -> str:
            query = dns.message.make_query("wiki.corp.example", "A")
            response = dns.message.from_wire(await forwarder.forward(query.to_wire(), tcp=False))
            assert query.is_response(response)
            if response.rcode() != dns.rcode.NOERROR:
                return dns.rcode.to_text(response.rcode())
            return str(response.answer[0][0])

        yield resolve, servers


@pytest.mark.parametrize("rcode", [dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED])
async def test_error_rcode_fails_over_to_next_server(rcode: dns.rcode.Rcode) -> None:
    async with forwarder_with_servers(
        reply_with_rcode(rcode), reply_with_rcode(rcode), reply_with_address("192.0.2.1")
    ) as (resolve, servers):
        assert await resolve() == "192.0.2.1"
        assert [server.query_count for server in servers] == [1, 1, 1]
    async with forwarder_with_servers(reply_with_rcode(rcode), reply_with_rcode(rcode)) as (
        resolve,
        servers,
    ):
        assert await resolve() == dns.rcode.to_text(rcode)
        assert [server.query_count for server in servers] == [1, 1]


async def test_nxdomain_from_first_server_is_final() -> None:
    async with forwarder_with_servers(
        reply_with_rcode(dns.rcode.NXDOMAIN), reply_with_address("192.0.2.1")
    ) as (resolve, servers):
        assert await resolve() == "NXDOMAIN"
        assert servers[1].query_count == 0


async def test_unresponsive_server_is_skipped_faster_the_second_time() -> None:
    async with forwarder_with_servers(never_reply, reply_with_address("192.0.2.2")) as (
        resolve,
        servers,
    ):
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        assert await resolve() == "192.0.2.2"
        first_s = loop.time() - started_at
        assert await resolve() == "192.0.2.2"
        assert loop.time() - started_at - first_s < first_s
        assert servers[0].query_count == 2


async def test_slow_response_arrives_within_musl_timeout() -> None:
    """musl gives up after a total of 5 s."""
    async with forwarder_with_servers(reply_with_address("192.0.2.1"), delay_s=3) as (resolve, _):
        assert await resolve() == "192.0.2.1"
    assert dns_forward.FORWARD_TIMEOUT_S < 5


async def test_lost_query_is_retried() -> None:
    lost = [True]

    def drop_first(query: dns.message.Message) -> dns.message.Message | None:
        return None if lost and lost.pop() else reply_with_address("192.0.2.1")(query)

    async with forwarder_with_servers(drop_first) as (resolve, servers):
        assert await resolve() == "192.0.2.1"
        assert servers[0].query_count == 2


def test_resolv_conf_without_nameserver_defaults_to_localhost() -> None:
    assert parse_resolv_conf("search example.com\n") == (("127.0.0.1", 53),)


@pytest.mark.parametrize(
    ("uplink_answer", "own"), [("192.0.2.7", ["192.0.2.7"]), ("127.0.1.1", []), ("", [])]
)
@pytest.mark.containers
async def test_machines_own_name_never_resolves_to_loopback(
    uplink_answer: str, own: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first server stands for systemd-resolved, and the second for the server behind it."""
    local = {
        "web.example.com.": "127.0.0.1",
        "web.cloud.internal.": "127.0.1.1",
        "localhost.": "127.0.0.1",
        "2.0.0.127.block.example.": "127.0.1.1",
        "loop.example.": "127.0.0.1",
    }
    stub, uplink = next_loopback_address(), next_loopback_address()
    (tmp_path / "hosts").write_text("127.0.0.1 localhost Web.example.com web # own\n\n")
    (tmp_path / "stub").write_text(f"nameserver {stub}\n")
    if uplink_answer:
        (tmp_path / "uplink").write_text(f"nameserver {uplink}\n")
    monkeypatch.setattr(own_host_names, "HOSTS_FILE", tmp_path / "hosts")
    monkeypatch.setattr(own_host_names, "UPLINK_RESOLV_CONF", tmp_path / "uplink")
    monkeypatch.setattr(dns_forward, "RESOLV_CONF", tmp_path / "stub")
    servers = {
        stub: ScriptedNameServer(
            lambda q: reply_with_address(local[str(q.question[0].name)])(q), 0
        ),
        uplink: ScriptedNameServer(reply_with_address(uplink_answer), 0),
    }
    async with AsyncExitStack() as stack:
        for address, server in servers.items():
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda server=server: server, local_addr=(address, 53)
            )
            stack.callback(transport.close)
        forwarder = DnsForwarder((), frozenset())
        queries = (dns.message.make_query(name, "A").to_wire() for name in local)
        answers = [list_addresses(await forwarder.forward(query, False)) for query in queries]
    assert answers == [own, own, ["127.0.0.1"], ["127.0.1.1"], ["127.0.0.1"]]
