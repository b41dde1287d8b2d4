"""How a watch ends if its containers or nodes are gone, and which deploys its rollback ends."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.executor.leader.deploy.pipeline import DeployPipeline
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.lifecycle.post_deploy_watch import PostDeployWatchController
from reconciler.fsm.commands import EndDeployWatch, EndRollback, RollBackDeploy
from reconciler.fsm.state_records import (
    PLANNED_EXIT_REASON,
    DeployFailure,
    PendingRevert,
    ServiceChange,
)
from reconciler.language.spec import spec_hash
from reconciler.plan.watch.standbys import list_standbys
from tests.executor.leader.reported_release import ReportedRelease
from tests.executor.virtual_time import enable_virtual_time
from tests.plan.watched_release import ALLOCS, DEPLOY, RUNNING, WEB, edit_release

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


@pytest.mark.parametrize("is_connected", [True, False])
async def test_standby_is_given_up_only_if_its_node_says_that_it_is_gone(is_connected):
    release = ReportedRelease({"node-1.agent.connected": is_connected, "node-1.agent.allocs": {}})
    deploy = await watch_for_a_second(release)
    assert bool(list_standbys(release.ledger.state, deploy)) != is_connected


async def test_worker_that_restarts_after_a_planned_exit_does_not_hold_up_the_watch():
    release = ReportedRelease({"worker.status": "starting", "worker.reason": PLANNED_EXIT_REASON})
    assert (await watch_with_probes(release)).watch_result == "passed"


async def test_watch_whose_services_have_all_passed_alone_ends_without_a_wait():
    state = edit_release({})
    passed = {name: state.live_revision(name).generation for name in ("web", "worker")}
    deploy = await watch_for_a_second(ReportedRelease({"deploy.passed_generations": passed}))
    assert deploy.watch_result == "passed"


@pytest.mark.parametrize("failing", ["", ALLOCS["worker"]])
async def test_service_without_a_watch_of_its_own_must_pass_its_last_probe(failing):
    deploy = await watch_with_probes(ReportedRelease({}), failing)
    assert (deploy.watch_result == "passed") == (not failing)


async def watch_with_probes(release, failing=""):
    """Watch for 30 s, in which all containers but `failing` pass their probes."""

    async def answer_probes():
        while True:
            await asyncio.sleep(0.1)
            release.clock.now_s += 1
            for agent in release.agents.all_connections():
                agent.seen_at = release.clock.now_s
                agent.probes.update({alloc: alloc != failing for alloc in agent.allocs})
            release.agents.wake_report_waiters()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(make_controller(release).run(), answer_probes()), 3)
    return release.ledger.state.deploys[DEPLOY]
