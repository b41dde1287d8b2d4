"""Tests of computing the edge table and DNS zone from a state."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.edge.dns import control_messages as dns
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
    build_edge_routing_table,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AllocStatus
from reconciler.language.spec import Route, TrafficSplitShare
from tests.edge.dns.lookups import build_dns_zone
from tests.edge.states import (
    service_spec,
    with_alloc,
    with_live_service,
    with_pending_service,
    without_service,
)

WEB = service_spec("web", 80, Route(host="app.example.com"))


def web_state() -> State:
    return with_alloc(
        with_live_service(State(), WEB, "10.97.0.1"), "web-aaaaaa", "web", "10.77.1.2"
    )


def test_live_healthy_allocation_is_an_endpoint() -> None:
    table = build_edge_routing_table(web_state())
    assert table.clusters == (
        UpstreamCluster("web", (UpstreamEndpoint("10.77.1.2", 80, alloc="web-aaaaaa"),)),
    )
    assert table.addresses == (VirtualAddress("10.97.0.1", 80, "web"),)
    assert table.hosts == (HostRoutes("app.example.com", (PathRoute("/", "web"),)),)


def test_traffic_split_includes_only_live_services_with_a_port() -> None:
    shares = tuple(TrafficSplitShare(name, 10) for name in ("new", "soon", "worker"))
    state = with_live_service(
        web_state(), service_spec("web", 80, Route(host="a", split=shares)), "10.97.0.1"
    )
    state = with_live_service(state, service_spec("worker", None), "10.97.0.2")
    state = with_pending_service(state, service_spec("soon"), "10.97.0.3", "d1")
    assert build_edge_routing_table(state).hosts[0].paths[0].split == ()
    state = with_live_service(state, service_spec("new"), "10.97.0.4")
    assert build_edge_routing_table(state).hosts[0].paths[0].split == (("new", 10),)


def test_allocation_of_uncommitted_deploy_gets_no_traffic() -> None:
    state = with_alloc(
        web_state(), "web-bbbbbb", "web", "10.77.2.2", live=False, routed=False, deploy="d-9"
    )
    assert build_edge_routing_table(state) == build_edge_routing_table(web_state())


def test_unhealthy_allocation_is_removed_but_route_stays() -> None:
    for status in ("pending", "pulling", "starting", "running", "failed", "lost", "stopped"):
        state = with_alloc(web_state(), "web-aaaaaa", "web", "10.77.1.2", status=status)
        table = build_edge_routing_table(state)
        assert table.clusters == (UpstreamCluster("web"),)
        assert table.hosts == build_edge_routing_table(web_state()).hosts


def test_stopping_allocation_drains_only_if_it_was_routed() -> None:
    state = with_alloc(web_state(), "web-aaaaaa", "web", "10.77.1.2", status="stopping", live=False)
    state = with_alloc(
        state, "web-bbbbbb", "web", "10.77.1.3", status="stopping", live=False, routed=False
    )
    state = with_alloc(state, "web-cccccc", "web", "10.77.1.4")
    assert build_edge_routing_table(state).clusters == (
        UpstreamCluster(
            "web",
            (
                UpstreamEndpoint("10.77.1.2", 80, draining=True, alloc="web-aaaaaa"),
                UpstreamEndpoint("10.77.1.4", 80, alloc="web-cccccc"),
            ),
        ),
    )


def test_new_service_gets_address_before_commit_and_routes_after() -> None:
    state = with_pending_service(State(), WEB, "10.97.0.1", "d-5")
    state = with_alloc(
        state, "web-aaaaaa", "web", "10.77.1.2", live=False, routed=True, deploy="d-5"
    )
    table = build_edge_routing_table(state)
    assert table.clusters == (
        UpstreamCluster("web", (UpstreamEndpoint("10.77.1.2", 80, alloc="web-aaaaaa"),)),
    )
    assert table.addresses == (VirtualAddress("10.97.0.1", 80, "web"),)
    assert table.hosts == ()


def test_new_service_ignores_allocations_of_another_deploy() -> None:
    state = with_pending_service(State(), WEB, "10.97.0.1", "d-5")
    state = with_alloc(
        state, "web-aaaaaa", "web", "10.77.1.2", live=False, routed=True, deploy="d-4"
    )
    assert build_edge_routing_table(state).clusters == (UpstreamCluster("web"),)


def test_removed_service_keeps_only_draining_endpoints() -> None:
    state = with_alloc(web_state(), "web-aaaaaa", "web", "10.77.1.2", status="stopping", live=False)
    table = build_edge_routing_table(without_service(state, "web"))
    assert table.clusters == (
        UpstreamCluster(
            "web", (UpstreamEndpoint("10.77.1.2", 80, draining=True, alloc="web-aaaaaa"),)
        ),
    )
    assert table.addresses == ()
    assert table.hosts == ()
    ended = with_alloc(
        state, "web-aaaaaa", "web", "10.77.1.2", status="stopped", live=False, routed=False
    )
    assert build_edge_routing_table(without_service(ended, "web")).clusters == ()


def test_worker_without_port_is_not_in_table() -> None:
    state = with_live_service(State(), service_spec("worker", None), "10.97.0.1")
    state = with_alloc(state, "worker-aaaaaa", "worker", "10.77.1.2", None)
    assert build_edge_routing_table(state) == build_edge_routing_table(State())


def test_paths_sort_longest_first_and_hosts_most_specific_first() -> None:
    routes = (
        Route(host="*", path="/"),
        Route(host="*.example.com", path="/"),
        Route(host="*.eu.example.com", path="/"),
        Route(host="App.example.com", path="/"),
        Route(host="app.example.com", path="/api/v2", strip_prefix=True),
        Route(host="app.example.com", path="/api/", websocket=True),
    )
    hosts = build_edge_routing_table(
        with_live_service(State(), service_spec("web", 80, *routes), "10.97.0.1")
    ).hosts
    assert [host.host for host in hosts] == [
        "app.example.com",
        "*.eu.example.com",
        "*.example.com",
        "*",
    ]
    assert hosts[0].paths == (
        PathRoute("/api/v2", "web", strip_prefix=True),
        PathRoute("/api", "web", websocket=True),
        PathRoute("/", "web"),
    )


def test_duplicate_route_goes_to_first_service_by_name() -> None:
    state = with_live_service(
        State(), service_spec("b", 80, Route(host="x.example.com")), "10.97.0.1"
    )
    state = with_live_service(
        state, service_spec("a", 80, Route(host="X.example.com")), "10.97.0.2"
    )
    assert build_edge_routing_table(state).hosts == (
        HostRoutes("x.example.com", (PathRoute("/", "a"),)),
    )


AllocParams = tuple[str, int, AllocStatus, bool, bool]
SERVICE_NAMES = st.sampled_from(["a", "b", "c", "d"])
ALLOCS = st.tuples(
    SERVICE_NAMES,
    st.integers(2, 9),
    st.sampled_from(["pending", "running", "healthy", "stopping", "stopped", "lost"]),
    st.booleans(),
    st.booleans(),
)
ROUTES = st.tuples(
    st.sampled_from(["*", "*.x.org", "a.x.org", "b.org"]), st.sampled_from(["/", "/a", "/a/b"])
)


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.dictionaries(SERVICE_NAMES, st.lists(ROUTES, max_size=4)),
    st.lists(ALLOCS, max_size=12),
    st.randoms(use_true_random=False),
)
def test_table_is_independent_of_insertion_order(
    services: dict[str, list[tuple[str, str]]], allocs: list[AllocParams], random: Random
) -> None:
    def build(
        service_names: list[str], numbered: list[tuple[int, AllocParams]]
    ) -> EdgeRoutingTable:
        state = State()
        for name in service_names:
            routes = (Route(host=host, path=path) for host, path in services[name])
            state = with_live_service(
                state, service_spec(name, 80, *routes), f"10.97.0.{ord(name)}"
            )
        for number, (name, node, status, live, routed) in numbered:
            state = with_alloc(
                state,
                f"{name}-{number}",
                name,
                f"10.77.{node}.{number}",
                status=status,
                live=live,
                routed=routed,
            )
        return build_edge_routing_table(state)

    names, numbered = sorted(services), list(enumerate(allocs))
    table = build(names, numbered)
    random.shuffle(names)
    random.shuffle(numbered)
    assert build(names, numbered) == table
    serving = {
        (f"10.77.{node}.{number}", 80)
        for number, (name, node, status, live, _) in enumerate(allocs)
        if status == "healthy" and live
    }
    actual = {(e.ip, e.port) for c in table.clusters for e in c.endpoints if not e.draining}
    assert actual == serving
    clusters = {cluster.service for cluster in table.clusters}
    assert {path.service for host in table.hosts for path in host.paths} <= clusters
    assert {address.service for address in table.addresses} <= clusters
    claims = [(host.host, path.path) for host in table.hosts for path in host.paths]
    assert len(claims) == len(set(claims))


def test_service_gets_dns_name_when_first_healthy_and_keeps_it() -> None:
    new = with_pending_service(State(), WEB, "10.97.0.1", "d-5")
    starting = with_alloc(
        new,
        "web-aaaaaa",
        "web",
        "10.77.1.2",
        status="starting",
        live=False,
        routed=False,
        deploy="d-5",
    )
    assert build_dns_zone(starting).services == {}
    assert build_dns_zone(starting).allocations == {
        "web-aaaaaa": dns.DnsAllocationRecord("10.77.1.2", "web")
    }
    healthy = with_alloc(new, "web-aaaaaa", "web", "10.77.1.2", live=False, deploy="d-5")
    assert build_dns_zone(healthy).services == {"web": dns.DnsServiceRecord("10.97.0.1", 80)}
    unhealthy = with_alloc(web_state(), "web-aaaaaa", "web", "10.77.1.2", status="running")
    assert build_dns_zone(unhealthy).services == {"web": dns.DnsServiceRecord("10.97.0.1", 80)}


def test_stopped_allocation_has_no_dns_name_and_worker_has_no_port() -> None:
    state = with_live_service(State(), service_spec("worker", None), "10.97.0.9")
    state = with_alloc(state, "worker-aaaaaa", "worker", "10.77.1.3", None)
    state = with_alloc(state, "worker-bbbbbb", "worker", "10.77.1.4", None, status="stopped")
    assert build_dns_zone(state).services == {"worker": dns.DnsServiceRecord("10.97.0.9", None)}
    assert set(build_dns_zone(state).allocations) == {"worker-aaaaaa"}
