"""Lasting connections follow their service, on every path and on a real kernel."""

from __future__ import annotations

import asyncio
import socket
import time
from contextlib import suppress

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.edge.service_nat_controller import ServiceNatController
from reconciler.fsm.state import State
from reconciler.net import network_namespace_setup
from reconciler.net.netns import create_socket_in_namespace
from tests.edge.states import service_spec, with_alloc, with_live_service, with_pending_service
from tests.net.bypass_network import BACKEND, CALLER, BypassNetwork, assert_connected, scene
from tests.net.listening_containers import SHOP_SERVICE_ADDRESS as VIP
from tests.net.listening_containers import containers
from tests.net.nat_helpers import PORT, TCP, open_socket
from tests.support.wait import wait_until

__all__ = ["containers", "scene"]

pytestmark = [pytest.mark.containers, pytest.mark.slow]

OTHER_PORT = 9002
Connection = tuple[socket.socket, socket.socket]


def build_state(stop_timeout_ms: int = 200, **changes: object) -> State:
    """Return a state with the caller, and with the service's replica after `changes`."""
    # Taken as seconds, this timeout would exceed every wait of these tests.
    spec = replace(service_spec("db", PORT), stop_timeout_ms=stop_timeout_ms)
    state = with_live_service(with_pending_service(State(), spec, VIP, "d-1"), spec, VIP)
    state = with_alloc(state, "c-2", "db", BACKEND, PORT)
    allocs = {"c-2": replace(state.allocations["c-2"], **changes)}
    return replace(state, allocations=allocs, active_deploy="", oldest_watched_deploy_id="d-1")


async def apply(controller: ServiceNatController, state: State, *silent: str) -> None:
    await controller.apply(state, build_edge_routing_table(state), frozenset(silent))


async def open_connections(
    scene: BypassNetwork, controller: ServiceNatController
) -> dict[str, Connection]:
    """Connect to the replica on each path, and return both ends."""
    await apply(controller, build_state())
    paths, stack = scene.containers.paths, scene.stack
    dual_stack = stack.enter_context(
        create_socket_in_namespace(paths[BACKEND], socket.AF_INET6, TCP)
    )
    dual_stack.bind(("::", OTHER_PORT))
    dual_stack.listen()
    connections = {}
    for name, netns, address, server in (
        ("declared", paths[CALLER], (VIP, PORT), scene.server),
        ("undeclared", paths[CALLER], (VIP, OTHER_PORT), dual_stack),
        ("direct", paths[CALLER], (BACKEND, PORT), scene.server),
        ("proxy", scene.layout.node_netns_path, (BACKEND, PORT), scene.server),
    ):
        client = open_socket(stack, netns, TCP)
        client.settimeout(30)
        client.connect(address)
        connections[name] = client, stack.enter_context(server.accept()[0])
        assert_connected(*connections[name])
    return connections


async def assert_ended(*connections: Connection) -> None:
    for client, _ in connections:
        with pytest.raises(ConnectionError):
            await asyncio.to_thread(client.recv, 1)


def start_controller_of_replica(scene: BypassNetwork) -> ServiceNatController:
    controller = ServiceNatController(scene.containers.layouts[1], lambda: None)
    scene.tasks.append(asyncio.create_task(controller.run()))
    return controller


async def test_standby_loses_incoming_connections_and_keeps_its_own(scene: BypassNetwork) -> None:
    incoming = await open_connections(scene, scene.start_controller())
    server = open_socket(scene.stack, scene.containers.paths[CALLER], TCP)
    server.bind((CALLER, PORT))
    server.listen()
    outgoing = open_socket(scene.stack, scene.containers.paths[BACKEND], TCP)
    outgoing.connect((CALLER, PORT))
    await apply(start_controller_of_replica(scene), build_state(live=False, standby=True))
    await assert_ended(*incoming.values())
    assert_connected(outgoing, scene.stack.enter_context(server.accept()[0]))


async def test_request_to_a_standby_gets_the_time_to_drain_and_to_exit(
    scene: BypassNetwork,
) -> None:
    connections = await open_connections(scene, scene.start_controller())
    state = build_state(stop_timeout_ms=2_000, live=False, standby=True)
    switched_at = time.monotonic()
    await apply(start_controller_of_replica(scene), state)
    await assert_ended(connections["proxy"])
    assert time.monotonic() - switched_at >= 2 * 2


async def test_stopping_program_may_finish_its_calls_but_not_take_new_ones(
    scene: BypassNetwork,
) -> None:
    connections = await open_connections(scene, scene.start_controller())
    waiting, calling = connections["declared"], connections["undeclared"]
    waiting[0].send(b"slow")
    assert waiting[1].recv(4) == b"slow"
    await apply(start_controller_of_replica(scene), build_state(live=False, status="stopping"))

    async def has_call_failed() -> bool:
        with suppress(ConnectionError):
            assert_connected(*calling)
            return False
        return True

    await wait_until(has_call_failed)
    assert_connected(*waiting)


async def test_only_connections_with_recent_data_count_as_used(scene: BypassNetwork) -> None:
    controller = scene.start_controller()
    connections = await open_connections(scene, controller)

    async def is_idle() -> bool:
        return not await controller.select_recently_used({BACKEND, CALLER})

    async def is_used(connection: Connection) -> bool:
        assert_connected(*connection)
        return await controller.select_recently_used({BACKEND, CALLER}) == {BACKEND}

    await wait_until(lambda: is_used(connections["declared"]))
    await wait_until(is_idle)
    await wait_until(lambda: is_used(connections["proxy"]))


async def test_idle_connections_are_reset_after_a_reboot_that_the_state_does_not_show(
    scene: BypassNetwork,
) -> None:
    controller, node = scene.start_controller(), scene.containers.layouts[1]
    connections = await open_connections(scene, controller)
    del connections["proxy"]  # Envoy has its own keepalive
    await network_namespace_setup.remove_container_network(node, "c-2")
    await network_namespace_setup.ensure_container_network(node, "c-2", BACKEND)
    await apply(controller, build_state(), node.subnet)
    await assert_ended(*connections.values())


async def test_connections_on_any_port_and_by_address_end_with_a_lost_replica(
    scene: BypassNetwork,
) -> None:
    controller = scene.start_controller()
    connections = await open_connections(scene, controller)
    await network_namespace_setup.disconnect_from_dev_hub_bridge(scene.containers.layouts[1])
    state = build_state(status="lost", live=False)
    lost = replace(state.allocations["c-2"], id="db-1")
    state = with_alloc(replace(state, allocations={"db-1": lost}), "c-2", "app", CALLER, None)
    await apply(controller, state)
    await assert_ended(connections["undeclared"], connections["direct"])
