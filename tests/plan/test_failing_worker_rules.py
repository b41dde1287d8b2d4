"""When a worker counts as failing, and what a deploy then does and advises."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import DeployFailure, Preview
from reconciler.language.spec import ListenPortSpec
from reconciler.plan.failing_worker_advice import add_advice_on_failing_worker
from reconciler.plan.releases.migrations import describe_impact_of_failed_deploys
from reconciler.plan.worker_failures import is_failing
from reconciler.plan.worker_order import select_waiting_services
from tests.plan.watched_release import DEPLOY, NEXT, WEB, edit_release

CRASHED = {"worker.reason": "exited with code 1", "worker.status": "starting"}
VACATED = {"worker.live": False, "worker.vacated_ms": 999, "worker.failures": 1}
ROLLBACK = CRASHED | {"origin.kind": "rollback"}
OLD_WEB = edit_release({}).services["web"].revisions[0]
TO_OLD_WEB = {"web.change.spec_hash": OLD_WEB.spec_hash, "web.change.digest": OLD_WEB.digest}
ONLY_WORKER = {"web.change.action": "unchanged"}
READ_LOGS = "to find the cause, run: mill logs worker"
SCALE_DOWN = f"to deploy without worker, set `replicas = 0` there; {READ_LOGS}"


def advise(edits):
    state = edit_release(edits)
    failure = DeployFailure(reason="crash", service="worker")
    deploy = state.deploys[DEPLOY]
    state = replace(state, deploys={})  # a failing deploy is not part of the history yet
    failure = add_advice_on_failing_worker(state, deploy, failure, 1000)
    return failure.reason.partition("is failing too; ")[2]


@pytest.mark.parametrize(
    ("edits", "advice"),
    [
        ({}, ""),
        (CRASHED, SCALE_DOWN),
        (CRASHED | {"web.spec.per_node": True}, SCALE_DOWN),
        (
            CRASHED | {"worker.spec.per_node": True},
            SCALE_DOWN.replace(";", ", in place of `per_node = true`;"),
        ),
        (CRASHED | TO_OLD_WEB, SCALE_DOWN),
        (CRASHED | {"deploy.pulls_done": False}, ""),
        (CRASHED | {"worker.spec.routes": WEB.routes}, ""),
        (CRASHED | {"worker.service.live": 0}, ""),
        (CRASHED | ONLY_WORKER, READ_LOGS),
        (CRASHED | {"origin.kind": "restart"}, "to restart without worker, run: mill restart web"),
        (CRASHED | ONLY_WORKER | {"origin.kind": "restart"}, READ_LOGS),
        (VACATED, SCALE_DOWN),
        (VACATED | {"worker.failures": 0}, ""),
        (VACATED | {"worker.vacated_ms": 1}, ""),
        (ROLLBACK, READ_LOGS),
        (ROLLBACK | TO_OLD_WEB | {"web.service.live": 0}, READ_LOGS),
        (ROLLBACK | TO_OLD_WEB | {"web.service.live": OLD_WEB.number}, READ_LOGS),
        (ROLLBACK | TO_OLD_WEB, "to roll back without worker, run: mill rollback web --hold"),
        (
            ROLLBACK | TO_OLD_WEB | {"state.sources": {}},
            "to roll back without worker, run: mill rollback web",
        ),
        (
            ROLLBACK
            | TO_OLD_WEB
            | {"state.preview_sources": {"prod": Preview(parent_source="main", ref="a", slug="a")}},
            "to roll back without worker, run: mill rollback web",
        ),
    ],
)
def test_failed_deploy_names_a_way_around_a_worker_that_already_fails(edits, advice):
    assert advise(edits) == advice


def test_advised_rollback_keeps_its_older_target():
    old, live = edit_release({}).services["web"].revisions
    revisions = (old, replace(old, number=2, digest="other"), replace(live, number=3))
    history = {"web.service.revisions": revisions, "web.service.live": 3}
    assert advise(ROLLBACK | TO_OLD_WEB | history).endswith("run: mill rollback web --to 1 --hold")


@pytest.mark.parametrize(
    ("edits", "recently", "later"),
    [
        ({"worker.failures": 1}, False, False),
        ({"worker.failures": 2}, True, False),
        ({"worker.failed_starts": 1}, True, False),
        ({"worker.reason": "exited with code 0"}, False, False),
        (CRASHED, True, True),
        (CRASHED | {"worker.spec.replicas": 2}, False, False),
    ],
)
def test_worker_is_failing_until_it_has_recovered_for_a_minute(edits, recently, later):
    state = edit_release(edits)
    assert is_failing(state, "worker", 59_000) == recently
    assert is_failing(state, "worker", 61_000) == later


@pytest.mark.parametrize(
    ("edits", "waits"),
    [
        ({}, True),
        (CRASHED, False),
        ({"origin.kind": "rollback"}, False),
        ({"worker.started_ms": 1}, False),
        ({"worker.spec.port": 80}, False),
        ({"worker.change.action": "unchanged"}, False),
        ({"worker.change.digest": "other"}, False),
        ({"web.change.action": "create"}, False),
    ],
)
def test_only_an_unstarted_worker_of_a_new_version_waits_for_web(edits, waits):
    state = edit_release({"worker.started_ms": 0} | edits)
    assert bool(select_waiting_services(state, state.deploys[DEPLOY], 0)) == waits


def test_alarm_names_only_the_deploys_that_ran_a_worker():
    ran = edit_release({"deploy.workers_run": ("worker",)}).deploys[DEPLOY]
    waited = edit_release({"origin.commit": NEXT}).deploys[DEPLOY]
    state = edit_release({})
    impact = describe_impact_of_failed_deploys(state, [ran, waited])
    assert impact == describe_impact_of_failed_deploys(state, [ran])
    assert describe_impact_of_failed_deploys(state, [waited]).startswith("none: ")


@pytest.mark.parametrize(
    ("edits", "waiting"),
    [
        ({}, {"worker": ["web"]}),
        ({"worker.spec.routes": WEB.routes}, {}),
        ({"worker.spec.listens": (ListenPortSpec(protocol="udp", port=53, to=53),)}, {}),
    ],
)
def test_service_that_takes_traffic_without_a_main_port_is_no_worker(edits, waiting):
    state = edit_release({"state.allocations": {}} | edits)
    assert select_waiting_services(state, state.deploys[DEPLOY], 1000) == waiting


def test_crashed_replica_and_one_in_a_crash_loop_are_a_failing_majority():
    second = {"db.service": "worker", "db.slot": 1, "db.failures": 2, "worker.spec.replicas": 2}
    assert is_failing(edit_release(CRASHED | second), "worker", 1000)
    assert not is_failing(edit_release(second), "worker", 1000)
