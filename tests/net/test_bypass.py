"""Connections that bypass Envoy, on a real kernel. A listener on the service's address stands in
for Envoy.
"""

from __future__ import annotations

import asyncio
import socket

import pytest

from reconciler.edge.bypass_tracker import BypassConnectionTracker
from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.edge.service_nat_controller import ServiceNatController
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from reconciler.net import network_namespace_setup
from reconciler.net.bypass_connections import list_bypass_connections, send_keepalive_probes
from reconciler.net.netns import read_sysctl, run_network_command, write_sysctl
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.service_nat import NAT_TABLE, ServiceNat, ensure_service_nat
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.net.bypass_network import (
    BACKEND,
    BYPASSED,
    CALLER,
    PROXIED,
    BypassNetwork,
    assert_connected,
    scene,
)
from tests.net.listening_containers import (
    DEFAULT_ON_NODE_1,
    DEFAULT_ON_NODE_2,
    NETWORKS,
    containers,
)
from tests.net.listening_containers import SHOP_SERVICE_ADDRESS as VIP
from tests.net.nat_helpers import (
    PORT,
    TCP,
    assert_refused,
    assert_round_trip,
    connect,
    load,
    open_socket,
    run_nft,
)
from tests.support.wait import wait_until

__all__ = ["containers", "scene"]


pytestmark = [pytest.mark.containers, pytest.mark.slow]


def state_with_replica(status: AllocStatus) -> State:
    state = with_live_service(State(), service_spec("db", PORT), VIP)
    return with_alloc(state, "db-1", "db", BACKEND, PORT, status)


async def apply(controller: ServiceNatController, status: AllocStatus) -> None:
    state = state_with_replica(status)
    await controller.apply(state, build_edge_routing_table(state), frozenset())


async def assert_reset(client: socket.socket) -> None:
    with pytest.raises(ConnectionResetError):
        await asyncio.to_thread(client.recv, 1)


async def test_service_sees_the_callers_node_and_private_networks_hold(
    scene: BypassNetwork,
) -> None:
    await load(scene.containers, BYPASSED)
    node_1, node_2 = scene.containers.layouts
    for caller, source in (
        (CALLER, node_1.overlay_address),
        (DEFAULT_ON_NODE_2, node_2.gateway),
        (BACKEND, node_2.gateway),
    ):
        client, (accepted, (address, _)) = scene.connect(caller), scene.server.accept()
        assert_connected(client, scene.stack.enter_context(accepted))
        assert address == source
    for layout in (node_1, node_2):
        await ensure_network_policy(layout, NETWORKS)
    for member in (CALLER, BACKEND):
        assert_round_trip(scene.connect(member), scene.server)
    for outsider in (DEFAULT_ON_NODE_1, DEFAULT_ON_NODE_2):
        assert_refused(scene.stack, scene.containers.paths[outsider], TCP)
    # The caller's node does not know yet that the replica is private.
    await ensure_network_policy(node_1, {"shop": (CALLER, VIP)})
    assert_refused(scene.stack, scene.containers.paths[DEFAULT_ON_NODE_1], TCP)
    # The replica's address now belongs to a container of another network.
    await ensure_network_policy(node_1, {"shop": (CALLER, VIP), "lab": (BACKEND,)})
    assert_refused(scene.stack, scene.containers.paths[CALLER], TCP)


async def test_reset_and_refusal_of_the_only_replica_reach_the_client(
    scene: BypassNetwork,
) -> None:
    await load(scene.containers, BYPASSED)
    client, accepted = scene.connect_to_replica()
    client.send(b"unread")
    accepted.recv(1)
    accepted.close()
    await assert_reset(client)
    assert_round_trip(scene.connect(), scene.server)
    scene.server.close()
    with pytest.raises(ConnectionRefusedError):
        scene.connect()


async def test_service_without_a_replica_refuses_but_keeps_open_connections(
    scene: BypassNetwork,
) -> None:
    held = ServiceNat(proxied=PROXIED.proxied)
    await ensure_service_nat(scene.layout, held)
    waiting = scene.connect(), scene.stack.enter_context(scene.proxy.accept()[0])
    await ensure_service_nat(scene.layout, ServiceNat(), held)
    for netns in (scene.containers.paths[CALLER], scene.layout.node_netns_path):
        with pytest.raises(ConnectionRefusedError):
            connect(scene.stack, netns, TCP)
    assert_connected(*waiting)


async def test_connections_keep_their_path_when_the_rules_change(scene: BypassNetwork) -> None:
    await ensure_service_nat(scene.layout, PROXIED)
    proxied = scene.connect(), scene.stack.enter_context(scene.proxy.accept()[0])
    await ensure_service_nat(scene.layout, BYPASSED, PROXIED)
    bypassing = scene.connect_to_replica()
    for nat, loaded in ((PROXIED, BYPASSED), (ServiceNat(), None), (BYPASSED, None)):
        await ensure_service_nat(scene.layout, nat, loaded)
        assert_connected(*proxied)
        assert_connected(*bypassing)
    assert [flow.backend for flow in list_bypass_connections(scene.layout)] == [BACKEND]
    run_nft(scene.layout, "flush", "ruleset")
    assert_round_trip(scene.connect(), scene.proxy)


