"""Tests that incremental updates give the same table and zone as a full rebuild."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.edge.routing_table import allocation_endpoint, build_edge_routing_table
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Preview, PreviewSettings, UiSettings
from reconciler.language.spec import (
    ListenPortSpec,
    ProjectAlias,
    Route,
    ServiceSpec,
    TrafficSplitShare,
)
from tests.edge.dns.lookups import build_dns_zone
from tests.edge.states import (
    service_spec,
    with_alloc,
    with_live_service,
    with_pending_service,
    without_service,
)
from tests.sim.scale.meter import CostMeter

STATUSES = ("pending", "starting", "running", "healthy", "stopping", "stopped", "failed", "lost")
LIVE_SERVICE_NAMES = ("web", "api", "worker")
SERVICE_NAMES = (*LIVE_SERVICE_NAMES, "new")


def _initial_state() -> State:
    state = State()
    for number, name in enumerate(LIVE_SERVICE_NAMES, 1):
        port = None if name == "worker" else 80
        state = with_live_service(state, service_spec(name, port), f"10.97.0.{number}")
    return with_pending_service(state, service_spec("new"), "10.97.0.4", "d-1")


def _random_spec(rng: random.Random, name: str) -> ServiceSpec:
    """Return a spec whose hosts and ports may collide with those of other services."""
    routes = [
        Route(
            host=rng.choice(("a.example.com", "b.example.com", "*")),
            path=rng.choice(("/", "/api")),
            split=(TrafficSplitShare(rng.choice(SERVICE_NAMES), 10),) * rng.randrange(2),
        )
        for _ in range(rng.randrange(3))
    ]
    listens = (ListenPortSpec(protocol="tcp", port=rng.choice((25, 53))),) * rng.randrange(2)
    return replace(
        service_spec(name, rng.choice((None, 80, 81)), *routes),
        listens=listens,
        project=rng.choice((None, ProjectAlias("shop", "app"), ProjectAlias("blog", name))),
        aliases=rng.choice(((), ("db",))),
        hostname=rng.choice(("", "mq")),
    )


def _random_config_change(rng: random.Random, state: State) -> State:
    """Change a service, a deploy or a setting of the cluster."""
    name = rng.choice(SERVICE_NAMES)
    vip = f"10.97.0.{SERVICE_NAMES.index(name) + 1}"
    match rng.randrange(9):
        case 0:
            return without_service(state, name)
        case 1:
            # In a real log, a deploy's changes are fixed before it has allocations.
            replaced = state.deploys["d-1"].changes[0].service
            copies = {k: replace(a) for k, a in state.allocations.items() if a.service == replaced}
            state = replace(state, allocations={**state.allocations, **copies})
            return with_pending_service(state, _random_spec(rng, name), vip, "d-1")
        case 2:
            deploy = state.deploys["d-1"]
            change = replace(
                deploy.changes[0], strategy="recreate", batch=1, watch_ms=rng.randrange(2)
            )
            vacated = ((change.service, 0),) * rng.randrange(2)
            deploy = replace(
                deploy, changes=(change,), vacated=vacated, committed=rng.random() < 0.3
            )
            return replace(
                state, deploys={"d-1": deploy}, oldest_watched_deploy_id=rng.choice(("", "d-1"))
            )
        case 3:
            return replace(state, ui_settings=UiSettings(host=rng.choice(("", "a.example.com"))))
        case 4:
            preview = Preview(parent_source="app", ref="branch", slug="branch")
            return replace(state, preview_sources=rng.choice(({}, {"preview": preview})))
        case 5:
            settings = PreviewSettings(host="*.example.com", auth=rng.choice(("", "logins")))
            return replace(state, previews=rng.choice(({}, {"app": settings})))
        case _:
            state = with_live_service(state, _random_spec(rng, name), vip)
            service = replace(state.services[name], owner=rng.choice(("manual", "preview")))
            return replace(state, services={**state.services, name: service})


def _random_change(rng: random.Random, state: State, number: int) -> State:
    """Apply one random change to the state, possibly one that a real log would not contain."""
    allocations = dict(state.allocations)
    alloc_ids = sorted(allocations)
    match rng.randrange(11):
        case 8 | 9 | 10:
            return _random_config_change(rng, state)
        case 0 if alloc_ids:
            del allocations[rng.choice(alloc_ids)]
        case 1 if state.services:
            name = rng.choice(sorted(state.services))
            service = state.services[name]
            services = {**state.services, name: replace(service, live=0 if service.live else 1)}
            return replace(state, services=services)
        case 2:
            return replace(state, active_deploy=rng.choice(("", "d-1")))
        case 3 | 4:
            name = rng.choice(SERVICE_NAMES)
            allocations[f"{name}-{number}"] = Allocation(
                id=f"{name}-{number}",
                service=name,
                revision=1,
                slot=0,
                node="node-1",
                address=f"10.77.1.{number % 250 + 2}",
                deploy=rng.choice(("", "d-1")),
                image="x",
                digest="y",
                port=None if name == "worker" else 80,
                cpu_milli=1,
                memory_bytes=1,
                live=rng.random() < 0.5,
            )
        case _ if alloc_ids:
            key = rng.choice(alloc_ids)
            allocations[key] = replace(
                allocations[key],
                status=rng.choice(STATUSES),
                live=rng.random() < 0.7,
                routed=rng.random() < 0.5,
                started_ms=1,
                healthy_ms=rng.randrange(3),
            )
        case _:
            return state
    return replace(state, allocations=allocations)


@pytest.mark.parametrize("seed", range(10))
def test_incremental_updates_match_full_rebuild(seed: int) -> None:
    rng, config, state = random.Random(seed), IncrementalEdgeConfig(), _initial_state()
    for number in range(300):
        state = _random_change(rng, state, number)
        if rng.random() < 0.7:  # a slow edge skips states
            config.update(state)
            assert config.table == build_edge_routing_table(state)
            assert config.zone == build_dns_zone(state)


def test_new_service_has_a_dns_name_while_any_replica_is_healthy() -> None:
    state, config = _initial_state(), IncrementalEdgeConfig()
    for number, status, has_name in (
        (1, "running", False),
        (1, "healthy", True),
        (2, "healthy", True),
        (1, "failed", True),
        (2, "failed", False),
    ):
        alloc = (f"new-{number}", "new", f"10.77.1.{number}", 80, status)
        state = with_alloc(state, *alloc, live=False, routed=False, deploy="d-1")
        config.update(state)
        assert ("new" in config.zone.services) is has_name


@pytest.mark.parametrize("service", ["web", "new"])
def test_work_for_a_healthy_replica_does_not_grow_with_other_allocations(service: str) -> None:
    def count_executed_lines(other_allocations: int) -> int:
        state, config = _initial_state(), IncrementalEdgeConfig()
        for number in range(other_allocations):
            spec = replace(service_spec(f"s{number}"), project=ProjectAlias(f"p{number % 20}", "s"))
            state = with_live_service(state, spec, f"10.97.1.{number}")
            state = with_alloc(state, f"s{number}-1", spec.name, f"10.77.3.{number}")
            state = with_alloc(state, f"api-{number}", "api", f"10.77.2.{number}")
        config.update(state)
        state = with_alloc(state, "one", service, "10.77.1.2", live=service == "web", deploy="d-1")
        meter = CostMeter(count_lines=True)
        meter.charge("edge", lambda: config.update(state))
        assert config.zone == build_dns_zone(state)
        return meter.totals["edge"]

    assert count_executed_lines(200) == count_executed_lines(20)


def test_unchanged_service_is_not_recomputed() -> None:
    state, config = _initial_state(), IncrementalEdgeConfig()
    config.update(state)
    before = config.table
    alloc = Allocation(
        id="web-1",
        service="web",
        revision=1,
        slot=0,
        node="n",
        address="10.77.1.9",
        deploy="",
        image="x",
        digest="y",
        port=80,
        cpu_milli=1,
        memory_bytes=1,
        live=True,
        status="healthy",
    )
    config.update(replace(state, allocations={alloc.id: alloc}))
    api = [next(c for c in t.clusters if c.service == "api") for t in (before, config.table)]
    assert api[0] is api[1]


@pytest.mark.parametrize(("healthy_ms", "gets"), [(4, False), (5, False), (6, True)])
def test_restarted_allocation_gets_no_traffic_until_it_was_healthy(
    healthy_ms: int, gets: bool
) -> None:
    alloc = Allocation(
        id="web-1",
        service="web",
        revision=1,
        slot=0,
        node="node-1",
        address="10.77.1.2",
        deploy="",
        image="x",
        digest="y",
        port=80,
        cpu_milli=1,
        memory_bytes=1,
        live=True,
        status="running",
        started_ms=5,
        healthy_ms=healthy_ms,
    )
    assert (allocation_endpoint(_initial_state(), alloc) is not None) is gets
