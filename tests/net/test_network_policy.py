"""Private networks on a real kernel: which containers can connect, on one node and across two."""

from __future__ import annotations

import asyncio
import os
import subprocess

import pytest

from reconciler.net import network_namespace_setup
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.network_policy import ensure_network_policy
from reconciler.node.network_sync import NetworkPolicyController
from tests.edge.states import FakeLedger
from tests.fsm.machine import make_cluster, make_service
from tests.net.lab_network import observed_source_address
from tests.net.listening_containers import (
    DEFAULT_ON_NODE_1,
    DEFAULT_ON_NODE_2,
    DEFAULT_SERVICE_ADDRESS,
    NETWORKS,
    SHOP_ON_NODE_1,
    SHOP_ON_NODE_2,
    SHOP_SERVICE_ADDRESS,
    ListeningContainers,
    containers,
)

__all__ = ["containers"]

pytestmark = [pytest.mark.containers, pytest.mark.slow]

EARLIER_NETWORKS = {"lab": (SHOP_ON_NODE_2,), "shop": (SHOP_ON_NODE_1, DEFAULT_ON_NODE_1)}


def read_table_handles(layout: NodeNetworkLayout) -> bytes:
    """Return a listing that changes if a table is replaced."""
    nft = "nsenter", f"--net={layout.node_netns_path}", "nft"
    return subprocess.check_output([*nft, "--json", "list", "tables"])


async def test_containers_reach_only_their_own_network(containers: ListeningContainers) -> None:
    all_addresses = {
        SHOP_ON_NODE_1,
        SHOP_ON_NODE_2,
        DEFAULT_ON_NODE_1,
        DEFAULT_ON_NODE_2,
        SHOP_SERVICE_ADDRESS,
        DEFAULT_SERVICE_ADDRESS,
    }
    shop, node = {SHOP_ON_NODE_1, SHOP_ON_NODE_2, SHOP_SERVICE_ADDRESS}, containers.layouts[0]
    for layout in containers.layouts:
        # The first call finds no tables to update, and the second changes only their members.
        await ensure_network_policy(layout, EARLIER_NETWORKS, NETWORKS)
        tables = read_table_handles(layout)
        await ensure_network_policy(layout, NETWORKS, EARLIER_NETWORKS)
        assert read_table_handles(layout) == tables
    for address, path in containers.paths.items():
        expected = shop if address in shop else all_addresses - shop
        assert await containers.reachable_addresses(path, *all_addresses) == expected, address
    assert await containers.reachable_addresses(containers.paths[SHOP_ON_NODE_1], node.gateway) == {
        node.gateway
    }
    # The edge and the probes connect from the node, which reaches everything.
    assert (
        await containers.reachable_addresses(node.node_netns_path, *all_addresses) == all_addresses
    )
    for layout in containers.layouts:
        await ensure_network_policy(layout, {})
        ruleset = subprocess.run(
            ["nsenter", f"--net={layout.node_netns_path}", "nft", "list", "ruleset"],
            check=True,
            capture_output=True,
            text=True,
        )
        assert ruleset.stdout == ""
    assert (
        await containers.reachable_addresses(containers.paths[DEFAULT_ON_NODE_1], *all_addresses)
        == all_addresses
    )


async def test_container_is_admitted_only_once_node_rules_include_it(
    containers: ListeningContainers,
) -> None:
    """Otherwise its own network would reject its connections."""
    layout, machine = containers.layouts[0], make_cluster(nodes=1)
    log = FakeLedger(machine.state)
    policy = NetworkPolicyController(layout, lambda: None)
    policy_task = asyncio.create_task(policy.run(log))
    try:
        machine.deploy(make_service("db", network="shop"))
        (db,) = machine.state.active_allocs_of_service("db")
        admitted = asyncio.create_task(policy.wait_for_container_firewall_rules(db.id))
        assert not (await asyncio.wait({admitted}, timeout=0.5))[0]
        log.write(machine.state)
        await admitted
        ruleset = subprocess.run(
            ["nsenter", f"--net={layout.node_netns_path}", "nft", "list", "ruleset"],
            check=True,
            capture_output=True,
            text=True,
        )
        assert db.address in ruleset.stdout
        assert policy.error == ""
    finally:
        policy_task.cancel()
        await asyncio.wait({policy_task})


async def test_other_node_reaches_a_private_container_with_a_custom_prefix() -> None:
    tag, plan = f"{os.getpid() & 0xFFFFFFFF:08x}", ClusterAddressPlan("10.42.0.0/16")
    own, other = (NodeNetworkLayout(tag, f"node-{n}", n, (3 - n,), addresses=plan) for n in (1, 2))
    try:
        for layout in (own, other):
            await network_namespace_setup.ensure_node_network(layout)
        path = await network_namespace_setup.ensure_container_network(own, "db", "10.42.1.2")
        await ensure_network_policy(own, {"shop": ("10.42.1.2",)})
        source = observed_source_address(other.node_netns_path, path, "10.42.1.2")
        assert source == other.overlay_address
    finally:
        await network_namespace_setup.remove_all_namespaces(tag)