async def test_cache_of_an_older_version_is_removed_with_a_connection_open(
    scene: BypassNetwork,
) -> None:
    layout, conntrack = scene.layout, "net/netfilter/nf_conntrack_tcp_"
    tc = "tc", "-n", layout.node_netns, "qdisc"
    await ensure_service_nat(layout, BYPASSED)
    connection = scene.connect_to_replica()
    write_sysctl(layout.node_netns, f"{conntrack}ignore_invalid_rst", 1)
    await run_network_command(*tc, "add", "dev", layout.bridge_name, "clsact")
    run_nft(layout, "add table ip nat_cache; add table bridge nat_cache")
    for _ in range(2):
        await ensure_service_nat(layout, BYPASSED)
        assert "clsact" not in await run_network_command(*tc, "show")
        assert " nat_cache" not in run_nft(layout, "list", "tables")
        assert_connected(*connection)
    assert read_sysctl(layout.node_netns, f"{conntrack}timeout_unacknowledged") == 86_400


async def test_port_of_a_closed_connection_is_reusable_for_the_proxy(scene: BypassNetwork) -> None:
    await ensure_service_nat(scene.layout, BYPASSED)
    client, accepted = scene.connect_to_replica()
    address = client.getsockname()
    accepted.close()
    assert client.recv(1) == b""
    client.close()
    await ensure_service_nat(scene.layout, PROXIED, BYPASSED)
    client = open_socket(scene.stack, scene.containers.paths[CALLER], TCP)
    client.bind(address)
    client.connect((VIP, PORT))
    assert_round_trip(client, scene.proxy)


async def test_draining_replica_is_busy_until_its_connection_closes(scene: BypassNetwork) -> None:
    controller = scene.start_controller()
    await apply(controller, "healthy")
    client, accepted = scene.connect_to_replica()
    await apply(controller, "stopping")
    assert_refused(scene.stack, scene.containers.paths[CALLER], TCP)
    assert await controller.select_busy({BACKEND, CALLER}) == {BACKEND}
    controller = scene.start_controller()
    await apply(controller, "stopping")
    assert await controller.select_busy({BACKEND}) == {BACKEND}
    assert_connected(client, accepted)
    client.shutdown(socket.SHUT_WR)
    assert accepted.recv(1) == b""
    assert await controller.select_busy({BACKEND}) == {BACKEND}
    accepted.close()
    assert client.recv(1) == b""
    assert await controller.select_busy({BACKEND}) == set()


@pytest.mark.parametrize("agent_restarts", [False, True])
async def test_idle_connection_is_reset_when_its_replica_is_lost(
    scene: BypassNetwork, agent_restarts: bool
) -> None:
    controller = scene.start_controller()
    await apply(controller, "healthy")
    client, _ = scene.connect_to_replica()
    await network_namespace_setup.disconnect_from_dev_hub_bridge(scene.containers.layouts[1])
    await apply(scene.start_controller() if agent_restarts else controller, "lost")
    await assert_reset(client)


async def test_connection_to_a_silent_node_is_reset_without_a_leader(scene: BypassNetwork) -> None:
    await ensure_service_nat(scene.layout, BYPASSED)
    client, _ = scene.connect_to_replica()
    tracker = BypassConnectionTracker(scene.layout, unreachable_timeout_s=0.1)
    scene.tasks.append(asyncio.create_task(tracker.run()))
    tracker.update(set(), state_with_replica("healthy"), {scene.containers.layouts[1].subnet})
    await assert_reset(client)


async def test_keepalive_probe_renews_an_idle_connection(scene: BypassNetwork) -> None:
    await ensure_service_nat(scene.layout, BYPASSED)
    setting = "net/netfilter/nf_conntrack_tcp_timeout_established"
    write_sysctl(scene.layout.node_netns, setting, 600)
    connection = scene.connect_to_replica()
    write_sysctl(scene.layout.node_netns, setting, 60_000)

    def is_renewed_after_probe() -> bool:
        flows = list_bypass_connections(scene.layout)
        send_keepalive_probes(scene.layout, flows)
        return flows[0].expires_in_s > 600

    await wait_until(is_renewed_after_probe)
    assert_connected(*connection)


async def test_bypass_that_cannot_be_removed_is_an_error_of_the_edge(
    scene: BypassNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller = scene.start_controller()
    await apply(controller, "healthy")
    run_nft(scene.layout, f"flush set {NAT_TABLE} mill_proxied")  # fails the small update
    monkeypatch.setenv("PATH", "/usr/sbin")  # it has nft, but no nsenter for the full load
    await apply(controller, "stopping")
    assert "nsenter" in controller.error
