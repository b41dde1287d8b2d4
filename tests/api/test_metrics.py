"""Tests for the metrics endpoint, parsed with the Prometheus client library."""

from __future__ import annotations

import httpx
import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from reconciler.alarms.inputs import ReportedNodeHealth
from reconciler.errors import Unavailable
from reconciler.executor.agent.metrics import ContainerUsageSample, NodeMetrics
from reconciler.executor.rpc.messages import MachineFault
from reconciler.fsm import commands as c
from reconciler.language.spec import Route
from tests.api.cluster import ApiTestCluster, complete_deploy


@pytest.fixture
async def metrics(cluster: ApiTestCluster, api: httpx.AsyncClient) -> dict[str, dict[str, float]]:
    node = cluster.nodes[0]
    node.deploys.routes["web"] = (Route(host="app.example.com"),)
    await complete_deploy(cluster)
    (alloc,) = node.state.allocations
    await node.ledger.propose_command(
        c.SetAllocStatus(alloc=alloc, status="running", was="healthy", reason='it said "no"\n\\')
    )
    response = await api.get("/v1/metrics")
    assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    return {
        family.name: {" ".join(sample.labels.values()): sample.value for sample in family.samples}
        for family in text_string_to_metric_families(response.text)
    }


async def test_metrics_are_parsed_by_the_prometheus_library(
    metrics: dict[str, dict[str, float]],
) -> None:
    assert metrics["mill_service_replicas"] == {"web desired": 1, "web healthy": 0}
    assert metrics["mill_node_up"] == {"node-1": 1}
    assert metrics["mill_deploys"]["deployed"] == 1
    assert metrics["mill_alarm"] == {"service web now ": 1}


async def test_request_counters_start_at_zero(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    async def no_requests_yet(*_: object) -> NodeMetrics:
        return NodeMetrics()

    cluster.exec_peers.call = no_requests_yet
    cluster.nodes[0].deploys.routes["web"] = (Route(host="app.example.com"),)
    await complete_deploy(cluster)
    lines = (await api.get("/v1/metrics")).text.splitlines()
    labels = 'node="node-1",host="app.example.com",service='
    assert f'mill_requests_total{{{labels}"web",code="5xx"}} 0' in lines
    assert f'mill_requests_total{{{labels}"",code="5xx"}} 0' in lines
    assert f'mill_request_duration_seconds_count{{{labels}"web"}} 0' in lines


async def test_two_faults_on_one_machine_are_separate_alarm_series(
    cluster: ApiTestCluster, api: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = ReportedNodeHealth(
        failed_checks=(
            MachineFault("firewall", "drops packets"),
            MachineFault("dns", "has no resolver"),
        )
    )
    monkeypatch.setattr(type(cluster.nodes[0].health), "agent_reported_health", lambda *_: report)
    lines = [
        line
        for line in (await api.get("/v1/metrics")).text.splitlines()
        if line.startswith('mill_alarm{kind="machine"')
    ]
    assert len(set(lines)) == len(lines) == 2


async def test_top_reports_node_that_goes_down_mid_request_as_unresponsive(
    two_nodes: ApiTestCluster,
) -> None:
    """The request waits for an unresponsive node, so the leader is likely to mark that node down at
    the same time.
    """

    async def fail_and_mark_down(node: str, *_: object) -> object:
        if node == "node-2":
            await two_nodes.nodes[0].ledger.propose_command(c.SetNodeStatus(node, "down"))
        raise Unavailable(f"{node} does not answer")

    two_nodes.exec_peers.call = fail_and_mark_down
    response = await two_nodes.client().get("/v1/top")
    assert (response.status_code, response.json().get("silent")) == (200, ["node-1", "node-2"])


async def test_memory_limit_is_reported_next_to_the_reservation(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    state = cluster.nodes[0].state
    (alloc,) = state.allocations.values()
    ((spec_hash, spec),) = state.specs.items()
    state.specs[spec_hash] = msgspec.structs.replace(spec, memory_max_bytes=2_000_000_000)

    async def report_usage(*_: object) -> NodeMetrics:
        return NodeMetrics(used=(ContainerUsageSample(alloc.id, "web", 1, 300_000_000),))

    cluster.exec_peers.call = report_usage
    (row,) = (await api.get("/v1/top")).json()["allocations"]
    assert (row["memory_reserved"], row["memory_limit"]) == (spec.memory_bytes, 2_000_000_000)
    (row,) = (await api.get("/v1/services/web")).json()["allocations"]
    assert row["memory_max"] == 2_000_000_000
    families = text_string_to_metric_families((await api.get("/v1/metrics")).text)
    (limit,) = (item for item in families if item.name == "mill_service_memory_limit_bytes")
    assert [sample.value for sample in limit.samples] == [2_000_000_000]
