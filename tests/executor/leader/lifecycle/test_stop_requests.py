"""The timing and timeout of the leader's stop requests, and its warning about killed containers."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.executor.leader.lifecycle.stop_old_allocs import OldAllocShutdownController
from reconciler.executor.leader.nodes.lag_monitor import NodeLagMonitor
from reconciler.executor.rpc.messages import AllocReport, Heartbeat
from reconciler.fsm.state_records import DeployFailure, PendingRevert
from reconciler.fsm.stop_verdict import StopVerdict
from reconciler.util.aligned_timers import TICK_S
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


REPLACED = STOPPING | {"standby.routed": True, "standby.address": "10.0.1.9"}
BUSY = {"node-2.agent.heartbeat": Heartbeat(at_ms=0, busy=("10.0.1.9",))}
NEVER = 999
PENDING_REVERT = PendingRevert(DeployFailure(reason="web crashed"), since_ms=0)


@pytest.mark.parametrize(
    ("edits", "switch_s", "stop_s"),
    [
        ({}, 0, 0),
        (BUSY, 0, 10),
        ({}, 15, 15),
        (BUSY, 15, 24),  # 10 s after the last pass that saw the old route
        (BUSY, 25, 30),
        ({}, NEVER, 30),
        (RUNNING, NEVER, 30),
        (RUNNING | {"deploy.outcome": "rolling_back"}, NEVER, 10),
        (RUNNING | {"deploy.reverts": "d-1", "deploy.committed": True}, NEVER, 10),
        (RUNNING | {"deploy.pending_revert": PENDING_REVERT}, NEVER, 10),
        (RUNNING | {"origin.kind": "rollback"}, NEVER, 10),
        (RUNNING | {"origin.kind": "rollback", "deploy.committed": True}, NEVER, 30),
        (RUNNING | {"deploy.outcome": "rolling_back", "deploy.changes": ()}, NEVER, 30),
        ({"standby.routed": False}, NEVER, 0),
        ({"node-2.agent.is_ingress_stale": True}, NEVER, 10),
        ({"node-2.agent.connected": False, "node-2.agent.is_expected": True}, NEVER, 10),
        ({"web.status": "running"}, NEVER, 2),
        ({"web.status": "running", "web.service.live": 0}, NEVER, 10),
    ],
)
def test_replaced_container_waits_for_an_ingress_that_switches_late(edits, switch_s, stop_s):
    release = ReportedRelease(REPLACED | edits, now_s=100)
    controller = OldAllocShutdownController(release.ledger, release.agents)
    for elapsed_s in range(60):
        release.clock.now_s = 100 + elapsed_s
        for agent in release.agents.all_connections():
            if agent.node != "node-2" or elapsed_s >= switch_s:
                agent.edge_index = release.state.index
        release.run(controller._reconcile())
        if not release.agents["node-1"].requests.empty():
            break
    assert elapsed_s == stop_s


def test_ingress_that_stays_behind_delays_only_the_first_stops():
    async def watch_ingresses():
        monitor = asyncio.create_task(NodeLagMonitor(release.ledger, release.agents, dict).run())
        stale = []
        for elapsed_s in range(50):
            release.clock.now_s = 100 + elapsed_s
            if elapsed_s == 40:
                agent.heartbeat = Heartbeat(at_ms=0, edge_index=release.state.index)
            await asyncio.sleep(TICK_S)
            stale.append(agent.is_ingress_stale)
        monitor.cancel()
        return stale[25], stale[35], stale[45]

    release = ReportedRelease({}, now_s=100)
    agent = release.agents["node-2"]
    assert release.run(watch_ingresses()) == (False, True, False)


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
