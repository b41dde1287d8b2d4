"""Warnings about a second copy of a service that would not fit into the measured memory."""

from __future__ import annotations

import pytest

from reconciler.executor.leader.memory_warnings import (
    warn_about_future_copies,
    warn_about_planned_copies,
)
from reconciler.executor.rpc.resource_usage import ContainerMemoryUsage, ResourceUser
from tests.plan.cluster import PlanningCluster, make_service

MB = 10**6


def list_warnings(free_mb: list[int], temporary_mb: int = 0, **fields: object) -> list[str]:
    """Return the warnings about replicas that use 450M, after comparing status and plan."""
    cluster = PlanningCluster()
    for number in range(1, len(free_mb) + 1):
        cluster.add_node(f"node-{number}", number, cpu_milli=1000)
    fields = {"memory_bytes": 256 * MB, "memory_max_bytes": 2000 * MB, **fields}
    cluster.deploy(make_service("api", **fields))
    state = cluster.state
    usage = {}
    for node, free in zip(sorted(state.nodes), free_mb, strict=True):
        users = [
            ResourceUser("container", a.id, 450 * MB) for a in state.active_allocs_on_node(node)
        ]
        users.append(ResourceUser("container", "task-run", temporary_mb * MB))
        usage[node] = ContainerMemoryUsage(free * MB, tuple(users))
    warnings = list(warn_about_future_copies(state, usage))
    update = cluster.plan(make_service("api", user="new", **fields))
    assert list(warn_about_planned_copies(state, update, usage)) == warnings
    assert not list(warn_about_planned_copies(state, update, {}))
    without_restart = cluster.plan(make_service("api", bake_ms=5, **fields))
    assert not list(warn_about_planned_copies(state, without_restart, usage))
    return warnings


@pytest.mark.parametrize(
    ("free_mb", "fields", "is_warned"),
    [
        ([449], {}, True),
        ([450], {}, False),
        ([0], {"temporary_mb": 450}, False),
        ([0, 450], {}, False),
        ([450, 0], {}, True),
        ([0], {"strategy": "recreate"}, False),
        ([0], {"singleton": True}, False),
        ([899], {"replicas": 2}, True),
        ([450], {"replicas": 2, "strategy": "rolling"}, False),
        ([449], {"replicas": 2, "strategy": "rolling"}, True),
        ([0, 0], {"replicas": 2, "max_unavailable": 1}, True),
        ([0, 0], {"replicas": 2, "max_unavailable": 1, "cpu_milli": 600}, False),
    ],
)
def test_warning_needs_a_second_copy_on_a_node_without_room(free_mb, fields, is_warned):
    assert bool(list_warnings(free_mb, **fields)) == is_warned


@pytest.mark.parametrize(
    ("fields", "size"),
    [({}, "500M"), ({"memory_max_bytes": 470 * MB}, "470M"), ({"memory_bytes": 600 * MB}, "600M")],
)
def test_advised_memory_is_between_the_reservation_and_the_limit(fields, size):
    (warning,) = list_warnings([0], **fields)
    assert f'set memory = "{size}" and strategy = "recreate"' in warning


@pytest.mark.parametrize(
    ("fields", "is_advised"),
    [
        ({}, True),
        ({"replicas": 1}, False),
        ({"max_unavailable": 1}, True),
        ({"memory_bytes": 500 * MB}, True),
        ({"max_unavailable": 1, "memory_bytes": 500 * MB}, False),
    ],
)
def test_max_unavailable_is_not_advised_again_if_it_has_not_helped(fields, is_advised):
    (warning,) = list_warnings([0], **{"replicas": 2} | fields)
    assert ("try max_unavailable" in warning) == is_advised
