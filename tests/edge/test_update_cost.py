"""A change of one service costs the edge no Python code for each of the others."""

from __future__ import annotations

import random
import sys

import pytest
from msgspec.structs import replace

from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.edge.routing_table import exclude_endpoints_in_networks
from reconciler.edge.service_nat_builder import IncrementalServiceNat, build_service_nat
from reconciler.fsm.state import State
from reconciler.net.service_nat import has_removed_backends
from tests.edge.random_changes import _initial_state, _random_change
from tests.edge.states import service_spec, with_alloc, with_live_service


@pytest.mark.parametrize("seed", range(20))
def test_incremental_nat_rules_match_full_rebuild(seed: int) -> None:
    rng, state, avoided = random.Random(seed), _initial_state(), frozenset()
    config, rules, has_had_backends = IncrementalEdgeConfig(), IncrementalServiceNat(), False
    for number in range(400):
        state = _random_change(rng, state, number)
        if rng.random() < 0.03:
            avoided ^= {"10.77.1.0/26"}
        if rng.random() < 0.8:  # Envoy's table may lag behind the state
            config.update(state)
        if rng.random() < 0.7:  # a slow edge skips states
            table = exclude_endpoints_in_networks(config.table, avoided)
            nat = rules.update(state, table, avoided)
            assert nat == build_service_nat(state, table, avoided)
            has_had_backends |= bool(nat.backends)
    assert has_had_backends


@pytest.mark.parametrize("seed", range(3))
def test_incremental_envoy_resources_match_those_of_a_new_builder(seed: int) -> None:
    rng, state, ingress = random.Random(seed), _initial_state(), IngressConfig("127.0.0.1", 0)
    config, builder, results = IncrementalEdgeConfig(), XdsResourceBuilder(ingress), []
    for number in range(80):
        config.update(state := _random_change(rng, state, number))
        # A builder deliberately keeps old clusters for draining endpoints.
        clusters = tuple(
            replace(item, endpoints=()) if any(e.draining for e in item.endpoints) else item
            for item in config.table.clusters
        )
        table = replace(config.table, clusters=clusters, ports=())
        results.append((builder.build(table), XdsResourceBuilder(ingress).build(table)))
    for incremental, rebuilt in results:  # later builds must not modify earlier results
        assert incremental == rebuilt


def add_service(state: State, number: int, port: int | None) -> State:
    name, host = f"s{number}", f"{number // 200}.{number % 200 + 2}"
    state = with_live_service(state, service_spec(name, port), f"10.97.{host}")
    return with_alloc(state, f"{name}-1", name, f"10.77.{host}", port)


def count_lines_for_one_more_service(others: int) -> int:
    config, rules = IncrementalEdgeConfig(), IncrementalServiceNat()
    builder, state, lines = XdsResourceBuilder(IngressConfig("127.0.0.1", 80)), State(), 0

    def update():
        config.update(state)
        builder.build(config.table)
        return rules.update(state, config.table, frozenset())

    def count_line(frame, event, _arg):
        nonlocal lines
        lines += event == "line"
        return count_line if frame.f_globals.get("__name__", "").startswith("reconciler") else None

    for number in range(others):
        state = add_service(state, number, 80 if number % 2 else None)
    before, previous = update(), sys.gettrace()
    state = add_service(state, others, 80)
    sys.settrace(count_line)
    try:
        after = update()
        assert not has_removed_backends(before, after)
        assert len(after.bypass_backends - before.bypass_backends) == 1
    finally:
        sys.settrace(previous)
    return lines


def test_envoy_resources_and_nat_rules_cost_the_same_beside_400_services() -> None:
    few, many = map(count_lines_for_one_more_service, (40, 400))
    assert 0 < many <= few
