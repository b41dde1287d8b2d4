"""Busy connections between two containers of one node, on a real kernel."""

from __future__ import annotations

import array
import asyncio
import fcntl
import hashlib
import random
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from reconciler.net import nat_cache
from reconciler.net.bypass_connections import list_bypass_connections, reset_connections
from reconciler.net.host_uplink_and_routes import ensure_network_policy
from reconciler.net.netns import run_in_namespace
from reconciler.net.service_nat import ensure_service_nat
from tests.net.test_bypass import BACKEND, BYPASSED, PROXIED, assert_connected, assert_reset
from tests.net.test_network_policy import DEFAULT_ON_NODE_2 as CALLER
from tests.net.test_network_policy import NETWORKS, containers
from tests.net.test_service_nat import PORT, TCP, VIP, connect, open_socket, run_nft, serve
from tests.support.wait import wait_until

__all__ = ["containers"]

pytestmark = pytest.mark.containers

ROUND_TRIPS = 200


class NodeWithService:
    """A node with a listening service and a second container that calls it."""

    def __init__(self, containers, stack):
        self.paths, self.stack, self.layout = containers.paths, stack, containers.layouts[1]
        self.server = serve(stack, self.paths[BACKEND], TCP, BACKEND)

    def connect(self, caller=CALLER):
        client = connect(self.stack, self.paths[caller], TCP)
        return client, self.accept(self.server)

    def accept(self, server):
        accepted = self.stack.enter_context(server.accept()[0])
        accepted.settimeout(60)
        return accepted

    def connect_cached(self, caller=CALLER):
        connection = self.connect(caller)
        self.assert_cached(connection)
        return connection

    def assert_cached(self, connection):
        exchange(connection)
        assert self.count_routed(connection) < ROUND_TRIPS
        exchange(connection, 2)

    def count_routed(self, connection, round_trips=ROUND_TRIPS):
        """Exchange two packets for each round trip, and count those that the node routes."""
        before = read_counter(self.layout.node_netns_path, "Ip", "ForwDatagrams")
        exchange(connection, round_trips)
        return read_counter(self.layout.node_netns_path, "Ip", "ForwDatagrams") - before


@pytest.fixture
async def node(containers):
    with ExitStack() as stack:
        node = NodeWithService(containers, stack)
        await ensure_service_nat(node.layout, BYPASSED)
        yield node


def exchange(connection, round_trips=ROUND_TRIPS):
    for _ in range(round_trips):
        assert_connected(*connection)


def read_counter(netns, group, name):
    text = run_in_namespace(Path(netns), Path("/proc/thread-self/net/snmp").read_text)
    names, values = (line.split() for line in text.splitlines() if line.startswith(f"{group}:"))
    return int(values[names.index(name)])


async def transfer(sender, receiver, block, count=1):
    def send():
        for _ in range(count):
            sender.sendall(block)

    def receive():
        with receiver.makefile("rb") as stream:
            assert all(stream.read(len(block)) == block for _ in range(count))

    await asyncio.gather(asyncio.to_thread(send), asyncio.to_thread(receive))


def abort(sock):
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


def disable_checksum_offload(sock):
    for command in (0x15, 0x17):  # ETHTOOL_SRXCSUM and ETHTOOL_STXCSUM, through SIOCETHTOOL
        value = array.array("I", (command, 0))
        fcntl.ioctl(sock, 0x8946, struct.pack("16sP16x", b"eth0", value.buffer_info()[0]))


def test_compiled_programs_match_their_source():
    source = hashlib.sha256((nat_cache.PROGRAM_DIRECTORY / "nat_cache.c").read_bytes()).hexdigest()
    for name in ("ingress", "egress"):
        compiled = (nat_cache.PROGRAM_DIRECTORY / f"nat_cache.{name}.bpf").read_bytes()
        assert compiled.startswith(source.encode()), "run `make nat-cache`"


@pytest.mark.parametrize("caller", [CALLER, BACKEND])
async def test_only_busy_connection_skips_routing(node, caller):
    connection = node.connect(caller)
    assert node.count_routed(connection, 20) >= 40
    node.assert_cached(connection)
    assert connection[1].getpeername()[0] == node.layout.gateway


@pytest.mark.parametrize("offload", [True, False])
async def test_concurrent_transfers_arrive_unchanged(node, offload):
    if not offload:
        for sock in node.connect():
            disable_checksum_offload(sock)
    connections = [node.connect_cached(caller) for caller in (CALLER, BACKEND, CALLER)]
    await asyncio.gather(
        *(
            transfer(*connection, random.Random(seed).randbytes(1 << 20), 8)
            for seed, connection in enumerate(connections)
        )
    )
    for address in (CALLER, BACKEND):
        assert read_counter(node.paths[address], "Tcp", "InCsumErrors") == 0
        assert read_counter(node.paths[address], "Tcp", "OutRsts") == 0


