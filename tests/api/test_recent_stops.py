"""A service lists how its replicas last stopped, and why an old container still runs."""

from __future__ import annotations

import pytest

from reconciler.api.server.views.services import (
    RECENT_STOP_MS,
    add_recent_stops,
    build_allocation_row,
    build_service_rows,
)
from reconciler.fsm.stop_verdict import StopVerdict
from tests.plan.watched_release import ALLOCS, edit_release

STOPPED = {
    "standby.status": "stopped",
    "standby.standby": False,
    "standby.ended_ms": 1000,
    "standby.stop_verdict": StopVerdict("timeout", 137, 10_000),
}


@pytest.mark.parametrize(
    ("edits", "now_ms", "causes"),
    [
        ({}, 2000, ["timeout"]),
        ({}, 2000 + RECENT_STOP_MS, []),
        ({"standby.ended_ms": 1}, 2000, []),
        ({"standby.stop_verdict": None}, 2000, []),
        ({"web.status": "lost", "web.ended_ms": 1500}, 2000, ["timeout"]),
    ],
)
def test_stop_is_listed_if_it_is_recent_and_its_cause_is_known(edits, now_ms, causes):
    state = edit_release(STOPPED | edits)
    (web,) = (row for row in build_service_rows(state, {}) if row.name == "web")
    assert [row.ended_by for row in add_recent_stops(state, web, now_ms).stopped or ()] == causes


@pytest.mark.parametrize(
    ("deploy", "reason"), [("", "on standby"), ("d-1", "started to roll back d-1")]
)
def test_standby_says_why_it_runs(deploy, reason):
    state = edit_release({"standby.standby_for": deploy})
    assert build_allocation_row(state, state.allocations[ALLOCS["standby"]]).reason == reason
