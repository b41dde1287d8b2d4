"""Truth tables for `plan/serving.py`. Each row changes one fact that alone decides the result.

The expected values are those of "If a service has no healthy replica" in `monitoring.md`, and of
"Traffic to unhealthy replicas" and "Watches" in `release-rules.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.rpc.messages import AllocReport
from reconciler.plan import serving
from reconciler.plan.error_rate_rollback import ResponseCounts
from reconciler.plan.service_traffic import ReplicaSample, ServiceTraffic
from tests.plan.watched_release import ALLOCS, edit_release

NOW_MS = 1_000_000
CRASH = "exited with code 1"
TIMEOUT = "unhealthy: GET / timed out after 2s"
REFUSED = "unhealthy: GET /: connection refused"
STATE = edit_release({})
HEALTHY = replace(STATE.allocations[ALLOCS["web"]], started_ms=1, healthy_ms=2)
UNHEALTHY = replace(HEALTHY, status="running", reason=TIMEOUT)
BUSY = replace(UNHEALTHY, unhealthy_routing="busy")
RESTARTED = replace(UNHEALTHY, started_ms=3)
LAST_RESORT = replace(RESTARTED, unhealthy_routing="last_resort")
FAILING = AllocReport(alloc=HEALTHY.id, phase="running", healthy=False, responds=True)
LATE = replace(FAILING, is_busy=True)


def make_traffic(requests, errors, age_s=0):
    sample = ReplicaSample(0, NOW_MS - 1000 * age_s, HEALTHY.id, requests, errors)
    return ServiceTraffic(0, NOW_MS, (sample,))


@pytest.mark.parametrize(
    ("alloc", "expected"),
    [
        (HEALTHY, True),
        (replace(HEALTHY, live=False), False),
        (replace(HEALTHY, live=False, is_routed_early=True), True),
        (UNHEALTHY, False),
        (BUSY, True),
        (replace(BUSY, live=False), False),
        (replace(BUSY, status="stopping"), False),
        (LAST_RESORT, False),
    ],
)
def test_released_replica_serves_while_healthy_or_busy(alloc, expected):
    assert serving.is_serving(alloc) is expected


@pytest.mark.parametrize(
    ("alloc", "other_status", "expected"),
    [
        (UNHEALTHY, "running", True),
        (UNHEALTHY, "healthy", False),
        (BUSY, "healthy", True),
        (replace(UNHEALTHY, status="stopping"), "running", False),
        (replace(UNHEALTHY, reason=CRASH), "running", False),
        (RESTARTED, "running", False),
        (LAST_RESORT, "running", True),
        (LAST_RESORT, "healthy", False),
    ],
)
def test_unhealthy_replica_gets_traffic_if_busy_or_none_is_healthy(alloc, other_status, expected):
    state = edit_release({"web.status": other_status})
    assert serving.gets_traffic_while_unhealthy(state, alloc) is expected


@pytest.mark.parametrize(
    ("alloc", "report", "expected"),
    [
        (UNHEALTHY, LATE, "busy"),
        (UNHEALTHY, FAILING, ""),
        (UNHEALTHY, None, ""),
        (UNHEALTHY, replace(LATE, phase="exited"), ""),
        (UNHEALTHY, replace(LATE, healthy=True), ""),
        (UNHEALTHY, replace(LATE, refuses=True), ""),
        (BUSY, replace(FAILING, healthy=None), "busy"),
        (BUSY, FAILING, ""),
    ],
)
def test_replica_is_busy_only_after_a_late_pass(alloc, report, expected):
    assert serving.select_unhealthy_routing(STATE, alloc, report, has_served=True) == expected


@pytest.mark.parametrize(
    ("alloc", "report", "expected"),
    [
        (RESTARTED, FAILING, "last_resort"),
        (RESTARTED, replace(FAILING, responds=False), ""),
        (LAST_RESORT, replace(FAILING, responds=False), "last_resort"),
        (replace(RESTARTED, service="db"), FAILING, ""),
        (replace(RESTARTED, service="removed"), FAILING, ""),
        (replace(RESTARTED, healthy_ms=0), FAILING, ""),
        (replace(RESTARTED, reason=CRASH), FAILING, ""),
        (RESTARTED, replace(FAILING, local_restart_reason=CRASH), ""),
    ],
)
def test_routed_replica_restarted_for_probes_is_a_last_resort(alloc, report, expected):
    assert serving.select_unhealthy_routing(STATE, alloc, report, has_served=False) == expected


@pytest.mark.parametrize(
    ("report", "traffic", "expected"),
    [
        (FAILING, None, True),
        (None, None, False),
        (replace(FAILING, responds=False), None, False),
        (FAILING, make_traffic(10, 10), False),
        (FAILING, make_traffic(11, 10), True),
        (FAILING, make_traffic(9, 9), True),
        (FAILING, make_traffic(10, 10, age_s=61), True),
    ],
)
def test_responding_replica_may_serve_unless_all_requests_fail(report, traffic, expected):
    assert serving.may_still_serve(UNHEALTHY, report, traffic, NOW_MS) is expected


@pytest.mark.parametrize(
    ("alloc", "report", "expected"),
    [
        (UNHEALTHY, FAILING, True),
        (UNHEALTHY, None, True),
        (UNHEALTHY, replace(FAILING, phase="exited"), False),
        (UNHEALTHY, replace(FAILING, refuses=True), False),
        (RESTARTED, FAILING, False),
    ],
)
def test_routed_replica_accepts_requests_until_a_report_denies_it(alloc, report, expected):
    assert serving.accepts_requests(alloc, report) is expected


@pytest.mark.parametrize(
    ("requests", "errors", "expected"),
    [(4, 3, "serving"), (3, 3, "down"), (2, 2, "unknown"), (0, 0, "unknown")],
)
def test_version_is_down_after_three_failures_without_a_success(requests, errors, expected):
    assert serving.judge_responses(ResponseCounts(requests=requests, errors=errors)) == expected


@pytest.mark.parametrize(
    ("alloc", "expected"),
    [
        (RESTARTED, "unknown"),
        (replace(RESTARTED, reason=CRASH), "down"),
        (replace(RESTARTED, reason=REFUSED), "down"),
        (UNHEALTHY, "down"),
    ],
)
def test_version_without_requests_is_down_unless_restarted_for_probes(alloc, expected):
    assert serving.judge_stopped_replicas([alloc]) == expected


LOST = {"db.status": "lost", "db.volume_folders_while_unknown": ("data",)}
REACHED = {"node-3.reached_by": ("node-1",)}


@pytest.mark.parametrize(
    ("edits", "is_reported_well", "expected"),
    [
        ({}, True, True),
        ({}, False, False),
        ({"db.live": False}, True, False),
        ({"db.status": "running"}, True, False),
        (LOST | REACHED, False, True),
        (LOST, False, False),
        (REACHED, False, False),
        (LOST | REACHED | {"db.node": "removed"}, False, False),
    ],
)
def test_replica_is_confirmed_by_its_agent_or_by_other_nodes(edits, is_reported_well, expected):
    state = edit_release(edits)
    assert serving.has_confirmed_replica(state, "db", lambda _: is_reported_well) is expected


@pytest.mark.parametrize(
    ("alloc", "traffic", "since_ms", "expected"),
    [
        (BUSY, make_traffic(1, 0), 0, "late probes"),
        (LAST_RESORT, make_traffic(1, 0), 0, "requests"),
        (LAST_RESORT, make_traffic(1, 1), 0, "failed probes"),
        (UNHEALTHY, make_traffic(1, 1), 0, None),
        (UNHEALTHY, make_traffic(1, 0, age_s=121), 0, None),
        (UNHEALTHY, make_traffic(1, 0, age_s=1), NOW_MS, None),
    ],
)
def test_alarm_gets_the_strongest_recent_sign_of_life(alloc, traffic, since_ms, expected):
    assert serving.find_sign_of_life([alloc], traffic, since_ms, NOW_MS) == expected
