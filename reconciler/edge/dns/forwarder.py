"""Forward queries for names outside `.mill` to the host's name servers.

The DNS process does this for containers. The leader uses `ExternalResolver` to check public
records.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from contextlib import suppress

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode

from reconciler.edge.dns.control_messages import RESOLV_CONF, Address, parse_resolv_conf
from reconciler.edge.dns.own_host_names import read_uplink_servers, remove_own_loopback_records
from reconciler.edge.dns.zone_resolver import servfail_response
from reconciler.errors import Unavailable

ATTEMPT_INTERVAL_S = 1.5
"""After this long without a response, also query the next server, or the only one again."""
UNRESPONSIVE_ATTEMPT_INTERVAL_S = 0.1
"""The shorter interval for a server that recently did not respond. It is still queried first: with
a VPN or split DNS it may be the only one that knows a name.
"""
MAX_ATTEMPTS = 3
FORWARD_TIMEOUT_S = ATTEMPT_INTERVAL_S * MAX_ATTEMPTS
"""The limit for all attempts together. musl gives up after a total of 5 s."""
MAX_IN_FLIGHT = 1000
"""The limit on concurrent upstream queries, each of which uses a socket."""
_RESOLV_CONF_RELOAD_INTERVAL_S = 5.0
_HEADER_BYTES = 12  # RFC 1035, 4.1.1
_UNRESPONSIVE_PERIOD_S = 30.0
_FAILOVER_RCODES = frozenset({dns.rcode.SERVFAIL, dns.rcode.NOTIMP, dns.rcode.REFUSED})
"""Response codes after which glibc and musl try the next server, which may know the name under
split DNS or a VPN.
"""
_CONCLUSIVE_RCODES = (dns.rcode.NOERROR, dns.rcode.NXDOMAIN)
MAX_CNAME_DEPTH = 8
"""The longest CNAME chain that is followed; a chain may be circular."""


class DnsForwarder:
    """Forwards DNS queries for external names to upstream name servers, with retries and failover.

    The servers are `configured` (`IP` or `IP:PORT`), by default those in resolv.conf.
    `own_addresses` are this server's listeners. They are never queried, since that would loop.
    """

    def __init__(self, configured: tuple[str, ...], own_addresses: frozenset[Address]) -> None:
        self._own_addresses = own_addresses
        self._configured = tuple(_parse_address(text) for text in configured)
        self._system_servers: tuple[Address, ...] = ()
        self._read_at = -_RESOLV_CONF_RELOAD_INTERVAL_S
        self._in_flight = 0
        self._unresponsive_until: dict[Address, float] = {}

    async def forward(self, query: bytes, tcp: bool) -> bytes:
        """Return the encoded upstream response, or SERVFAIL if none arrives within
        FORWARD_TIMEOUT_S.

        Servers are queried in order, and the first usable response wins. If a local resolver gives
        a loopback address for this machine's own name, the servers behind it are queried instead.
        """
        deadline = time.monotonic() + FORWARD_TIMEOUT_S
        response = await self._query_servers(self._upstream_servers(), query, tcp, deadline)
        filtered = remove_own_loopback_records(response)
        if filtered is None:
            return response
        uplinks = () if self._configured else read_uplink_servers()
        response = await self._query_servers(uplinks, query, tcp, deadline)
        if response[3] & 15 in _FAILOVER_RCODES:
            return filtered
        return remove_own_loopback_records(response) or response

    async def _query_servers(
        self, upstreams: tuple[Address, ...], query: bytes, tcp: bool, deadline: float
    ) -> bytes:
        now = time.monotonic()
        servers = [server for server in upstreams if server not in self._own_addresses]
        attempts = deque((servers * MAX_ATTEMPTS)[:MAX_ATTEMPTS])
        pending: dict[asyncio.Task[bytes | None], Address] = {}
        failure = servfail_response(query)
        interval_s = ATTEMPT_INTERVAL_S
        try:
            while now < deadline and (attempts or pending):
                if attempts and self._in_flight < MAX_IN_FLIGHT:
                    server = attempts.popleft()
                    interval_s = (
                        ATTEMPT_INTERVAL_S
                        if self._unresponsive_until.get(server, 0.0) < now
                        else UNRESPONSIVE_ATTEMPT_INTERVAL_S
                    )
                    pending[asyncio.create_task(self._query_server(server, query, tcp))] = server
                elif not pending:
                    break
                until = min(deadline, now + interval_s) if attempts else deadline
                done, _ = await asyncio.wait(
                    pending, timeout=until - now, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    server, response = pending.pop(task), task.result()
                    if response is not None and response[3] & 15 not in _FAILOVER_RCODES:
                        self._unresponsive_until.pop(server, None)
                        return response
                    failure = response or failure
                    attempts = deque(other for other in attempts if other != server)
                now = time.monotonic()
                if not done:
                    self._unresponsive_until.update(
                        dict.fromkeys(pending.values(), now + _UNRESPONSIVE_PERIOD_S)
                    )
        finally:
            for task in pending:
                task.cancel()
        return failure

    async def _query_server(self, server: Address, query: bytes, tcp: bool) -> bytes | None:
        """Return one server's response, or None if the server is unreachable."""
        self._in_flight += 1
        try:
            return await (_query_tcp if tcp else _query_udp)(server, query)
        except OSError, asyncio.IncompleteReadError:
            return None
        finally:
            self._in_flight -= 1

    def _upstream_servers(self) -> tuple[Address, ...]:
        """Return the upstream name servers: the configured ones, or else those in resolv.conf.

        resolv.conf is reloaded periodically, because laptops change networks.
        """
        if self._configured:
            return self._configured
        now = time.monotonic()
        if now - self._read_at >= _RESOLV_CONF_RELOAD_INTERVAL_S:
            self._read_at = now
            with suppress(OSError):
                self._system_servers = parse_resolv_conf(RESOLV_CONF.read_text(errors="replace"))
        return self._system_servers


