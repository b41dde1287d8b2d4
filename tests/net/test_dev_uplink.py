"""Containers of `mill dev` have the host's outbound access, without changes to the
host's network.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.net import network_namespace_setup
from reconciler.net.host_uplink_and_routes import (
    SlirpUplink,
    _find_slirp_pids,
    missing_slirp_packages,
    stop_slirp,
)
from reconciler.net.netns import NodeNetworkLayout, create_socket_in_namespace, delete_link
from reconciler.util.processes import wait_for_exit
from tests.machines.lab import OUTSIDE_ADDRESS, Lab
from tests.net.lab_network import LabNetwork, bind_socket, observed_source_address

pytestmark = [
    pytest.mark.containers,
    pytest.mark.skipif(
        bool(missing_slirp_packages()), reason=f"needs {', '.join(missing_slirp_packages())}"
    ),
    pytest.mark.slow,
]


@pytest.fixture
def dev_host() -> Iterator[LabNetwork]:
    """Provide one lab machine as the host of `mill dev`. The outside network has a route only to
    that host.
    """
    with Lab(1) as lab:
        network = LabNetwork(lab)
        network.nodes = {1: NodeNetworkLayout(secrets.token_hex(4), "node-1", 1)}
        network.run_on(1, network_namespace_setup.ensure_node_network(network.nodes[1]))
        try:
            yield network
        finally:
            network.run_on(1, stop_slirp(network.nodes[1]))
            network.sweep()


def test_container_reaches_outside_via_host_but_not_host_loopback(
    dev_host: LabNetwork, tmp_path: Path
) -> None:
    layout, host = dev_host.nodes[1], dev_host.lab.machine(1)
    before = dev_host.lab.run(1, ["sh", "-c", "ip address; ip route; nft list ruleset"]).stdout
    container = dev_host.create_container(1)
    uplink = SlirpUplink(layout, tmp_path / "log")
    dev_host.run_on(1, uplink.ensure_running())
    assert (
        observed_source_address(container, dev_host.lab.machine(0).netns, OUTSIDE_ADDRESS)
        == host.address
    )
    (pid,) = _find_slirp_pids(layout)
    dev_host.run_on(1, uplink.ensure_running())
    assert _find_slirp_pids(layout) == [pid], "the next process of the node takes it up"
    os.kill(pid, signal.SIGKILL)
    dev_host.run_on(1, uplink.ensure_running())
    assert (
        observed_source_address(container, dev_host.lab.machine(0).netns, OUTSIDE_ADDRESS)
        == host.address
    )
    with (
        closing(bind_socket(host.netns, "127.0.0.1")) as private,
        closing(
            create_socket_in_namespace(container, socket.AF_INET, socket.SOCK_STREAM)
        ) as client,
    ):
        client.settimeout(3)
        with pytest.raises(OSError, match=r"unreachable|refused|timed out"):
            client.connect(("192.0.0.2", private.getsockname()[1]))
    after = dev_host.lab.run(1, ["sh", "-c", "ip address; ip route; nft list ruleset"]).stdout
    assert after == before


def test_uplink_process_exits_when_its_link_is_deleted(
    dev_host: LabNetwork, tmp_path: Path
) -> None:
    """Otherwise it would busy-loop on failing reads and log each of them."""
    layout = dev_host.nodes[1]
    uplink = SlirpUplink(layout, tmp_path / "log")

    async def expect_exit(pid: int) -> None:
        async with asyncio.timeout(60):
            await wait_for_exit(pid)

    dev_host.run_on(1, uplink.ensure_running())
    (pid,) = _find_slirp_pids(layout)
    dev_host.run_on(1, delete_link(layout.node_netns, "uplink"))
    asyncio.run(expect_exit(pid))
    dev_host.run_on(1, uplink.ensure_running())
    (pid,) = _find_slirp_pids(layout)
    dev_host.run_on(
        1, network_namespace_setup.remove_all_namespaces(layout.tag)
    )  # as for an orphaned node
    assert _find_slirp_pids(layout) == []
