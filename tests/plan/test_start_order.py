"""The start order of services with dependencies."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.plan.deploy_plan import (
    find_cycle,
    group_by_dependency_level,
    longest_dependency_chain_duration_ms,
)

names = st.sampled_from([f"s{n}" for n in range(8)])
graphs = st.dictionaries(names, st.lists(names, max_size=4, unique=True).map(tuple))


def test_each_level_depends_only_on_earlier_levels():
    graph = {"web": ("api", "cache"), "api": ("db",), "cache": (), "db": ()}
    assert group_by_dependency_level(graph) == (("cache", "db"), ("api",), ("web",))


def test_external_dependency_counts_as_satisfied():
    assert group_by_dependency_level({"web": ("elsewhere",)}) == (("web",),)


def test_cycle_is_reported_with_full_path():
    assert find_cycle({"a": ("b",), "b": ("c",), "c": ("b",)}) == ("b", "c", "b")
    assert find_cycle({"a": ("a",)}) == ("a", "a")
    assert find_cycle({"a": ("b", "c"), "b": ("d",), "c": ("d",), "d": ()}) == ()


def test_chain_of_1000_services_does_not_overflow_the_stack():
    chain = {f"s{n:04}": (f"s{n + 1:04}",) for n in range(1000)}
    assert find_cycle(chain) == ()
    assert len(group_by_dependency_level(chain)) == 1000
    chain["s1000"] = ("s0000",)
    assert len(find_cycle(chain)) == 1002


def test_critical_path_is_longest_chain_not_total():
    graph = {"web": ("api", "cache"), "api": ("db",), "cache": (), "db": ()}
    weight = {"web": 10, "api": 20, "cache": 500, "db": 40}
    assert longest_dependency_chain_duration_ms(graph, weight.__getitem__) == 510


@pytest.mark.slow
@given(graphs)
def test_levels_contain_every_service_unless_there_is_a_cycle(graph):
    placed = [name for level in group_by_dependency_level(graph) for name in level]
    assert len(placed) == len(set(placed))
    found_cycle = find_cycle(graph)
    acyclic = {
        name: tuple(n for n in dependencies if n != name) for name, dependencies in graph.items()
    }
    if find_cycle(acyclic):
        assert set(placed) < set(graph)
    else:
        assert set(placed) == set(graph)
    if found_cycle:
        assert found_cycle[0] == found_cycle[-1]
        assert all(after in graph[before] for before, after in pairwise(found_cycle))


@pytest.mark.slow
@given(graphs)
def test_no_service_starts_before_its_dependencies(graph):
    level_of = {
        name: n for n, level in enumerate(group_by_dependency_level(graph)) for name in level
    }
    for name, level in level_of.items():
        assert all(level_of[n] < level for n in graph[name] if n in level_of and n != name)
