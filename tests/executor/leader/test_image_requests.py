"""The leader asks a node for an image before each start, and keeps nothing about finished work."""

from __future__ import annotations

import asyncio
from pathlib import Path

from reconciler.executor.leader.agent_connections import AgentConnection
from reconciler.executor.rpc.messages import Heartbeat, NodeInventory, PullRequest
from reconciler.versioned_structs import FORMAT
from tests.executor.world import SteppedClock, service, task, virtual_time_world


async def test_deploys_and_runs_pull_an_image_that_the_node_has_lost(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        runtimes = [node.images for node in w.nodes.values()]
        for user in ("1", "2", "3"):
            deploy = await w.deploy(
                service("web", user=user), tasks=(task("migrate", run="before", user=user),)
            )
            assert (await w.has_ended(deploy)).outcome == "deployed"
            assert len({image for runtime in runtimes for image, _ in runtime.pulled}) == 2
            for runtime in runtimes:
                runtime.pulled.clear()
        await asyncio.sleep(5)  # virtual time, in which the nodes remove the runs' containers
        for agent in w.links.all_connections():
            assert [*agent.pulls, *agent.removed_allocs, *agent.stop_reports] == []


def test_removed_image_no_longer_counts_as_a_copy() -> None:
    agent = AgentConnection("node-1", "", SteppedClock(), lambda: None)
    agent.handle_report(
        NodeInventory(node="node-1", images=(("a:1", "d1"), ("a:2", "d2")), format=FORMAT)
    )
    agent.handle_report(Heartbeat(at_ms=1, removed_digest="d1"))
    assert agent.images == {("a:2", "d2")}


def test_pull_is_shared_until_its_stream_ends() -> None:
    agent = AgentConnection("node-1", "", SteppedClock(), lambda: None)
    request = PullRequest(term=1, image="a:1", digest="d1")
    first = agent.request_pull(request)
    assert agent.request_pull(request) is first
    assert agent.requests.qsize() == 1
    agent.reset_session()
    assert first.is_lost
    assert not agent.request_pull(request).is_lost
    assert agent.requests.qsize() == 1