def _parse_address(text: str) -> Address:
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.startswith("[")):
        return text, 53
    return host.strip("[]"), int(port)


async def _query_udp(server: Address, query: bytes) -> bytes:
    """Query over UDP with a fresh port and ID, so that a response is hard to forge (RFC 5452)."""
    outgoing = os.urandom(2) + query[2:]
    loop = asyncio.get_running_loop()
    response: asyncio.Future[bytes] = loop.create_future()
    transport, _ = await loop.create_datagram_endpoint(
        lambda: _UdpResponseProtocol(outgoing, response), local_addr=None, remote_addr=server
    )
    try:
        transport.sendto(outgoing)
        return query[:2] + (await response)[2:]
    finally:
        transport.close()


async def _query_tcp(server: Address, query: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*server)
    try:
        writer.write(len(query).to_bytes(2) + query)
        length = int.from_bytes(await reader.readexactly(2))
        response = await reader.readexactly(length)
        if length < _HEADER_BYTES or response[:2] != query[:2]:
            raise ConnectionAbortedError("DNS response does not match the query")
        return response
    finally:
        writer.close()


class _UdpResponseProtocol(asyncio.DatagramProtocol):
    """Resolves a future with the first datagram that matches the query's ID."""

    def __init__(self, query: bytes, response: asyncio.Future[bytes]) -> None:
        self._query = query
        self._response = response

    def datagram_received(self, data: bytes, addr: object) -> None:
        if data[:2] == self._query[:2] and len(data) >= _HEADER_BYTES and not self._response.done():
            self._response.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self._response.done():
            self._response.set_exception(exc)  # refused: the next name server may answer


