import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import dns.asyncquery
import dns.flags
import dns.message
import pytest

from reconciler.edge.dns.control_messages import (
    DnsAllocationRecord,
    DnsContainerRecord,
    DnsServiceRecord,
    DnsZone,
)
from tests.edge.companions import long_node_dir
from tests.support.ports import free_port

HOST = "127.0.0.1"
PUBLISHER_SCRIPT = """
import asyncio, sys
from pathlib import Path
try:
    from reconciler.edge.dns.control_messages import DnsListenAddress as Listener
    from reconciler.edge.dns.control_messages import DnsServiceRecord as Service, DnsZone as Zone
    from reconciler.edge.dns.process_control import DnsProcess
except ModuleNotFoundError:  # releases before 0.6.0
    from reconciler.edge.dns_feed import DnsProcess, Listener, Zone
    Service = sys.modules[Zone.__module__].Service
async def main():
    listener = Listener("127.0.0.1", int(sys.argv[2]))
    process = DnsProcess(Path(sys.argv[1]), (listener,), (sys.argv[3],))
    await process.ensure_running()
    await process.publish(1, Zone({"web": Service("10.97.0.9", 80)}))
    print("published", flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


def web_zone(vip: str) -> DnsZone:
    return DnsZone(
        {"web": DnsServiceRecord(vip, 8080)},
        {"web-aaaaaa": DnsAllocationRecord("10.77.1.5", "web")},
        containers={"web-aaaaaa": DnsContainerRecord("10.77.1.5", service="web", role="serving")},
    )


async def dig(port: int, *question: str, server: str = HOST, netns: str = "") -> str:
    """Run dig with one attempt and a long timeout, and return its output."""
    nsenter = ["nsenter", f"--net=/run/netns/{netns}"] if netns else []
    process = await asyncio.create_subprocess_exec(
        *nsenter,
        "dig",
        f"@{server}",
        "-p",
        str(port),
        "+tries=1",
        "+time=20",
        *question,
        stdout=subprocess.PIPE,
    )
    return (await process.communicate())[0].decode()


async def dig_short(port: int, *question: str, server: str = HOST, netns: str = "") -> str:
    return (await dig(port, "+short", *question, server=server, netns=netns)).strip()


class FakeUpstreamDns(asyncio.DatagramProtocol):
    """An external name server: A records are 192.0.2.1, `big.*` needs TCP, `silent.*` gets no
    reply.
    """

    def __init__(self) -> None:
        self.udp_queries: list[tuple[str, int]] = []
        """The name and source port of each UDP query."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.udp_queries.append((str(dns.message.from_wire(data).question[0].name), addr[1]))
        reply = self.build_reply(data, truncate=True)
        if reply:
            forged = reply.replace(bytes((192, 0, 2, 1)), bytes((203, 0, 113, 6)))
            self.transport.sendto(bytes((reply[0] ^ 1, reply[1])) + forged[2:], addr)
            self.transport.sendto(reply, addr)

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        reply = self.build_reply(data, truncate=False)
        writer.write(len(reply).to_bytes(2) + reply)
        await writer.drain()
        writer.close()

    def build_reply(self, data: bytes, truncate: bool) -> bytes:
        query = dns.message.from_wire(data)
        name = str(query.question[0].name)
        if name.startswith("silent."):
            return b""
        response = dns.message.make_response(query)
        if name.startswith("big.") and truncate:
            response.flags |= dns.flags.TC
        else:
            response.answer.append(dns.rrset.from_text(name, 60, "IN", "A", "192.0.2.1"))
        return response.to_wire()


@contextlib.asynccontextmanager
async def serve_upstream(port: int) -> AsyncIterator[FakeUpstreamDns]:
    server = FakeUpstreamDns()
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: server, local_addr=(HOST, port))
    streams = await asyncio.start_server(server.handle_tcp, HOST, port)
    yield server
    transport.close()
    streams.close()
    await streams.wait_closed()


@pytest.fixture
async def upstream() -> AsyncIterator[tuple[str, FakeUpstreamDns]]:
    port = free_port()
    async with serve_upstream(port) as server:
        yield f"{HOST}:{port}", server


@pytest.fixture
def dns_dir(tmp_path: Path) -> Path:
    return long_node_dir(tmp_path)