async def test_new_private_network_ends_a_cached_connection(node):
    client, accepted = node.connect_cached()

    def send_until_reset():
        for _ in range(1_000_000):
            client.send(b"x")
            accepted.send(b"y")
            client.recv(1)

    sending = asyncio.create_task(asyncio.to_thread(send_until_reset))
    await ensure_network_policy(node.layout, NETWORKS)
    with pytest.raises(ConnectionResetError):
        await sending


async def test_connection_within_a_private_network_is_cached(node):
    await ensure_network_policy(node.layout, {"shop": (CALLER, BACKEND, VIP)})
    node.assert_cached(node.connect())


@pytest.mark.parametrize("closer", [0, 1])
async def test_drain_sees_an_idle_a_half_closed_and_a_closed_connection(node, closer):
    connection = node.connect_cached()
    first, second = connection[closer], connection[1 - closer]
    await ensure_service_nat(node.layout, BYPASSED)  # as after a restart of the agent
    await transfer(first, second, bytes(1 << 20), 20)
    assert list_bypass_connections(node.layout)[0].expires_in_s > 7200
    exchange(connection)
    first.shutdown(socket.SHUT_WR)
    assert second.recv(1) == b""
    second.send(b"x")
    assert first.recv(1) == b"x"
    assert 600 < list_bypass_connections(node.layout)[0].expires_in_s <= 3600
    await transfer(second, first, bytes(1 << 20), 20)
    second.close()
    assert first.recv(1) == b""
    assert list_bypass_connections(node.layout) == []


async def test_node_resets_a_cached_connection_with_one_probe(node):
    connection = node.connect_cached()
    flows = list_bypass_connections(node.layout)
    exchange(connection)
    reset_connections(node.layout, flows)
    await assert_reset(connection[0])


@pytest.mark.parametrize("megabytes", [1, pytest.param(3000, marks=pytest.mark.soak)])
async def test_reset_arrives_although_conntrack_missed_the_data(node, megabytes):
    """After 2 GB, the reset's sequence number appears to precede the last one in conntrack."""
    client, accepted = node.connect_cached()
    await transfer(accepted, client, bytes(1 << 20), megabytes)
    abort(accepted)
    await assert_reset(client)
    assert all(flow.expires_in_s <= 10 for flow in list_bypass_connections(node.layout))


@pytest.mark.parametrize("offload", [True, False])
@pytest.mark.parametrize("closer", [0, 1])
async def test_reset_ends_a_cached_connection_for_drains(node, closer, offload):
    connection = node.connect_cached()
    for sock in () if offload else connection:
        disable_checksum_offload(sock)
    exchange(connection)
    abort(connection[closer])
    await assert_reset(connection[1 - closer])
    await wait_until(lambda: not list_bypass_connections(node.layout))
    assert_connected(*node.connect())  # the reset was not taken for a refusal


async def test_connection_from_before_an_upgrade_is_not_cached(node):
    """Such a connection lacks the longer conntrack timeouts that caching requires."""
    run_nft(node.layout, "delete", "table", "ip", "nat_cache")
    connection = node.connect()
    await ensure_service_nat(node.layout, BYPASSED)
    assert node.count_routed(connection) >= 2 * ROUND_TRIPS


async def test_reused_port_does_not_inherit_the_translation(node):
    proxy = serve(node.stack, node.layout.node_netns_path, TCP, VIP)
    client, accepted = node.connect_cached()
    successor, address = open_socket(node.stack, node.paths[CALLER], TCP), client.getsockname()
    await ensure_service_nat(node.layout, PROXIED, BYPASSED)
    exchange((client, accepted))
    accepted.close()
    assert client.recv(1) == b""
    client.close()
    successor.bind(address)
    successor.connect((VIP, PORT))
    exchange((successor, node.accept(proxy)))


async def test_connection_survives_a_reload_and_the_loss_of_the_cache(node):
    connection = node.connect_cached()
    with capture_logs() as logs:
        await ensure_service_nat(node.layout, BYPASSED)
    assert logs == []
    node.assert_cached(connection)
    run_nft(node.layout, "flush", "chain", "ip", "nat_cache", "forward")
    await wait_until(lambda: node.count_routed(connection) >= 2 * ROUND_TRIPS)
    await ensure_service_nat(node.layout, BYPASSED)
    node.assert_cached(connection)
    run_nft(node.layout, "delete", "table", "bridge", "nat_cache")
    assert node.count_routed(connection) >= 2 * ROUND_TRIPS


async def test_rejected_program_is_logged_and_connections_work(containers, tmp_path, monkeypatch):
    (tmp_path / "nat_cache.ingress.bpf").write_bytes(b"\n" + bytes(8))
    monkeypatch.setattr(nat_cache, "PROGRAM_DIRECTORY", tmp_path)
    with ExitStack() as stack, capture_logs() as logs:
        node = NodeWithService(containers, stack)
        await ensure_service_nat(node.layout, BYPASSED)
        assert node.count_routed(node.connect()) >= 2 * ROUND_TRIPS
    assert [entry["event"] for entry in logs] == ["nat_cache_not_loaded"]
