"""The leader and an agent act on each other's reports only while those are recent."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.executor.agent.start_permits import PERMIT_VALIDITY_S
from reconciler.executor.rpc.messages import LinkReport
from reconciler.language.spec import Volume
from tests.executor.world import slow_start_service, task, virtual_time_world


async def test_run_whose_permit_expired_in_the_queue_starts_only_with_a_new_one(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        node = w.nodes["node-1"]
        async with node.supervisor.pause_starts():
            deploy = await w.deploy(tasks=(task("migrate", run="before"),))
            await asyncio.sleep(1)  # the run has its permit, and waits for its turn
            await w.unlead()
            await asyncio.sleep(PERMIT_VALIDITY_S)
        await asyncio.sleep(1)
        assert node.runtime.started == []
        w.lead()
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert len(node.runtime.started) == 1


@pytest.mark.slow
async def test_database_is_adopted_before_the_restarted_agent_knows_its_health(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        node, volume = w.nodes["node-1"], Volume(name="db", path="/data", size_bytes=10**6)
        await w.has_ended(await w.deploy(slow_start_service("db", volumes=(volume,))))
        (alloc,) = w.containers()
        await node.down()
        await w.until(lambda state: state.allocations[alloc].is_unknown)
        node.runtime.failing_probes.add("db")  # too briefly to count as unhealthy
        await node.up()
        await w.until(lambda state: state.nodes["node-1"].status == "ready")
        node.runtime.failing_probes.clear()
        await w.until(
            lambda state: any(a.status == "healthy" for a in state.active_allocs_of_service("db"))
        )
        assert node.runtime.started == [alloc]


@pytest.mark.parametrize("answers_pings", [True, False])
async def test_deploy_names_a_node_without_an_agent_only_if_it_answers_pings(
    tmp_path: Path, answers_pings: bool
) -> None:
    async with virtual_time_world(tmp_path, nodes=2) as w:
        w.nodes["node-1"].links = LinkReport(reached=("node-2",) if answers_pings else ())
        await w.nodes["node-2"].down()
        await w.until(lambda state: state.nodes["node-2"].status == "down")
        deploy = await w.has_ended(await w.deploy(slow_start_service("web")))
        events = str(w.ledger.state.deploy_events[deploy.id])
        assert ("node-2 may still route traffic" in events) == answers_pings


@pytest.mark.slow
async def test_node_that_went_silent_too_is_no_witness_that_another_is_reachable(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path) as w:
        w.nodes["node-2"].links = LinkReport(reached=("node-1", "node-3"))
        await w.nodes["node-3"].down()
        await w.until(lambda state: state.nodes["node-3"].reached_by == ("node-2",))
        await w.nodes["node-2"].down()
        state = await w.until(lambda state: state.nodes["node-2"].status == "down")
        assert state.nodes["node-3"].reached_by == ()
