"""One step in starting the old version of `web`, before a rollback switches to it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.container_start_request import _secret_pins, _service_address
from reconciler.executor.leader.lifecycle.standby_starter import StandbyStarter
from reconciler.fsm.state_records import DeployFailure, PendingRevert, PinnedSecretVersion
from reconciler.plan.watch.revert_plan import plan_revert
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import ALLOCS, DEPLOY, WEB, edit_release

PENDING = {
    "deploy.pending_revert": PendingRevert(failure=DeployFailure(reason="errors"), since_ms=99_000),
    "web.change.watch_without_standby": True,
    "standby.standby_for": DEPLOY,
}
RUNNING = {"standby.status": "running"}
UNPROBED = RUNNING | {"standby.report.healthy": None}
UNHEARD = {"standby.status": "pending", "node-1.agent.allocs": {}}
OVERDUE = {"standby.scheduled_ms": -(10**9)}
FAULT = {"node-1.fault": "its disk is full"}


def advance(edits):
    release = ReportedRelease(PENDING | edits)
    failure = DeployFailure(reason="errors", service="web")
    plan = plan_revert(release.state, release.deploy, failure, {}, {}, release.clock.wall_ms())
    starter = StandbyStarter(release.ledger, release.agents, lambda name: f"{name}-new")
    switches = not starter.is_starting(release.deploy, plan, ())
    release.run(starter.advance(release.deploy, plan))
    return release, switches


@pytest.mark.parametrize(
    ("edits", "status"),
    [
        (RUNNING, "healthy"),
        (RUNNING | OVERDUE, "healthy"),
        (UNPROBED, "running"),
        (UNPROBED | OVERDUE, "failed"),
        (UNPROBED | FAULT, "running"),
        (UNHEARD, "pending"),
        (UNHEARD | FAULT, "failed"),
        ({"standby.report.healthy": False}, "failed"),
        ({"node-1.agent.connected": False}, "healthy"),
        ({"standby.standby_secrets": (PinnedSecretVersion("key", 1),)}, "stopping"),
    ],
)
def test_rollback_waits_for_a_standby_that_is_not_confirmed_healthy(edits, status):
    release, switches = advance(edits)
    assert not switches
    assert release.ledger.state.allocations[ALLOCS["standby"]].status == status
    assert release.agents["node-1"].requests.qsize() == (status == "pending")


FULL = {
    "node-1.memory_bytes": 2 * WEB.memory_bytes,
    "standby.status": "stopping",
    "standby.standby": False,
}


@pytest.mark.parametrize(
    ("edits", "switches"),
    [
        ({}, True),
        ({"standby.status": "stopped"}, False),
        (FULL, False),
        (FULL | {"node-1.memory_bytes": WEB.memory_bytes}, True),
        (
            FULL | {"deploy.pending_revert": replace(PENDING["deploy.pending_revert"], since_ms=0)},
            True,
        ),
    ],
)
def test_rollback_switches_once_the_standby_is_healthy_or_gets_no_room(edits, switches):
    assert advance(edits)[1] == switches


@pytest.mark.parametrize(("deploy", "port"), [(DEPLOY, "8080"), ("", "9000")])
def test_standby_gets_the_address_that_the_rollback_restores(deploy, port):
    state = edit_release({"standby.standby_for": deploy, "web.spec.port": 9000})
    standby = state.allocations[ALLOCS["standby"]]
    assert _service_address(state, standby, "web") == f"web.mill:{port}"


def test_standby_gets_the_secrets_that_the_rollback_keeps():
    pins = (PinnedSecretVersion("key", 2),)
    state = edit_release(PENDING | {"standby.standby_secrets": pins})
    assert _secret_pins(state, state.allocations[ALLOCS["standby"]]) == pins
