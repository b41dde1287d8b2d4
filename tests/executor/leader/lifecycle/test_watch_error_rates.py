"""How a watch judges failed requests if a node has restarted, or does not report its counts."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.errors import Unavailable
from reconciler.executor.agent.http_error_counts import ResponseCountsReport
from reconciler.executor.leader.lifecycle.error_rate_monitor import DeployErrorRateMonitor
from reconciler.executor.leader.lifecycle.post_deploy_watch import PostDeployWatchController
from reconciler.plan.error_rate_rollback import ResponseCounts
from tests.executor.leader.reported_release import ReportedRelease
from tests.executor.virtual_time import enable_virtual_time
from tests.plan.watched_release import ALLOCS, DEPLOY

LIMITED = {"web.spec.watch_errors": 5}
REBOOTED = {"node-1.agent.allocs": {}}


class Edges:
    """The nodes' counts. The new `web` has failed `errors` of 100 requests, all through node-2."""

    def __init__(self, errors, silent_node):
        self.counts = ResponseCounts(requests=100, errors=errors, clients=("a", "b"))
        self.silent_node = silent_node
        self.queried = []

    async def query(self, node, query):
        self.queried.append(node)
        if node == self.silent_node:
            raise Unavailable(f"{node} is not responding")
        has_traffic = node == "node-2" and ALLOCS["web"] in query.new_allocs
        new = self.counts if has_traffic else ResponseCounts()
        return ResponseCountsReport(new=new, old=ResponseCounts())


@pytest.mark.parametrize(
    ("edits", "errors", "silent_node", "verdict", "queries"),
    [
        ({}, 50, "", "web failed 50 of 100", 1),
        ({}, 50, "node-3", "web failed 50 of 100", 2),
        ({}, 50, "node-1", "a node did not report", 2),
        (REBOOTED, 50, "", "a node's restart", 2),
        (REBOOTED, 5, "", "no objection", 1),
    ],
)
async def test_high_error_rate_is_counted_again_without_the_replicas_of_failed_nodes(
    edits, errors, silent_node, verdict, queries
):
    enable_virtual_time()
    release = ReportedRelease(LIMITED | edits)
    edges = Edges(errors, silent_node)
    monitor = DeployErrorRateMonitor(release.ledger, release.agents, edges.query, release.deploy)
    failure = await monitor.poll()
    await monitor.stop()
    assert verdict in (failure.reason if failure else monitor.undecided.get("web", "no objection"))
    assert edges.queried.count("node-2") == queries


@pytest.mark.parametrize(
    ("errors", "silent_node", "passes"), [(9, "", True), (9, "node-3", False), (5, "node-3", True)]
)
async def test_few_errors_above_the_limit_pass_only_if_every_node_reports(
    errors, silent_node, passes
):
    enable_virtual_time()
    release = ReportedRelease(LIMITED)
    edges = Edges(errors, silent_node)
    controller = PostDeployWatchController(release.ledger, release.agents, str, edges.query)

    async def pass_probes():
        while True:
            await asyncio.sleep(0.1)
            for agent in release.agents.all_connections():
                agent.probes.update(dict.fromkeys(agent.allocs, True))
            release.agents.wake_report_waiters()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(controller.run(), pass_probes()), 3)
    deploy = release.ledger.state.deploys[DEPLOY]
    assert bool(deploy.watch_passed_ms) == passes
    assert bool(deploy.watch_until_ms) != passes


async def test_nodes_are_not_asked_for_their_counts_after_the_watch():
    enable_virtual_time()
    release = ReportedRelease(LIMITED, now_s=1)
    edges = Edges(0, "")
    controller = PostDeployWatchController(release.ledger, release.agents, str, edges.query)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(controller.run(), 10)
    assert edges.queried
    edges.queried.clear()
    await asyncio.sleep(60)
    assert edges.queried == []
