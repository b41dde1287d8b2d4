"""Draining a node: each allocation is replaced elsewhere before it leaves the routes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.errors import Unavailable
from reconciler.executor.leader.lifecycle import drain
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.requests import NodeDrainProgress
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ReplicaSlot
from reconciler.ledger.replicated_state import ProposalRejectedError, StateMachine
from reconciler.versioned_structs import FORMAT
from tests.executor.drain_helpers import (
    DRAIN_TIMEOUT_MS,
    deploy_baseline,
    drain_node,
    fail_probes,
    live_allocs,
    min_serving_endpoints,
    service,
    wait_until_settled,
)
from tests.executor.leader.reported_release import ReportedRelease
from tests.executor.world import FAST_NODE_DOWN_TIMINGS, virtual_time_world
from tests.executor.world import service as quick_service
from tests.plan.watched_release import ALLOCS, BUILDING


async def test_drain_empties_node_without_reducing_serving_replicas(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        before = len(w.replica.entries)
        original_allocs = {a.id for a in w.ledger.state.active_allocs_on_node("node-1")}
        untouched = {a for a, node in w.containers().items() if node != "node-1"}
        steps = await drain_node(w, "node-1")
        assert list(w.ledger.state.active_allocs_on_node("node-1")) == []
        await wait_until_settled(w)
        assert "node-1" not in w.containers().values()
        assert min_serving_endpoints(w, before) == {"web": 3, "api": 2, "db": 1}
        assert untouched <= set(w.containers())
        assert steps[0] == NodeDrainProgress(phase="draining", node="node-1", left=3)
        assert steps[-1].phase == "done"
        assert [s.left for s in steps if s.phase == "moved"][-1] == 0
        for alloc in original_allocs:
            phases = [s.phase for s in steps if s.alloc == alloc]
            assert phases == ["moving", "moved"], steps
        assert w.ledger.state.nodes["node-1"].status == "draining"


async def test_draining_node_gets_no_allocations_until_undrained(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        steps = await drain_node(w, "node-2")
        assert [s.phase for s in steps] == ["draining", "done"]
        ended = await w.has_ended(await w.deploy(service("web", replicas=2)))
        assert ended.outcome == "deployed"
        assert set(w.containers().values()) == {"node-1"}
        await NodeOperations(w.ledger).undrain("node-2")
        await w.has_ended(await w.deploy(service("api", replicas=2)))
        assert set(w.containers().values()) == {"node-1", "node-2"}


async def test_drain_moves_replicas_one_at_a_time(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        for name in ("node-2", "node-3"):
            await w.ledger.propose_command(c.DrainNode(name))
        await w.has_ended(await w.deploy(service("web", replicas=4)))
        assert set(w.containers().values()) == {"node-1"}
        for name in ("node-2", "node-3"):
            await w.ledger.propose_command(c.UndrainNode(name))
        before = len(w.replica.entries)
        await drain_node(w, "node-1")
        await wait_until_settled(w)
        assert min_serving_endpoints(w, before) == {"web": 4}
        machine, peak = StateMachine(), 0
        for index, entry in enumerate(w.replica.entries, 1):
            machine.apply(index, entry)
            peak = max(peak, len(live_allocs(machine.state, "web")))
        assert peak == 5
        assert sorted(w.containers().values()) == ["node-2"] * 2 + ["node-3"] * 2


async def test_drain_warns_without_capacity_and_continues_once_available(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web", replicas=2, cpu_milli=3_000)))
        nodes, steps = NodeOperations(w.ledger), list[NodeDrainProgress]()

        async def follow() -> None:
            async for step in nodes.drain("node-2", DRAIN_TIMEOUT_MS):
                steps.append(step)
                if step.phase == "warning":
                    await w.ledger.propose_command(
                        c.RegisterNode(
                            name="node-1",
                            number=1,
                            api="127.0.0.1:1",
                            agent=w.nodes["node-1"].address,
                            cpu_milli=8_000,
                            memory_bytes=4_000_000_000,
                            format=FORMAT,
                        )
                    )

        async with asyncio.timeout(60):
            await follow()
        (warning,) = [s.reason for s in steps if s.phase == "warning"]
        assert warning.startswith("web: no other node has capacity for web-")
        assert "each needs 3 cores" in warning
        assert "the closest fit is node-1, which has 1 cores free" in warning
        assert (
            "scale a service down, add a node, or cancel the drain: mill undrain node-2"
        ) in warning
        assert [s.phase for s in steps] == ["draining", "warning", "moving", "moved", "done"]
        await wait_until_settled(w)


async def test_drain_timeout_fails_and_node_stays_draining(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        await w.has_ended(await w.deploy(service("web")))
        steps = await drain_node(w, "node-1", timeout_ms=300)
        assert [s.phase for s in steps] == ["draining", "warning", "failed"]
        assert "no node is ready" in steps[1].reason
        assert "1 allocations are still on the node" in steps[-1].reason
        assert w.ledger.state.nodes["node-1"].status == "draining"
        assert len(w.containers()) == 1
        second_steps = await drain_node(w, "node-1", timeout_ms=300)
        assert second_steps[-1].phase == "failed", "a drain that goes on can be followed again"


async def test_old_allocation_serves_until_replacement_is_healthy(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web")))
        fail_probes(w, "web", "node-2")
        drain_task = asyncio.create_task(drain_node(w, "node-1"))
        await w.until(lambda s: any(a.status == "running" for a in live_allocs(s, "web")))
        (old,) = [a for a in live_allocs(w.ledger.state, "web") if a.node == "node-1"]
        assert old.status == "healthy"
        w.nodes["node-2"].runtime.failing_probes.clear()
        assert (await drain_task)[-1].phase == "done"
        await wait_until_settled(w)


async def test_undrain_during_move_leaves_one_allocation_per_slot(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web")))
        before = set(w.containers())
        fail_probes(w, "web", "node-2")
        drain_task = asyncio.create_task(drain_node(w, "node-1"))
        await w.until(lambda s: any(a.status == "running" for a in live_allocs(s, "web")))
        await NodeOperations(w.ledger).undrain("node-1")
        steps = await drain_task
        assert steps[-1].phase == "failed"
        assert "was cancelled" in steps[-1].reason
        await wait_until_settled(w)
        assert set(w.containers()) == before


async def test_healthy_replacement_is_removed_if_drain_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web")))
        monkeypatch.setattr(drain.DrainController, "_can_retire", lambda *_: False)
        await w.ledger.propose_command(c.DrainNode("node-1"))
        await w.until(
            lambda s: len([a for a in live_allocs(s, "web") if a.status == "healthy"]) == 2
        )
        monkeypatch.undo()
        await w.ledger.propose_command(c.UndrainNode("node-1"))
        await wait_until_settled(w)
        assert set(w.containers().values()) == {"node-1"}


async def test_running_deploy_finishes_before_its_allocations_are_moved(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        before = len(w.replica.entries)
        fail_probes(w, "web", *w.nodes)
        deploy = await w.deploy(service("web", replicas=3, user="7"))
        await w.until(
            lambda s: len([a for a in s.allocs_of_deploy(deploy) if a.status == "running"]) == 3
        )
        drain_task = asyncio.create_task(drain_node(w, "node-2"))
        state = await w.until(
            lambda s: not any(a.service == "api" for a in s.active_allocs_on_node("node-2"))
        )
        assert {a.service for a in state.active_allocs_on_node("node-2")} == {"web"}
        for node in w.nodes.values():
            node.runtime.failing_probes.clear()
        assert (await w.has_ended(deploy)).outcome == "deployed"
        steps = await drain_task
        assert steps[-1].phase == "done"
        assert f"web: will move after {deploy} has finished" in [s.reason for s in steps]
        await wait_until_settled(w)
        assert min_serving_endpoints(w, before)["web"] == 3
        assert "node-2" not in w.containers().values()


async def test_deploy_planned_before_drain_avoids_draining_node(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.ledger.propose_command(c.DrainNode("node-2"))
        deploy = await w.deploy(service("web", replicas=3))  # one slot is planned on node-2
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert "node-2" not in w.containers().values()


async def test_drain_does_not_move_allocations_kept_by_running_deploy(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web", replicas=2)))
        fail_probes(w, "web", "node-1", "node-2")
        deploy = await w.deploy(service("web", replicas=3), scale=True)
        drain_task = asyncio.create_task(drain_node(w, "node-2"))
        await w.until(lambda s: any(a.status == "running" for a in s.allocs_of_deploy(deploy)))
        for node in w.nodes.values():
            node.runtime.failing_probes.clear()
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert (await drain_task)[-1].phase == "done"
        await wait_until_settled(w)
        assert set(w.containers().values()) == {"node-1"}


async def test_replacement_moves_again_if_its_node_is_drained_too(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web")))
        fail_probes(w, "web", "node-2", "node-3")
        before = len(w.replica.entries)
        first = asyncio.create_task(drain_node(w, "node-1"))
        state = await w.until(lambda s: len(live_allocs(s, "web")) == 2)
        (target,) = [a.node for a in live_allocs(state, "web") if a.node != "node-1"]
        second = asyncio.create_task(drain_node(w, target))
        for node in w.nodes.values():
            node.runtime.failing_probes.clear()
        assert (await first)[-1].phase == (await second)[-1].phase == "done"
        await wait_until_settled(w)
        assert min_serving_endpoints(w, before) == {"web": 1}


async def test_unhealthy_replica_does_not_block_drain(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(quick_service("web")))
        fail_probes(w, "web", "node-1", "node-2")
        await w.until(lambda s: all(a.status == "running" for a in live_allocs(s, "web")))
        assert (await drain_node(w, "node-1"))[-1].phase == "done"
        (alloc,) = live_allocs(w.ledger.state, "web")
        assert alloc.node == "node-2"


@pytest.mark.slow
async def test_node_that_goes_down_during_drain_returns_draining(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, timings=FAST_NODE_DOWN_TIMINGS) as w:
        await deploy_baseline(w)
        fail_probes(w, "web", "node-1", "node-3")
        drain_task = asyncio.create_task(drain_node(w, "node-2"))
        await w.until(lambda s: s.nodes["node-2"].draining)
        await w.nodes["node-2"].down()
        await w.until(lambda s: s.nodes["node-2"].status == "down")
        w.nodes["node-1"].runtime.failing_probes.clear()
        w.nodes["node-3"].runtime.failing_probes.clear()
        assert (await drain_task)[-1].phase == "done"
        await w.nodes["node-2"].up()
        await w.until(lambda s: s.nodes["node-2"].status == "draining")
        await wait_until_settled(w)
        assert "node-2" not in w.containers().values()


async def test_draining_leader_transfers_leadership_before_moving_allocations(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        transfer_requested = asyncio.Event()

        async def transfer(to: str) -> None:
            w.replica.leading = False
            w.replica.node = to
            transfer_requested.set()

        w.transfer = transfer
        await w.unlead()
        w.lead()
        drain_task = asyncio.create_task(drain_node(w, "node-1"))
        async with asyncio.timeout(30):
            await transfer_requested.wait()
        await w.unlead()
        assert not [a for a in w.ledger.state.allocations.values() if a.replaces]
        w.lead()
        steps = await drain_task
        assert [s.node for s in steps if s.phase == "leader"] == [w.replica.node]
        assert w.replica.node != "node-1"
        assert steps[-1].phase == "done"
        await wait_until_settled(w)


async def test_draining_leader_without_successor_still_empties_its_node(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_baseline(w)
        await w.ledger.propose_command(c.DrainNode("node-1"))
        await w.until(lambda s: not list(s.active_allocs_on_node("node-1")))
        await wait_until_settled(w)
        assert "node-1" not in w.containers().values()


async def test_move_with_unknown_outcome_is_not_applied_twice(tmp_path: Path) -> None:
    """If the log's response is lost, the loop proposes the move again under another ID."""
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web")))
        fail_probes(w, "web", "node-2")
        await w.ledger.propose_command(c.DrainNode("node-1"))
        state = await w.until(lambda s: len(live_allocs(s, "web")) == 2)
        old, new = sorted(live_allocs(state, "web"), key=lambda a: a.node)
        with pytest.raises(ProposalRejectedError):
            await w.ledger.propose_command(
                c.ScheduleAlloc(
                    alloc="web-again",
                    service="web",
                    node="node-2",
                    slot=0,
                    revision=1,
                    replaces=old.id,
                )
            )
        with pytest.raises(ProposalRejectedError, match="cannot retire healthy"):
            await w.ledger.propose_command(c.StopReplacedAlloc(old.id, new.id, was="healthy"))
        w.nodes["node-2"].runtime.failing_probes.clear()
        await w.until(lambda s: s.allocations[old.id].status in ("stopping", "stopped"))
        with pytest.raises(ProposalRejectedError):
            await w.ledger.propose_command(c.StopReplacedAlloc(new.id, old.id, was="healthy"))
        await wait_until_settled(w)


async def test_drain_on_non_leader_is_unavailable(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        w.replica.leading = False
        with pytest.raises(Unavailable):
            await drain_node(w, "node-2")


@pytest.mark.parametrize(("kept", "status"), [("web", "healthy"), ("standby", "stopping")])
def test_moved_replica_stays_until_a_building_deploy_keeps_its_replacement(
    kept: str, status: str
) -> None:
    draining = {"node-3.draining": True, "node-3.status": "draining", "web.node": "node-3"}
    replacement = {"standby.standby": False, "standby.live": True, "standby.revision": 2}
    plan = {"web.change.slots": (ReplicaSlot("node-1", ALLOCS[kept]),)}
    release = ReportedRelease(BUILDING | draining | replacement | plan)

    async def run_drain() -> None:
        release.clock.monotonic = asyncio.get_running_loop().time
        controller = drain.DrainController(release.ledger, release.agents, "{}-new".format)
        await asyncio.wait_for(controller.run(), 2 * drain.EDGE_CONFIRM_TIMEOUT_S)

    with pytest.raises(TimeoutError):
        release.run(run_drain())
    assert release.ledger.state.allocations[ALLOCS["web"]].status == status
