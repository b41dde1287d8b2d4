"""Which allocations receive the undeclared ports of a service's address."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.edge.service_nat_controller import build_service_nat
from reconciler.fsm.state import State
from reconciler.language.spec import ListenPortSpec
from reconciler.net.service_nat import ServiceNat
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.fsm.machine import make_cluster

VIP = "10.97.0.1"


def nat_for(state: State) -> ServiceNat:
    return build_service_nat(state, build_edge_routing_table(state))


@pytest.mark.parametrize("port", [80, None])
def test_only_healthy_live_allocations_are_backends(port: int | None) -> None:
    state = with_live_service(State(), service_spec("app", port), VIP)
    state = with_alloc(state, "old", "app", "10.77.1.2", port, "stopping", live=False)
    state = with_alloc(state, "next", "app", "10.77.1.3", port, live=False, routed=False)
    state = with_alloc(state, "booting", "app", "10.77.1.4", port, "starting")
    assert nat_for(state) == ServiceNat()
    state = with_alloc(state, "live", "app", "10.77.1.5", port)
    assert nat_for(state).backends == {VIP: ("10.77.1.5",)}


def test_declared_ports_stay_with_envoy() -> None:
    spec = replace(service_spec("app"), listens=(ListenPortSpec(protocol="udp", port=5353, to=53),))
    state = with_alloc(with_live_service(State(), spec, VIP), "a", "app", "10.77.1.2")
    assert nat_for(state).proxied == {(VIP, "tcp", 80), (VIP, "udp", 53)}


def test_worker_on_an_unresponsive_node_is_avoided() -> None:
    state = with_live_service(State(), service_spec("app", None), VIP)
    for node in (1, 2):
        state = with_alloc(state, f"app-{node}", "app", f"10.77.{node}.2", None)
    nat = build_service_nat(state, build_edge_routing_table(state), frozenset({"10.77.2.0/24"}))
    assert nat.backends == {VIP: ("10.77.1.2",)}


def test_service_without_a_port_has_an_address_that_reaches_its_replica() -> None:
    state = with_live_service(make_cluster(2).state, service_spec("app", None), VIP)
    state = with_alloc(state, "a", "app", "10.77.1.2", None)
    config = IncrementalEdgeConfig()
    config.update(state)
    assert config.zone.services["app"].vip == VIP
    assert nat_for(state).backends == {VIP: ("10.77.1.2",)}


def test_port_bypasses_envoy_only_while_one_replica_serves() -> None:
    state = with_live_service(State(), service_spec("app"), VIP)
    state = with_alloc(state, "old", "app", "10.77.1.2", 80, "stopping", live=False)
    assert not nat_for(state).bypassed
    state = with_alloc(state, "a", "app", "10.77.2.3")
    assert nat_for(state).bypassed == {(VIP, 80)}
    assert nat_for(state).bypass_backends == {"10.77.2.3"}
    assert not nat_for(with_alloc(state, "b", "app", "10.77.1.4")).bypassed
    table = build_edge_routing_table(state)
    held = replace(table, clusters=(replace(table.clusters[0], held=True),))
    assert not build_service_nat(state, held).bypassed


def test_port_without_a_replica_reaches_envoy_only_while_a_deploy_holds_it() -> None:
    spec = replace(service_spec("app"), listens=(ListenPortSpec(protocol="tcp", port=2222, to=22),))
    state = with_live_service(State(), spec, VIP)
    state = with_alloc(state, "old", "app", "10.77.1.2", 80, "stopping", live=False)
    assert nat_for(state) == ServiceNat()
    table = build_edge_routing_table(state)
    held = replace(table, clusters=(replace(table.clusters[0], held=True),))
    ports = frozenset({(VIP, "tcp", 80), (VIP, "tcp", 22)})
    assert build_service_nat(state, held) == ServiceNat(proxied=ports)


def test_envoy_does_not_accept_for_replicas_that_are_all_unhealthy_or_silent() -> None:
    state = with_live_service(State(), service_spec("app"), VIP)
    state = with_alloc(with_alloc(state, "a", "app", "10.77.2.2"), "b", "app", "10.77.2.3")
    table = build_edge_routing_table(state)
    assert not build_service_nat(state, table).bypassed
    assert build_service_nat(state, table, frozenset({"10.77.2.0/24"})).bypassed == {(VIP, 80)}
    failing = {
        name: replace(alloc, status="running", started_ms=1, healthy_ms=2)
        for name, alloc in state.allocations.items()
    }
    nat = nat_for(replace(state, allocations=failing))
    assert nat.bypass_backends == {"10.77.2.2", "10.77.2.3"}


def test_port_stays_with_envoy_if_envoy_changes_the_connection() -> None:
    listens = (
        ListenPortSpec(protocol="tcp", port=2222, to=22),
        ListenPortSpec(protocol="tcp", port=2525, to=25, proxy_protocol="v2"),
        ListenPortSpec(protocol="udp", port=5353, to=53),
    )
    state = with_live_service(State(), replace(service_spec("app"), listens=listens), VIP)
    assert nat_for(with_alloc(state, "a", "app", "10.77.1.2")).bypassed == {(VIP, 80), (VIP, 22)}
    assert nat_for(with_alloc(state, "a", "app", "10.77.1.2", 8080)).bypassed == {(VIP, 22)}
