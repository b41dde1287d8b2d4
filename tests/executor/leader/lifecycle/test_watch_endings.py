"""How a watch ends if its containers or nodes are gone, and which deploys its rollback ends."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.executor.leader.deploy.pipeline import DeployPipeline
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.lifecycle.post_deploy_watch import PostDeployWatchController
from reconciler.fsm.commands import EndDeployWatch, EndRollback, RollBackDeploy
from reconciler.fsm.state_records import DeployFailure, PendingRevert, ServiceChange
from reconciler.language.spec import spec_hash
from tests.executor.leader.reported_release import ReportedRelease
from tests.executor.virtual_time import enable_virtual_time
from tests.plan.watched_release import DEPLOY, RUNNING, WEB, edit_release

FAILED = {"web.status": "starting", "web.reason": "exited with code 1"}
FAILING_WORKER = {"worker.failures": 3, "worker.status": "starting"}
PENDING = {"deploy.pending_revert": PendingRevert(DeployFailure(reason="errors", service="web"), 1)}
LATER = "d-999"
CANCEL_LATER = RollBackDeploy(LATER, DeployFailure(reason="cancelled"))


def make_controller(release):
    enable_virtual_time()
    return PostDeployWatchController(release.ledger, release.agents, lambda name: f"{name}-new")


async def start_waiting_watch(release):
    task = asyncio.create_task(make_controller(release)._follow(DEPLOY))
    await asyncio.wait({task}, timeout=1)
    assert not task.done()
    return task


async def test_watch_that_runs_out_of_time_blames_no_node_fault_without_an_excuse():
    release = ReportedRelease({"worker.change.watch_ms": 0, "node-1.agent.connected": False})
    watch = await start_waiting_watch(release)
    release.clock.now_s += 3600
    await asyncio.wait_for(watch, 30)
    assert "no replica stayed healthy" in release.ledger.state.deploys[DEPLOY].watch_interruption


async def test_end_of_a_watch_ends_its_wait_for_a_faulty_node():
    no_standby = {"standby.status": "stopped", "standby.standby": False}
    release = ReportedRelease(FAILED | no_standby | {"node-1.fault": "its disk is full"})
    watch = await start_waiting_watch(release)
    await release.ledger.propose_command(EndDeployWatch(DEPLOY, "ended by a user"))
    await asyncio.wait_for(watch, 2)
    assert not release.ledger.state.deploys[DEPLOY].reverted_by


async def test_exited_standby_does_not_count_as_an_unhealthy_old_version():
    exited = {"standby.report.phase": "exited", "standby.report.healthy": False}
    release = ReportedRelease(FAILED | exited)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(make_controller(release).run(), 1)
    deploy = release.ledger.state.deploys[DEPLOY]
    assert deploy.reverted_by or deploy.pending_revert


async def watch_for_a_second(release):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(make_controller(release).run(), 1)
    return release.ledger.state.deploys[DEPLOY]


def with_later_deploy(edits):
    """Return the edits that add a running deploy, which repeats the watched one with `edits`."""
    later = edit_release(RUNNING | {"deploy.id": LATER, "deploy.watch_until_ms": 0} | edits)
    return {
        "state.deploys": edit_release({}).deploys | {LATER: later.deploys[DEPLOY]},
        "state.active_deploy": LATER,
    }


@pytest.mark.parametrize(
    "edits",
    [
        RUNNING | {"deploy.committed": True},
        with_later_deploy({"deploy.changes": (ServiceChange(service="db", action="remove"),)}),
    ],
    ids=["old containers are stopping", "unrelated deploy"],
)
async def test_rollback_to_a_healthy_standby_is_immediate(edits):
    deploy = await watch_for_a_second(ReportedRelease(FAILED | edits))
    assert deploy.reverted_by


@pytest.mark.parametrize(
    ("edits", "is_preempted"),
    [({}, True), ({"origin.kind": "manual"}, False), ({"deploy.changes": ()}, False)],
)
async def test_rollback_preempts_only_a_commit_in_its_own_way(edits, is_preempted):
    release = ReportedRelease(with_later_deploy(edits) | PENDING)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(make_controller(release).run(), 5)
    assert bool(release.ledger.state.deploys[LATER].failure) == is_preempted


async def test_watch_waits_for_an_excused_worker_until_its_time_limit():
    release = ReportedRelease(FAILING_WORKER | {"node-2.fault": "its disk is full"})
    watch = await start_waiting_watch(release)
    release.clock.now_s += 3600
    await asyncio.wait_for(watch, 30)
    assert "a node's fault" in release.ledger.state.deploys[DEPLOY].watch_interruption


async def test_rollback_waits_for_the_end_of_a_preempted_commit_that_claims_its_route():
    rival = ServiceChange(service="shop", action="create", spec_hash=spec_hash(WEB))
    release = ReportedRelease(with_later_deploy({"deploy.changes": (rival,)}) | PENDING)
    watch = await start_waiting_watch(release)
    await release.ledger.wait_until_or_timeout(5, lambda state: state.deploys[LATER].failure)
    assert "preempted" in release.ledger.state.deploys[LATER].failure.reason
    await release.ledger.propose_command(EndRollback(LATER, "rolled_back"))
    await asyncio.wait_for(watch, 1)
    assert release.ledger.state.deploys[DEPLOY].reverted_by


async def test_commit_that_is_cancelled_behind_a_rollback_leaves_the_watch_running():
    enable_virtual_time()
    release = ReportedRelease(with_later_deploy({}) | PENDING, now_s=1)

    async def skip(*_):
        return None

    context = DeployContext(release.ledger, release.agents, LATER, str, confirm=skip, build=skip)
    pipeline = asyncio.create_task(DeployPipeline(context).run())
    await asyncio.wait({pipeline}, timeout=1)
    await release.ledger.propose_command(CANCEL_LATER)
    await asyncio.wait_for(pipeline, 60)
    assert release.ledger.state.deploys[DEPLOY] == release.deploy
