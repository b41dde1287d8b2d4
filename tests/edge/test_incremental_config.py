"""Tests that incremental updates give the same table and zone as a full rebuild."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.edge.routing_table import allocation_endpoint, build_edge_routing_table
from reconciler.fsm.state_records import Allocation
from reconciler.language.spec import ProjectAlias
from tests.edge.dns.lookups import build_dns_zone
from tests.edge.random_changes import _initial_state, _random_change
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.sim.scale.meter import CostMeter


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
