"""Raw ports of a node, through a real Envoy: what arrives, from whom, and what stays connected."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from typing import cast

import pytest

from reconciler.edge.table import Cluster, EdgeTable, Endpoint, Port
from tests.edge.backends import free_port, next_address
from tests.edge.conftest import Served


class Server:
    """Sends back what it gets, each piece with its own name before it; what it got is kept."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.endpoint = Endpoint(next_address(), 0)
        self.got = b""

    async def _tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(100_000):
                self.got += data
                writer.write(self.name.encode() + b":" + data)
        writer.close()

    @contextlib.asynccontextmanager
    async def tcp(self) -> AsyncIterator[Server]:
        server = await asyncio.start_server(self._tcp, self.endpoint.ip)
        self.endpoint = Endpoint(self.endpoint.ip, server.sockets[0].getsockname()[1])
        try:
            yield self
        finally:
            server.close()

    @contextlib.asynccontextmanager
    async def udp(self) -> AsyncIterator[Server]:
        outer = self

        class Echo(asyncio.DatagramProtocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                self.transport = cast(asyncio.DatagramTransport, transport)

            def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
                self.transport.sendto(outer.name.encode() + b":" + data, addr)

        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            Echo, (self.endpoint.ip, 0))
        self.endpoint = Endpoint(self.endpoint.ip, transport.get_extra_info("sockname")[1])
        try:
            yield self
        finally:
            transport.close()


def table(port: Port, *servers: Server) -> EdgeTable:
    """Each server is a service of its name; the containers' own port is nobody's business here."""
    clusters = (Cluster(one.name, (Endpoint(one.endpoint.ip, 1),)) for one in servers)
    return EdgeTable(clusters=tuple(clusters), ports=(port,))


async def ask(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, what: bytes) -> bytes:
    writer.write(what)
    async with asyncio.timeout(20):
        return await reader.readuntil(what)


async def test_a_connection_outlives_whatever_its_port_is_pointed_at_next(served: Served) -> None:
    number = free_port(served.ingress.address)
    async with Server("old").tcp() as old, Server("new").tcp() as new:
        to_old = Port("tcp", number, "old", old.endpoint.port)
        assert (await served.publish(table(to_old, old, new))).error == ""
        first = await asyncio.open_connection(served.ingress.address, number)
        assert await ask(*first, b"a") == b"old:a"
        for to in (Port("tcp", number, "new", new.endpoint.port),
                   Port("tcp", number, "new", new.endpoint.port, "v1")):
            assert (await served.publish(table(to, old, new))).error == ""
            second = await asyncio.open_connection(served.ingress.address, number)
            assert (await ask(*second, b"b")).startswith(b"new:")
            assert await ask(*first, b"c") == b"old:c"
            second[1].close()
        first[1].close()


async def test_the_proxy_protocol_tells_the_visitors_address_before_its_first_byte(
    served: Served,
) -> None:
    number, visitor = free_port(served.ingress.address), next_address()
    async with Server("mail").tcp() as mail:
        for version in ("v1", "v2"):
            mail.got = b""
            port = Port("tcp", number, "mail", mail.endpoint.port, version)
            assert (await served.publish(table(port, mail))).error == ""
            reader, writer = await asyncio.open_connection(
                served.ingress.address, number, local_addr=(visitor, 0))
            mine = writer.get_extra_info("sockname")[1]
            await ask(reader, writer, b"HELO")
            writer.close()
            if version == "v1":
                said = f"PROXY TCP4 {visitor} {served.ingress.address} {mine} {number}\r\n"
                assert mail.got == said.encode() + b"HELO"
            else:
                ips = socket.inet_aton(visitor) + socket.inet_aton(served.ingress.address)
                assert mail.got == b"\r\n\r\n\0\r\nQUIT\n" + b"\x21\x11\0\x0c" + ips \
                    + struct.pack("!HH", mine, number) + b"HELO"


async def test_a_connection_waits_while_a_service_is_between_its_old_and_its_new_containers(
    served: Served,
) -> None:
    number = free_port(served.ingress.address)
    async with Server("db").tcp() as db:
        for proxy in ("", "v1"):
            port = Port("tcp", number, "db", db.endpoint.port, proxy)
            away = EdgeTable(clusters=(Cluster("db", held=True),), ports=(port,))
            assert (await served.publish(away)).error == ""
            reader, writer = await asyncio.open_connection(served.ingress.address, number)
            writer.write(b"HELO")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(1), 1)
            assert (await served.publish(table(port, db))).error == ""
            async with asyncio.timeout(20):
                await reader.readuntil(b"HELO")
            writer.close()


async def test_datagrams_reach_a_service_and_its_answers_the_visitor(served: Served) -> None:
    number = free_port(served.ingress.address)
    async with Server("dns").udp() as dns:
        port = Port("udp", number, "dns", dns.endpoint.port)
        assert (await served.publish(table(port, dns))).error == ""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as visitor:
            visitor.setblocking(False)
            visitor.connect((served.ingress.address, number))
            for data in (b"question", b"x" * 20_000):
                await loop.sock_sendall(visitor, data)
                async with asyncio.timeout(20):
                    assert await loop.sock_recv(visitor, 65_535) == b"dns:" + data


async def test_containers_find_the_same_ports_at_the_address_of_the_service(
    served: Served,
) -> None:
    vip = next_address()
    async with Server("ssh").tcp() as ssh, Server("dns").udp() as dns:
        clusters = (Cluster("git", (Endpoint(ssh.endpoint.ip, 1),)),
                    Cluster("names", (Endpoint(dns.endpoint.ip, 1),)))
        ports = (Port("tcp", free_port(served.ingress.address), "git", ssh.endpoint.port,
                      vip=vip, open=False),
                 Port("udp", free_port(served.ingress.address), "names", dns.endpoint.port,
                      vip=vip))
        assert (await served.publish(EdgeTable(clusters=clusters, ports=ports))).error == ""
        inside = await asyncio.open_connection(vip, ssh.endpoint.port)
        assert await ask(*inside, b"x") == b"ssh:x"
        inside[1].close()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            asking.setblocking(False)
            asking.connect((vip, dns.endpoint.port))
            loop = asyncio.get_running_loop()
            await loop.sock_sendall(asking, b"question")
            async with asyncio.timeout(20):
                assert await loop.sock_recv(asking, 100) == b"dns:question"
