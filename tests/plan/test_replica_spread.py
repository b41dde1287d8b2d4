"""The warning about replicas that share one node."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.language.spec import Volume
from reconciler.plan.replica_spread import unspread_service_warnings
from tests.alarms.active_alarms import active_alarms
from tests.plan.cluster import GIB, PlanningCluster, make_service


def deploy_before_second_node(**fields: object) -> PlanningCluster:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, memory_bytes=8 * GIB)
    cluster.deploy(make_service("web", **{"replicas": 2, **fields}))
    cluster.add_node("node-2", 2, memory_bytes=GIB)
    return cluster


def test_replicas_on_one_node_are_a_warning_without_an_alarm_until_they_are_replaced() -> None:
    cluster = deploy_before_second_node()
    (warning,) = unspread_service_warnings(cluster.state)
    assert warning.endswith("node-2 could take one; spread them with: mill restart web")
    assert active_alarms(cluster) == {}
    cluster.deploy(make_service("web", replicas=2, port=81))
    assert not list(unspread_service_warnings(cluster.state))


@pytest.mark.parametrize(
    "fields",
    [
        {"replicas": 1},
        {"nodes": ("node-1",)},
        {"memory_bytes": 2 * GIB},
        {"volumes": (Volume(name="data", path="/data", size_bytes=GIB),)},
    ],
)
def test_service_that_cannot_spread_gets_no_warning(fields: dict[str, object]) -> None:
    assert not list(unspread_service_warnings(deploy_before_second_node(**fields).state))


def test_drained_node_is_not_suggested() -> None:
    cluster = deploy_before_second_node()
    cluster.submit(c.DrainNode("node-2"))
    assert not list(unspread_service_warnings(cluster.state))
