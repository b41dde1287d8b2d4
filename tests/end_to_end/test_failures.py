"""Node failures, and leader failures during a deploy."""

from __future__ import annotations

import os
import signal

import pytest

from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.services import ListServices
from tests.end_to_end.conftest import EndToEndCluster, eventually, eventually_ignoring_errors
from tests.end_to_end.seed import MANIFEST_WITHOUT_SECRET, responding_allocs
from tests.failures.rows import covers
from tests.support.fault_points import sample_points

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]


async def _healthy_allocs(cluster: EndToEndCluster, via_node: str) -> dict[str, str]:
    """Return the node of each healthy allocation, by allocation id."""
    async with cluster.client(via_node) as client:
        services = (await client.call(ListServices())).services
    return {a.id: a.node for s in services for a in s.allocations if a.status == "healthy"}


@pytest.mark.slow
@covers("an agent crashes")
async def test_containers_survive_killed_node_process_and_are_adopted_on_restart(
    cluster: EndToEndCluster,
) -> None:
    await cluster.deploy(MANIFEST_WITHOUT_SECRET)
    before = await _healthy_allocs(cluster, "node-1")
    leader = await cluster.leader()
    other = next(n for n in ("node-1", "node-2", "node-3") if n != leader)

    async def both_respond() -> bool:
        return len(await responding_allocs(cluster.http_port(leader))) == 2

    await eventually(both_respond)  # a late heartbeat may briefly exclude a node
    os.kill(cluster.pid(leader), signal.SIGKILL)
    assert await both_respond()  # its Envoy and containers keep running

    async def has_new_leader() -> bool:
        return await cluster.leader(other) not in (leader, "None")

    await eventually_ignoring_errors(has_new_leader)
    assert set(await _healthy_allocs(cluster, other)) == set(before)
    assert any(leader in line and "signal 9" in line for line in cluster.output_lines)
    await cluster.dev.start(leader)

    async def has_rejoined() -> bool:
        status = await cluster.status(leader)
        nodes = status.nodes
        return all(n.last_seen for n in nodes) and not status.warnings

    await eventually_ignoring_errors(has_rejoined)
    assert await _healthy_allocs(cluster, other) == before
    steps = await cluster.deploy(MANIFEST_WITHOUT_SECRET.replace("web:v1", "web:v2"))
    assert steps[-1][1].outcome == "deployed"


@pytest.mark.parametrize(
    "phase", sample_points(["scheduled", "starting", "healthy", "routed"], 2, 1)
)
async def test_new_leader_finishes_deploy_of_killed_leader(
    cluster: EndToEndCluster, phase: str
) -> None:
    await cluster.deploy(MANIFEST_WITHOUT_SECRET)
    leader = await cluster.leader()
    other = next(n for n in ("node-1", "node-2", "node-3") if n != leader)
    text = MANIFEST_WITHOUT_SECRET.replace("web:v1", "web:v2").replace("REG", cluster.registry)
    killed, last = False, None
    async with cluster.client(other) as client:
        ids: list[int] = []
        async for event in client.deploy({"app.mill": text}):
            ids += [event.id] if event.id is not None else []
            last = event
            if event.step.phase == phase and not killed:
                killed = True
                os.kill(cluster.pid(leader), signal.SIGKILL)
    assert killed
    assert last is not None
    assert last.step.outcome in ("deployed", "rolled_back")
    assert ids == sorted(set(ids))
    version = "v2" if last.step.outcome == "deployed" else "v1"
    async with cluster.client(other) as client:
        (web,) = [s for s in (await client.call(ListServices())).services if s.name == "web"]
    assert web.image.endswith(version)

    async def both_respond() -> bool:
        return len(await responding_allocs(cluster.http_port(other))) == 2

    # If an old allocation was on the dead node, the deploy finished once that node was marked
    # `down`. Its allocations were lost at that point and are starting elsewhere.
    await eventually(both_respond)


@pytest.mark.slow
async def test_power_cut_moves_allocations_to_other_nodes(cluster: EndToEndCluster) -> None:
    await cluster.deploy(MANIFEST_WITHOUT_SECRET)
    before = await _healthy_allocs(cluster, "node-1")
    victim = next(node for alloc, node in before.items() if alloc.startswith("web"))
    via_node = next(n for n in ("node-1", "node-2", "node-3") if n != victim)
    await cluster.dev.kill_node(victim)

    async def has_moved() -> bool:
        healthy = await _healthy_allocs(cluster, via_node)
        return len(healthy) == 3 and victim not in healthy.values()

    await eventually_ignoring_errors(has_moved, within_s=120)
    await cluster.dev.start(victim)

    async def all_ready() -> bool:
        async with cluster.client(via_node) as client:
            return all(n.status == "ready" for n in (await client.call(ListNodes())).nodes)

    await eventually_ignoring_errors(all_ready)
    assert len(await responding_allocs(cluster.http_port(via_node))) == 2
