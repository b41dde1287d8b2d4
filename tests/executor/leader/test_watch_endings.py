"""How a watch ends if its containers or nodes are gone, and which deploys its rollback ends."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.lifecycle.post_deploy_watch import PostDeployWatchController
from reconciler.fsm.commands import EndDeployWatch
from reconciler.fsm.state_records import DeployFailure, PendingRevert
from tests.executor.leader.reported_release import ReportedRelease
from tests.executor.virtual_time import enable_virtual_time
from tests.plan.watched_release import DEPLOY, RUNNING, edit_release

FAILED = {"web.status": "starting", "web.reason": "exited with code 1"}


def make_controller(release):
    enable_virtual_time()
    return PostDeployWatchController(release.ledger, release.agents, lambda name: f"{name}-new")


async def start_waiting_watch(release):
    task = asyncio.create_task(make_controller(release)._watch_until_finished(DEPLOY))
    await asyncio.wait({task}, timeout=1)
    assert not task.done()
    return task


async def test_watch_that_runs_out_of_time_blames_no_node_fault_without_an_excuse():
    release = ReportedRelease({"deploy.watched_workers": (), "node-1.agent.connected": False})
    watch = await start_waiting_watch(release)
    release.clock.now_s += 3600
    await asyncio.wait_for(watch, 30)
    assert "no replica stayed healthy" in release.ledger.state.deploys[DEPLOY].watch_interruption


async def test_end_of_a_watch_ends_its_wait_for_a_faulty_node():
    no_standby = {"standby.status": "stopped", "standby.standby": False}
    release = ReportedRelease(FAILED | no_standby | {"node-1.fault": "its disk is full"})
    watch = await start_waiting_watch(release)
    await release.ledger.propose_command(EndDeployWatch(DEPLOY, "ended by a user"))
    await asyncio.wait_for(watch, 1)
    assert not release.ledger.state.deploys[DEPLOY].reverted_by


async def test_exited_standby_does_not_count_as_an_unhealthy_old_version():
    exited = {"standby.report.phase": "exited", "standby.report.healthy": False}
    release = ReportedRelease(FAILED | exited)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(make_controller(release).run(), 1)
    deploy = release.ledger.state.deploys[DEPLOY]
    assert deploy.reverted_by or deploy.pending_revert


@pytest.mark.parametrize(
    ("kind", "has_overlap", "outcome"),
    [("git", True, "rolling_back"), ("manual", True, "running"), ("git", False, "running")],
)
async def test_rollback_preempts_only_a_commit_in_its_own_way(kind, has_overlap, outcome):
    failure = DeployFailure(reason="errors")
    state = edit_release({"deploy.pending_revert": PendingRevert(failure=failure, since_ms=1)})
    later = edit_release(RUNNING | {"deploy.id": "d-999", "origin.kind": kind}).deploys[DEPLOY]
    later = replace(later, watch_until_ms=0)
    release = ReportedRelease(
        {"state.deploys": state.deploys | {later.id: later}, "state.active_deploy": later.id}
    )
    reverted = release.deploy if has_overlap else replace(release.deploy, id="d-998", changes=())
    await make_controller(release)._prepare_revert(reverted, (), failure)
    assert release.ledger.state.deploys[later.id].outcome == outcome
