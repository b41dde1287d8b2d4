"""A fault that mill has diagnosed comes before the failures that follow from it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import group_by_root_cause
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.fsm import commands as c
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.fsm.state_records import Source
from reconciler.language.spec import Volume
from tests.alarms.active_alarms import active_alarms
from tests.plan.cluster import PlanningCluster, make_routes, make_service, make_three_node_cluster


def deploy_failing_web(database_owner: str) -> PlanningCluster:
    """Return a cluster in which `web` fails requests, and does not declare that it needs `db`."""
    cluster = make_three_node_cluster()
    for name in ("app", "other"):
        cluster.submit(c.PutSource(Source(name=name, url=f"file:///{name}")))
    volume = Volume(name="db", path="/data", size_bytes=10**9)
    cluster.deploy(make_service("db", volumes=(volume,), nodes=("node-1",)), owner=database_owner)
    cluster.deploy(
        make_service("web", routes=make_routes("a.test"), nodes=("node-3",)), owner="app"
    )
    episode = HttpErrorEpisode(since_ms=1, errors=50, requests=100)
    cluster.state = replace(cluster.state, http_errors={"web": episode})
    return cluster


def list_root_causes(cluster: PlanningCluster, **nodes: ReportedNodeHealth) -> list[str]:
    reports = {name.replace("_", "-"): health for name, health in nodes.items()}
    alarms = active_alarms(cluster, AlarmEvaluationInputs(nodes=reports)).values()
    return [group[0].id for group in group_by_root_cause(alarms) if group[0].severity == "now"]


@pytest.mark.parametrize(
    ("owner", "roots"), [("app", ["node:node-1"]), ("other", ["node:node-1", "errors:web"])]
)
def test_outage_of_a_database_explains_the_errors_of_its_own_source(
    owner: str, roots: list[str]
) -> None:
    cluster = deploy_failing_web(owner)
    cluster.submit(c.SetNodeStatus("node-1", "down"))
    assert list_root_causes(cluster) == roots


@pytest.mark.parametrize("node", ["node_1", "node_2"])
def test_containerd_at_either_end_of_a_move_explains_the_outage(node: str) -> None:
    cluster = deploy_failing_web("app")
    cluster.submit(c.MoveVolumes(("db",), "node-2"))
    assert list_root_causes(cluster) == ["service:db"]
    roots = list_root_causes(cluster, **{node: ReportedNodeHealth(runtime_error="no response")})
    assert roots == [f"runtime:{node.replace('_', '-')}"]


def test_lost_replica_of_a_dependency_does_not_explain_an_outage():
    cluster = make_three_node_cluster()
    cluster.deploy(
        make_service("api", replicas=2, nodes=("node-1", "node-2")),
        make_service("web", depends_on=("api",), nodes=("node-3",)),
    )
    (web,) = cluster.state.active_allocs_of_service("web")
    unhealthy = replace(web, status="running", reason="unhealthy: no response")
    allocations = {**cluster.state.allocations, web.id: unhealthy}
    cluster.state = replace(cluster.state, allocations=allocations)
    cluster.submit(c.SetNodeStatus("node-1", "down"))
    alarms = active_alarms(cluster, AlarmEvaluationInputs())
    assert alarms["service:api"].cause == "node:node-1"
    assert alarms["service:web"].cause != "service:api"
