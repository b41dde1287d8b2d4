"""A raw port's strangers arrive from an address that is not private, through a real Envoy."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.envoy import tcp_udp_ports
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    PublishedTcpUdpPort,
    UpstreamCluster,
    UpstreamEndpoint,
    build_edge_routing_table,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.language.spec import ListenPortSpec
from tests.edge.backends import free_port, next_loopback_address
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.states import service_spec, with_live_service

MARKED = "127.198.18.1"
USUAL = "127.0.0.1"
STRANGER = "127.0.0.66"
NEIGHBOUR = "127.10.0.5"


@pytest_asyncio.fixture
async def edge(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EnvoyHarness]:
    """An Envoy for which a part of the loopback range is private."""
    monkeypatch.setattr(tcp_udp_ports, "PRIVATE_NETWORKS", (ip_network("127.10.0.0/16"),))
    ingress = replace(new_ingress(), public_client_address=MARKED)
    async with start_envoy_harness(tmp_path, ingress) as harness:
        yield harness


class AddressServer(asyncio.Protocol, asyncio.DatagramProtocol):
    """Answers all data with the address that it came from."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        if data.endswith(b"?"):
            self.transport.write(self.transport.get_extra_info("peername")[0].encode())

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.transport.sendto(addr[0].encode(), addr)


async def ask(client: socket.socket) -> str:
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(client, b"?")
    async with asyncio.timeout(20):
        return (await loop.sock_recv(client, 99)).decode()


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_only_strangers_of_a_plain_port_arrive_from_the_marked_address(
    edge: EnvoyHarness, protocol: str
) -> None:
    loop = asyncio.get_running_loop()
    address = next_loopback_address()
    target = free_port(address)
    if protocol == "tcp":
        server = await loop.create_server(AddressServer, address, target)
    else:
        server, _ = await loop.create_datagram_endpoint(AddressServer, (address, target))
    vip = next_loopback_address()
    port = PublishedTcpUdpPort(protocol, free_port(edge.ingress.address), "mail", target, vip=vip)
    public = (edge.ingress.address, port.number)
    clients = []

    async def publish(**changes: object) -> None:
        cluster = UpstreamCluster("mail", (UpstreamEndpoint(address, 1),))
        table = EdgeRoutingTable(clusters=(cluster,), ports=(replace(port, **changes),))
        assert (await edge.publish(table)).error == ""

    async def visit(source: str, destination: tuple[str, int] = public) -> str:
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        clients.append(client := socket.socket(socket.AF_INET, kind))
        client.setblocking(False)
        client.bind((source, 0))
        await loop.sock_connect(client, destination)
        return await ask(client)

    try:
        await publish(can_mark_public_clients=False)
        assert await visit(STRANGER) == USUAL
        await publish()
        assert await visit(STRANGER) == MARKED
        assert await visit(NEIGHBOUR) == USUAL
        assert await visit(STRANGER, (vip, target)) == USUAL
        if protocol == "tcp":
            await publish(proxy_protocol="v1")
            assert await visit(STRANGER) == USUAL
            assert [await ask(client) for client in clients[:2]] == [USUAL, MARKED]
            await publish(allow=(STRANGER,))
            assert await visit(STRANGER) == USUAL
    finally:
        for item in (server, *clients):
            item.close()


def test_strangers_are_exactly_the_clients_outside_the_private_networks() -> None:
    port = PublishedTcpUdpPort("tcp", 25, "mail", 25)
    ingress = replace(new_ingress(), public_client_address=MARKED)
    chains = tcp_udp_ports.build_raw_port_external_listener(port, ingress).filter_chains
    ranges = chains[1].filter_chain_match.source_prefix_ranges
    networks = [ip_network((item.address_prefix, item.prefix_len.value)) for item in ranges]
    for texts, is_stranger in (
        ("1.1.1.1 9.255.255.255 11.0.0.0 172.32.0.0 100.128.0.0 127.0.0.1 2001:db8::1 ::1", True),
        ("10.0.0.0 10.255.255.255 172.31.0.1 192.168.9.9 100.64.0.1 fc00::1 fdff::1", False),
    ):
        for text in texts.split():
            assert any(ip_address(text) in network for network in networks) == is_stranger
    unmarked = replace(ingress, public_client_address="")
    assert (
        chains[0] == tcp_udp_ports.build_raw_port_external_listener(port, unmarked).filter_chains[0]
    )


@pytest.mark.parametrize(("node_format", "can_mark"), [(21, False), (22, True)])
def test_strangers_are_marked_only_once_all_nodes_can_route_the_replies(
    node_format: int, can_mark: bool
) -> None:
    spec = replace(service_spec("mail"), listens=(ListenPortSpec(protocol="tcp", port=25),))
    node = Node(
        name="n", number=2, api="", agent="", cpu_milli=1, memory_bytes=1, format=node_format
    )
    state = with_live_service(State(nodes={"n": node}), spec, "127.77.0.1")
    assert build_edge_routing_table(state).ports[0].can_mark_public_clients == can_mark
