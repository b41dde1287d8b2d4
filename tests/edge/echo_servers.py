from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import cast

from reconciler.edge.routing_table import UpstreamEndpoint
from tests.edge.backends import next_loopback_address


class NamedEchoServer:
    """Echoes each chunk with its own name as a prefix, and records the TCP bytes that
    it receives.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.endpoint = UpstreamEndpoint(next_loopback_address(), 0)
        self.received = b""

    async def _handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(100_000):
                self.received += data
                writer.write(self.name.encode() + b":" + data)
        writer.close()

    @contextlib.asynccontextmanager
    async def serve_tcp(self) -> AsyncIterator[NamedEchoServer]:
        server = await asyncio.start_server(self._handle_tcp, self.endpoint.ip)
        self.endpoint = UpstreamEndpoint(self.endpoint.ip, server.sockets[0].getsockname()[1])
        try:
            yield self
        finally:
            server.close()

    @contextlib.asynccontextmanager
    async def serve_udp(self) -> AsyncIterator[NamedEchoServer]:
        outer = self

        class Echo(asyncio.DatagramProtocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                self.transport = cast(asyncio.DatagramTransport, transport)

            def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
                self.transport.sendto(outer.name.encode() + b":" + data, addr)

        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            Echo, (self.endpoint.ip, 0)
        )
        self.endpoint = UpstreamEndpoint(self.endpoint.ip, transport.get_extra_info("sockname")[1])
        try:
            yield self
        finally:
            transport.close()


async def exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, data: bytes
) -> bytes:
    writer.write(data)
    async with asyncio.timeout(20):
        return await reader.readuntil(data)
