"""The forecasts for a node's failure or drain, and for a scaling, follow the scheduler's rules."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.language.spec import Volume
from reconciler.plan.deploy_plan import InsufficientCapacityError
from reconciler.plan.placement_forecasts import NodeForecaster, count_extra_replicas_that_fit
from tests.plan.cluster import GIB, PlanningCluster, make_service, make_three_node_cluster

VOLUMES = (Volume(name="data", path="/data", size_bytes=GIB),)


def find_stranded(
    cluster: PlanningCluster, *, is_drain: bool, free_bytes: int = GIB
) -> dict[str, str]:
    free = dict.fromkeys(cluster.state.nodes, free_bytes)
    forecaster = NodeForecaster(cluster.state, {"data": GIB}, free)
    return forecaster.find_stranded("node-1", is_drain=is_drain)


def deploy_on_first_node(*settings: dict[str, object], others: int = 2) -> PlanningCluster:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, memory_bytes=16 * GIB)
    for name, fields in zip("abc", settings, strict=False):
        cluster.deploy(make_service(name, **fields))
    for number in range(2, 2 + others):
        cluster.add_node(f"node-{number}", number)
    return cluster


@pytest.mark.parametrize(
    ("settings", "after_failure", "in_drain"),
    [
        ({}, "", ""),
        ({"per_node": True}, "", ""),
        ({"nodes": ("node-1",)}, "node-1 is down", "node-1 is draining"),
        ({"volumes": VOLUMES}, "volume data is on node-1, which is down", ""),
        ({"volumes": VOLUMES, "nodes": ("node-1",)}, "volume data is on", "runs only on nodes"),
        # The two other nodes have 16 GiB together, but neither has 9.
        ({"memory_bytes": 9 * GIB}, "the closest fit is node-2", "the closest fit is node-2"),
    ],
)
def test_service_is_named_with_the_reason_why_it_cannot_move(
    settings: dict[str, object], after_failure: str, in_drain: str
) -> None:
    cluster = deploy_on_first_node(settings)
    for is_drain, words in ((False, after_failure), (True, in_drain)):
        reason = find_stranded(cluster, is_drain=is_drain).get("a", "")
        assert (words in reason, bool(reason)) == (True, bool(words)), reason


def test_each_move_takes_capacity_from_the_next() -> None:
    large = {"memory_bytes": 5 * GIB}
    cluster = deploy_on_first_node(large, large, large | {"volumes": VOLUMES})
    assert list(find_stranded(cluster, is_drain=True)) == ["b"]


def test_volume_needs_disk_space_and_a_drained_node_is_no_lack_of_memory() -> None:
    cluster = deploy_on_first_node({}, {"volumes": VOLUMES}, others=1)
    assert "free disk space" in find_stranded(cluster, is_drain=True, free_bytes=1)["b"]
    cluster.submit(c.DrainNode("node-2"))
    assert find_stranded(cluster, is_drain=True) == dict.fromkeys("ab", "no node is ready")


@pytest.mark.parametrize("settings", [{}, {"nodes": ("node-2",)}, {"cpu_milli": 3_000}])
def test_plan_accepts_exactly_the_replicas_that_are_said_to_fit(
    settings: dict[str, object],
) -> None:
    cluster = make_three_node_cluster()
    spec = make_service("web", memory_bytes=3 * GIB, **settings)
    cluster.deploy(spec)
    replicas = 1 + count_extra_replicas_that_fit(cluster.state, spec)
    cluster.plan(replace(spec, replicas=replicas))
    with pytest.raises(InsufficientCapacityError):
        cluster.plan(replace(spec, replicas=replicas + 1))