class ExternalResolver:
    """Resolves public names through `upstreams` (`IP` or `IP:PORT`), by default the machine's."""

    def __init__(self, upstreams: tuple[str, ...]) -> None:
        self._forwarder = DnsForwarder(upstreams, frozenset())

    async def resolve_addresses(self, host: str) -> list[str]:
        """Return a host's sorted IPv4 and IPv6 addresses, if any.

        Raises Unavailable if DNS fails.
        """
        addresses: set[str] = set()
        for record_type in ("A", "AAAA"):
            response = await self._query(host, record_type)
            code = response.rcode()
            if code not in _CONCLUSIVE_RCODES and not addresses:
                raise Unavailable(
                    f"cannot resolve {host}: DNS returned {dns.rcode.to_text(code)}",
                    hint="check the name servers of the domain and of this machine",
                )
            addresses |= {
                str(record)
                for rrset in response.answer
                for record in rrset
                if rrset.rdtype.name in ("A", "AAAA")
            }
        return sorted(addresses)

    async def authoritative_txt_records(self, name: str) -> frozenset[str]:
        """Return the TXT records of `name` on which all authoritative servers of its zone agree.

        They know a new record long before resolvers, which cache its absence. Unresponsive servers
        are ignored: a zone has several so that it survives the loss of one (RFC 1034, 4.1).
        """
        owner = await self._follow_cnames(name)
        queries = [
            _query_server_txt(server, owner) for server in await self._find_name_servers(owner)
        ]
        records = [result for result in await asyncio.gather(*queries) if result is not None]
        return (
            frozenset.intersection(*records)
            if records
            else await self._query_txt(owner) or frozenset()
        )

    async def _follow_cnames(self, name: str) -> str:
        """Follow a DNS name's CNAME chain and return the final name.

        Users often delegate a record by CNAME if they cannot write to its own zone.
        """
        for _ in range(MAX_CNAME_DEPTH):
            targets = [
                str(record.target)
                for rrset in (await self._query(name, "CNAME")).answer
                for record in rrset
                if rrset.rdtype.name == "CNAME"
            ]
            if not targets:
                break
            name = targets[-1]
        return name

    async def _query_txt(self, name: str) -> frozenset[str] | None:
        """Return a name's TXT records, or None if no server gives a conclusive response."""
        response = await self._query(name, "TXT")
        if response.rcode() not in _CONCLUSIVE_RCODES:
            return None
        return frozenset(
            b"".join(record.strings).decode(errors="replace")
            for rrset in response.answer
            for record in rrset
            if rrset.rdtype.name == "TXT"
        )

    async def _find_name_servers(self, name: str) -> list[list[str]]:
        """Return the addresses of each name server of a name's zone, IPv4 first; empty
        if unknown.
        """
        zone = dns.name.from_text(name)
        while len(zone) > 2:
            response = await self._query(str(zone), "NS")
            names = [
                str(record.target)
                for rrset in response.answer
                for record in rrset
                if rrset.rdtype.name == "NS"
            ]
            if names:
                addresses = await asyncio.gather(
                    *map(self.resolve_addresses, sorted(names)), return_exceptions=True
                )
                return [
                    sorted(server_addresses, key=lambda address: ":" in address)
                    for server_addresses in addresses
                    if isinstance(server_addresses, list) and server_addresses
                ]
            zone = zone.parent()
        return []

    async def _query(self, host: str, record_type: str) -> dns.message.Message:
        query = dns.message.make_query(host, record_type)
        try:
            response = dns.message.from_wire(await self._forwarder.forward(query.to_wire(), False))
            if response.flags & dns.flags.TC:
                response = dns.message.from_wire(
                    await self._forwarder.forward(query.to_wire(), True)
                )
        except dns.exception.DNSException as error:
            raise Unavailable(f"cannot resolve {host}: {error}") from error
        return response


async def _query_server_txt(server: list[str], name: str) -> frozenset[str] | None:
    """Return the TXT records from the first of a name server's addresses that responds.

    This machine may have no route to the other addresses.
    """
    for address in server:
        with suppress(Unavailable):
            records = await ExternalResolver((address,))._query_txt(name)
            if records is not None:
                return records
    return None
