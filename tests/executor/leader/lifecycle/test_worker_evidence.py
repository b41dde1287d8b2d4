"""Which failures of a worker count in a watch, and which faults of the cluster excuse them."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from reconciler.executor.leader.deploy.worker_reports import make_worker_warnings
from reconciler.executor.leader.lifecycle.watch_evidence import WatchEvidence
from reconciler.executor.leader.lifecycle.worker_excuses import (
    list_services_down_with_node,
    list_services_of_stack,
)
from reconciler.executor.rpc.messages import ProbeReport
from reconciler.fsm.commands import ExtendDeployWatch
from reconciler.fsm.state_records import (
    DeployFailure,
    ReplicaExcuse,
    ServiceChange,
    StackRecord,
    WorkerExcuses,
)
from reconciler.plan.watch.planner import DEFAULT_WATCH_MS
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import ALLOCS, DEPLOY, edit_release

DB_CRASHED = {"db.status": "starting"}
DB_LOST = {"db.status": "lost", "db.live": False}
DB_UNKNOWN = DB_LOST | {"db.volume_folders_while_unknown": ("data",)}
DB_SILENT = {"node-3.agent.seen_at": 94.0}
FAULT = {"node-2.fault": "its disk is full"}
FAILING = {"worker.failures": 3}
OPEN = ReplicaExcuse()
ENDED = ReplicaExcuse(ended_ms=30_000, failures=3)
ONLY_WEB = {"deploy.changes": (ServiceChange(service="web", action="update", owner="prod"),)}
MANUAL = ONLY_WEB | {"state.sources": {}}


def excused(excuse, *down):
    return {"deploy.worker_excuses": WorkerExcuses(((ALLOCS["worker"], excuse),), down)}


def judge(method, edits, now_s=100.0):
    release = ReportedRelease(edits, now_s)
    return method(WatchEvidence(release.ledger, release.agents), release.state, release.deploy)


@pytest.mark.parametrize(
    ("edits", "services"),
    [
        (ONLY_WEB, "db web worker"),
        (ONLY_WEB | {"db.service.owner": "other"}, "web worker"),
        ({"db.spec.replicas": 0}, "web worker"),
        (MANUAL | {"deploy.stack": StackRecord(workloads=("web", "db"))}, "db web"),
        (MANUAL | {"state.stacks": (StackRecord(workloads=("db",)),)}, "web"),
    ],
)
def test_stack_is_the_source_or_the_manifest_of_a_deploy(edits, services):
    state = edit_release(edits)
    assert list_services_of_stack(state, state.deploys[DEPLOY]) == services.split()


@pytest.mark.parametrize(
    ("edits", "goes_down", "stays_down"),
    [
        ({}, False, False),
        (DB_CRASHED, False, True),
        ({"db.live": False}, False, True),
        ({"db.report.healthy": False, "node-3.fault": "its disk is full"}, False, True),
        (DB_SILENT, False, True),
        ({"node-3.agent.seen_at": 0.0}, True, True),
        ({"db.node": "removed"}, True, True),
        (DB_LOST | {"node-3.reached_by": ("node-1",)}, True, True),
        (DB_UNKNOWN | {"node-3.reached_by": ("node-1",)}, False, False),
        (DB_UNKNOWN | {"db.node": "removed"}, True, True),
        (DB_CRASHED | {"standby.service": "db", "standby.status": "lost"}, False, True),
    ],
)
def test_service_goes_down_only_with_its_node_and_stays_down_until_it_serves(
    edits, goes_down, stays_down
):
    release = ReportedRelease(edits)
    view = (release.state, release.agents, release.deploy)
    assert bool(list_services_down_with_node(*view, ())) == goes_down
    assert bool(list_services_down_with_node(*view, ("db",))) == stays_down


@pytest.mark.parametrize(
    ("edits", "fails"),
    [
        ({}, True),
        ({"worker.failures": 2}, False),
        (DB_SILENT, False),
        (DB_SILENT | DB_CRASHED, True),
        (excused(OPEN), False),
        (excused(ENDED), False),
        (excused(ENDED) | {"worker.failures": 6}, True),
        ({"worker.status": "healthy"}, False),
        ({"deploy.watch_until_ms": 101_000}, True),
    ],
)
def test_three_unexcused_failures_fail_the_watch(edits, fails):
    assert (
        bool(judge(WatchEvidence.find_failure, FAILING | {"worker.status": "starting"} | edits))
        == fails
    )


@pytest.mark.parametrize(
    "edits",
    [
        FAULT,
        FAILING,
        DB_LOST | {"worker.change.watch_ms": 0},
        excused(OPEN) | FAULT,
        excused(OPEN) | {"node-2.agent.connected": False},
        excused(ENDED) | FAULT | FAILING,
    ],
)
def test_excuses_stay_as_recorded(edits):
    assert judge(WatchEvidence.make_excuse_update, edits) is None


@pytest.mark.parametrize(
    ("edits", "excuse", "down", "period_starts_ms"),
    [
        (FAULT | FAILING, OPEN, (), 0),
        (excused(OPEN) | DB_LOST, OPEN, ("db",), 0),
        (excused(OPEN) | FAILING, ReplicaExcuse(100_000, 3), (), 100_000),
        (excused(ENDED, "worker"), ENDED, (), 100_000),
    ],
)
def test_excuse_begins_with_a_fault_and_its_end_restarts_the_period(
    edits, excuse, down, period_starts_ms
):
    (record,) = excused(excuse, *down).values()
    expected = ExtendDeployWatch(DEPLOY, period_starts_ms + DEFAULT_WATCH_MS, record)
    assert judge(WatchEvidence.make_excuse_update, edits) == expected


@pytest.mark.parametrize(
    ("edits", "is_observed"),
    [
        ({}, True),
        (excused(OPEN), False),
        (excused(ENDED), True),
        (excused(OPEN, "db"), True),
        (excused(OPEN, "db") | {"worker.restarts": 1}, False),
        (excused(OPEN, "db") | {"worker.failures": 1}, False),
        (excused(OPEN, "db") | {"worker.spec.depends_on": ("db",)}, False),
        (excused(ReplicaExcuse(ended_ms=90_000)), False),
        (excused(ENDED) | {"worker.status": "starting"}, False),
        ({"node-2.agent.seen_at": 0.0}, False),
        ({"node-2.agent.connected": False}, False),
    ],
)
def test_watch_passes_only_after_a_whole_period_without_an_excuse(edits, is_observed):
    assert (
        judge(partial(WatchEvidence.has_observed_workers, names=["worker"]), edits) == is_observed
    )


UNSTARTED = {"worker.started_ms": 0, "node-2.agent.allocs": {}}


@pytest.mark.parametrize(
    ("edits", "runs"),
    [
        ({"deploy.pulls_done": False}, []),
        ({"worker.started_ms": 0}, [True]),
        ({"node-2.agent.allocs": {}}, [True]),
        ({"node-2.agent.connected": False}, [True]),
        ({"worker.report.phase": "error"}, [False]),
        ({"worker.report.phase": "error", "worker.restarts": 1}, [True]),
        (UNSTARTED, [False]),
        (UNSTARTED | {"node-2.agent.connected": False}, [False]),
        (UNSTARTED | {"deploy.workers_run": ("worker",)}, [True]),
        (UNSTARTED | {"deploy.failure": DeployFailure(reason="", service="worker")}, []),
    ],
)
def test_failed_deploy_says_whether_its_worker_may_have_taken_jobs(edits, runs):
    release = ReportedRelease(edits)
    warnings = make_worker_warnings(release.state, release.agents, release.deploy)
    assert [bool(warning.worker_run) for warning in warnings] == runs


@pytest.mark.parametrize(("failed", "is_advised"), [("web", True), ("db", False), ("", False)])
def test_depends_on_is_advised_only_for_a_service_that_the_worker_waited_for(failed, is_advised):
    failure = DeployFailure(reason="", service=failed)
    release = ReportedRelease(UNSTARTED | {"deploy.failure": failure})
    (warning,) = make_worker_warnings(release.state, release.agents, release.deploy)
    assert ("depends_on" in warning.message) == is_advised


@pytest.mark.parametrize(("passed", "fails"), [(False, True), (True, False), (None, False)])
def test_final_probe_of_an_unhealthy_worker_counts_only_if_it_fails(passed, fails):
    release = ReportedRelease(
        {
            "worker.failures": 2,
            "worker.status": "running",
            "worker.reason": "unhealthy: no",
            "worker.report.healthy": False,
        }
    )
    evidence = WatchEvidence(release.ledger, release.agents)
    agent = release.agents["node-2"]

    async def answer_probe():
        probing = asyncio.create_task(evidence.probe_replicas(release.deploy, ["worker"]))
        request = await agent.requests.get()
        agent.handle_report(ProbeReport(request.alloc, passed))
        release.agents.wake_report_waiters()
        await probing

    release.run(answer_probe())
    assert bool(evidence.find_failure(release.state, release.deploy)) == fails
