"""The stop timeout that the leader sends, and its warning if a container outlasts that."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.executor.leader.lifecycle.stop_old_allocs import OldAllocShutdownController
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.stop_verdict import StopVerdict
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import ALLOCS, DEPLOY, RUNNING, WEB

STOPPING = {"standby.status": "stopping", "standby.standby": False, "standby.routed": False}
LOST = STOPPING | {"standby.status": "lost"}
KILLED = StopVerdict("timeout", 137, 10_000)


def run_controller(release):
    controller = OldAllocShutdownController(release.ledger, release.agents)
    with pytest.raises(TimeoutError):
        release.run(asyncio.wait_for(controller.run(), 0.5))


@pytest.mark.parametrize(
    ("edits", "timeout_ms"),
    [
        (STOPPING | {"web.spec.singleton": True}, 90_000),
        (LOST, 90_000),
        (LOST | {"web.spec.singleton": True}, 0),
        (LOST | {"web.service.live": 0}, WEB.stop_timeout_ms),
        ({"node-1.agent.allocs": {"orphan": AllocReport(alloc="orphan", phase="running")}}, 0),
    ],
)
def test_longer_live_timeout_applies_unless_a_singleton_was_replaced(edits, timeout_ms):
    release = ReportedRelease({"web.spec.stop_timeout_ms": 90_000} | edits)
    run_controller(release)
    assert release.agents["node-1"].requests.get_nowait().stop_timeout_ms == timeout_ms


@pytest.mark.parametrize(
    ("edits", "verdict", "warnings"),
    [
        (RUNNING, KILLED, 1),
        (RUNNING, StopVerdict("exit", 0), 0),
        (RUNNING, None, 0),
        ({}, KILLED, 0),
    ],
)
def test_running_deploy_is_warned_once_of_killed_containers(edits, verdict, warnings):
    release = ReportedRelease(
        STOPPING | {"web.status": "stopping", "state.deploy_events": {DEPLOY: ()}} | edits
    )
    for name in ("web", "standby"):
        report = AllocReport(alloc=ALLOCS[name], phase="absent", stop_verdict=verdict)
        release.agents["node-1"].handle_report(report)
    run_controller(release)
    state = release.ledger.state
    assert state.allocations[ALLOCS["standby"]].stop_verdict == verdict
    assert str(state.deploy_events[DEPLOY]).count("raise that setting") == warnings


@pytest.mark.parametrize(
    ("verdict", "timed_out"), [(KILLED, True), (StopVerdict("exit", 0), False)]
)
def test_only_a_container_that_outlasts_its_timeout_has_a_kill_event(verdict, timed_out):
    release = ReportedRelease(STOPPING)
    release.agents["node-1"].handle_report(
        AllocReport(
            alloc=ALLOCS["standby"], phase="absent", stop_verdict=verdict, timed_out=timed_out
        )
    )
    run_controller(release)
    assert ("stop_killed" in str(release.ledger.state.events)) == timed_out
