"""Callers that share their node's address, and health checks that do not, on a real kernel."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from reconciler.net import network_namespace_setup
from reconciler.net.netns import NodeNetworkLayout, read_sysctl, run_in_namespace, write_sysctl
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.probe_sockets import open_health_check_socket
from tests.net.bypass_network import BACKEND, BYPASSED
from tests.net.listening_containers import (
    DEFAULT_ON_NODE_1,
    DEFAULT_ON_NODE_2,
    NETWORKS,
    SHOP_ON_NODE_1,
    ListeningContainers,
    containers,
)
from tests.net.nat_helpers import PORT, TCP, connect, load, run_nft, serve
from tests.net.tcp_counters import count_repeated_syns

__all__ = ["containers"]

pytestmark = [pytest.mark.containers, pytest.mark.slow]

TIMESTAMPS = "net/ipv4/tcp_timestamps"


async def find_probe_source(layout: NodeNetworkLayout, server: socket.socket) -> str:
    with await open_health_check_socket(layout) as sock:
        async with asyncio.timeout(10):
            await asyncio.get_running_loop().sock_connect(sock, (BACKEND, PORT))
        accepted, (address, _) = server.accept()
        accepted.close()
        return address


@pytest.mark.parametrize(
    "callers", [(BACKEND, DEFAULT_ON_NODE_2), (SHOP_ON_NODE_1, DEFAULT_ON_NODE_1)]
)
async def test_server_accepts_the_port_that_another_caller_has_just_used(
    containers: ListeningContainers, callers: tuple[str, str]
) -> None:
    await load(containers, BYPASSED)
    for layout in containers.layouts:  # free each port at once
        write_sysctl(layout.node_netns, "net/netfilter/nf_conntrack_tcp_timeout_time_wait", 0)
    paths, ports = [containers.paths[caller] for caller in callers], []
    with ExitStack() as stack:
        server = serve(stack, containers.paths[BACKEND], TCP, BACKEND)
        while len(ports) - len(set(ports)) < 30:
            with connect(stack, paths[len(ports) % 2], TCP) as client:
                accepted, (_, port) = server.accept()
                accepted.close()
                assert client.recv(1) == b""
            ports.append(port)
    # In this test only, a port can come up twice within one tick of the timestamp clock.
    assert sum(map(count_repeated_syns, paths)) <= 2


async def test_health_checks_reach_a_private_container_from_an_address_of_no_client(
    containers: ListeningContainers,
) -> None:
    await load(containers, BYPASSED)
    with ExitStack() as stack:
        server = serve(stack, containers.paths[BACKEND], TCP, BACKEND)
        for layout in containers.layouts:
            await ensure_network_policy(layout, NETWORKS)
        for layout, client_source in zip(
            containers.layouts, ("172.31.77.1", "10.77.2.1"), strict=True
        ):
            assert await find_probe_source(layout, server) == f"10.77.{layout.number}.0"
            as_envoy = stack.enter_context(
                run_in_namespace(Path(layout.node_netns_path), socket.socket)
            )
            as_envoy.connect((BACKEND, PORT))
            accepted, (address, _) = server.accept()
            accepted.close()
            assert address == client_source


async def test_upgrade_reaches_running_containers_and_keeps_their_own_sysctls(
    containers: ListeningContainers,
) -> None:
    layout = containers.layouts[1]
    old, customized = (Path(containers.paths[ip]).name for ip in (BACKEND, DEFAULT_ON_NODE_2))
    write_sysctl(old, TIMESTAMPS, 1)
    write_sysctl(customized, TIMESTAMPS, 0)
    for family in ("bridge", "ip"):  # the rules of an older version
        chain = f"{family} networks between"
        run_nft(
            layout,
            f"add table {family} networks; "
            f"add chain {chain} {{ type filter hook prerouting priority filter; }}; "
            f"add rule {chain} ip saddr {BACKEND} drop",
        )
    await network_namespace_setup.ensure_node_network(layout)
    assert [read_sysctl(name, TIMESTAMPS) for name in (old, customized)] == [2, 0]
    with ExitStack() as stack:
        server = serve(stack, containers.paths[BACKEND], TCP, BACKEND)
        assert await find_probe_source(layout, server) == layout.probe_address
