"""Which deploys give way to an automatic rollback, and which containers that rollback uses."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.deploy_rules import (
    evaluate_interrupted_watch_alarms,
    evaluate_rollback_alarms,
)
from reconciler.errors import Conflict
from reconciler.fsm.commands import ExtendDeployWatch, ReleaseSourceHold, WarnDeploy
from reconciler.fsm.state_records import (
    MISSING_CONTAINER_REASON,
    DeployFailure,
    DeployTrigger,
    PendingRevert,
    PinnedSecretVersion,
    ServiceChange,
    SourceDeployHold,
    WorkerExcuses,
)
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import Volume
from reconciler.plan.releases.rollback_targets import check_live_release
from reconciler.plan.watch.handover import awaits_revert, make_handover, review_built_deploy
from reconciler.plan.watch.periods import find_alloc_failing_explicit_watch
from reconciler.plan.watch.revert_commands import make_revert_commands
from reconciler.plan.watch.revert_plan import plan_deploy_revert, plan_revert
from reconciler.plan.watch.standbys import (
    list_failed_starts,
    list_started_standbys,
    services_reverted_without_standby,
)
from tests.plan.cluster import PlanningCluster
from tests.plan.watched_release import ALLOCS, DB, DEPLOY, NEXT, RUNNING, WEB, WORKER, edit_release

PENDING = {"deploy.pending_revert": PendingRevert(failure=DeployFailure(reason=""), since_ms=1)}
STARTED = {"web.change.watch_without_standby": True, "standby.standby_for": DEPLOY}


def make_revert(state):
    deploy = state.deploys[DEPLOY]
    changes = plan_deploy_revert(state, deploy, [ALLOCS["standby"]])
    (revert,) = make_revert_commands(state, deploy, changes, DeployFailure(reason="errors"))
    return revert


@pytest.mark.parametrize(
    ("later", "waits"),
    [
        ({}, True),
        ({"origin.kind": "manual"}, False),
        ({"deploy.outcome": "rolling_back"}, False),
        ({"deploy.pulls_begun": True}, False),
        ({"deploy.committed": True}, False),
        ({"deploy.changes": ()}, False),
        ({"deploy.id": DEPLOY}, False),
    ],
)
def test_only_an_unstarted_commit_in_the_way_waits_for_a_pending_revert(later, waits):
    deploy = edit_release(RUNNING | {"deploy.id": "d-999"} | later).deploys[DEPLOY]
    assert awaits_revert(edit_release(PENDING), deploy) == waits
    assert not awaits_revert(edit_release({}), deploy)


@pytest.mark.parametrize(
    ("edits", "healthy", "kept"),
    [
        ({}, [ALLOCS["standby"]], ["web"]),
        ({}, [], []),
        (STARTED, [], ["web"]),
        (STARTED | {"standby.standby_for": "d-1"}, [], []),
        (STARTED | {"standby.standby_secrets": (PinnedSecretVersion("key", 1),)}, [], []),
    ],
)
def test_revert_keeps_only_its_own_usable_standby(edits, healthy, kept):
    state = edit_release(edits)
    changes = plan_deploy_revert(state, state.deploys[DEPLOY], healthy)
    assert [change.service for change in changes if change.slots[0].keep] == kept


@pytest.mark.parametrize(
    ("reason", "fails"),
    [("", True), ("exited with code 1", True), (MISSING_CONTAINER_REASON, False)],
)
def test_reboot_does_not_fail_a_watch(reason, fails):
    state = edit_release({"web.status": "starting", "web.reason": reason})
    assert bool(find_alloc_failing_explicit_watch(state, state.deploys[DEPLOY])) == fails


@pytest.mark.parametrize(("held_ms", "commands"), [(1, [ReleaseSourceHold("prod")]), (999, [])])
def test_deploy_ends_only_a_hold_from_before_its_start(held_ms, commands):
    state = edit_release({"source.hold": SourceDeployHold(source="prod", at_ms=held_ms)})
    assert review_built_deploy(state, state.deploys[DEPLOY]) == commands


def test_rollback_outlasts_only_the_deploy_that_its_preview_announced():
    state = edit_release({})
    (shown,) = state.deploys.keys() - {DEPLOY}
    check_live_release(state, "prod", shown, "rollback", awaited_deploy=DEPLOY)
    for expected, awaited in ((shown, "d-999"), ("d-1", DEPLOY)):
        with pytest.raises(Conflict, match="no longer runs"):
            check_live_release(state, "prod", expected, "rollback", awaited_deploy=awaited)


@pytest.mark.parametrize(("edits", "severities"), [({}, ["soon"]), (PENDING, ["failed"])])
def test_watch_that_could_not_roll_back_raises_a_failure(edits, severities):
    interrupted = {
        "deploy.watch_until_ms": 0,
        "deploy.watch_ended_early": True,
        "deploy.watch_interruption": "no node",
    }
    state = edit_release(interrupted | edits)
    alarms = list(evaluate_interrupted_watch_alarms(state, 0, []))
    assert [alarm.severity for alarm in alarms] == severities
    assert alarms[0].hint.startswith("deploy a fix") == bool(edits)
    later_failure = replace(alarms[0], kind=AlarmKind.SOURCE, subject="prod")
    assert any(evaluate_interrupted_watch_alarms(state, 0, [later_failure])) == bool(edits)
    assert not any(evaluate_interrupted_watch_alarms(state, 2 * 86_400_000, []))


@pytest.mark.parametrize(
    ("edits", "started", "failed"),
    [
        ({}, 1, 0),
        ({"standby.status": "failed"}, 0, 1),
        ({"standby.standby_for": "d-1"}, 0, 0),
        ({"standby.standby_for": "d-1", "standby.status": "failed"}, 0, 0),
    ],
)
def test_starts_of_another_rollback_do_not_count(edits, started, failed):
    state = edit_release(STARTED | edits)
    deploy = state.deploys[DEPLOY]
    web = deploy.find_service_change("web")
    assert len(list_started_standbys(state, deploy, web.service)) == started
    assert len(list_failed_starts(state, deploy, web.service)) == failed


@pytest.mark.parametrize(
    ("volumes", "first"),
    [((), ["web"]), ((Volume(name="data", path="/data", shared=True),), [])],
)
def test_sole_writer_of_a_volume_does_not_start_beside_the_new_version(volumes, first):
    state = edit_release(STARTED)
    old = state.services["web"].revisions[0].spec_hash
    state = replace(state, specs=state.specs | {old: replace(state.specs[old], volumes=volumes)})
    deploy = state.deploys[DEPLOY]
    plan = plan_revert(state, deploy, DeployFailure(reason="", service="web"), {}, {}, 0)
    assert [change.service for change in plan.first] == first


@pytest.mark.parametrize(
    ("meanwhile", "is_live"),
    [
        ({}, True),
        ({"standby.status": "running"}, False),
        (STARTED | {"standby.status": "stopping"}, False),
    ],
)
def test_log_does_not_switch_to_a_standby_that_was_lost_after_the_plan(meanwhile, is_live):
    state = edit_release({})
    revert = make_revert(state)
    reverted = PlanningCluster(edit_release(meanwhile)).submit(revert)
    assert reverted.allocations[ALLOCS["standby"]].live == is_live


def test_log_of_an_older_leader_may_record_excuses_for_an_ended_watch():
    cluster = PlanningCluster(edit_release({}))
    cluster.submit(
        make_handover(cluster.state, cluster.state.deploys[DEPLOY], "a later deploy", "")
    )
    excuses = WorkerExcuses((), ("db",))
    deploy = cluster.submit(ExtendDeployWatch(DEPLOY, 99_000, excuses)).deploys[DEPLOY]
    assert (deploy.worker_excuses, deploy.watch_until_ms) == (excuses, 0)


def test_worker_that_ran_is_recorded_once():
    cluster = PlanningCluster(edit_release(RUNNING))
    for worker in ("worker", "", "worker"):
        cluster.submit(WarnDeploy(DEPLOY, "a warning", worker_run=worker))
    assert cluster.state.deploys[DEPLOY].workers_run == ("worker",)


@pytest.mark.parametrize(("action", "impact"), [("create", "the new services"), ("update", "none")])
def test_failed_first_deploy_does_not_claim_that_a_previous_version_runs(action, impact):
    changes = (ServiceChange(service="web", action=action),)
    state = edit_release(
        {"origin.kind": "manual", "deploy.outcome": "rolled_back", "deploy.changes": changes}
    )
    (alarm,) = evaluate_rollback_alarms(state, state.time_ms)
    assert alarm.impact.startswith(impact)


def test_extended_watch_keeps_its_excuses():
    excuses = WorkerExcuses((), ("db",))
    cluster = PlanningCluster(edit_release({"deploy.worker_excuses": excuses}))
    deploy = cluster.submit(ExtendDeployWatch(DEPLOY, 99_000)).deploys[DEPLOY]
    assert (deploy.worker_excuses, deploy.watch_until_ms) == (excuses, 99_000)


def test_rollback_to_a_commit_does_not_end_the_hold():
    hold = SourceDeployHold(source="prod", at_ms=1)
    state = edit_release({"source.hold": hold, "origin.kind": "rollback"})
    assert review_built_deploy(state, state.deploys[DEPLOY]) == []


@pytest.mark.parametrize(
    ("edits", "held"), [({}, set()), (STARTED | {"standby.status": "starting"}, {"web"})]
)
def test_revert_holds_requests_only_for_an_old_version_that_had_to_start(edits, held):
    state = edit_release(edits)
    revert = make_revert(state)
    state = PlanningCluster(state).submit(revert)
    assert services_reverted_without_standby(state, state.deploys[state.active_deploy]) == held


@pytest.mark.parametrize("is_committed", [False, True])
def test_revert_names_only_the_hotfix_that_it_undoes(is_committed):
    cluster = PlanningCluster(edit_release({}))
    cluster.deploy(replace(WEB, image="app:fix1"))
    fixed = replace(WEB, image="app:fix2")
    cluster.deploy(fixed)
    (hotfix,) = cluster.state.deploys_in_post_deploy_watch()
    if is_committed:
        plan = cluster.plan(fixed, WORKER, DB, owner="prod")
        cluster.execute_plan(plan, DeployTrigger(kind="git", source="prod", commit=NEXT))
    changes = plan_deploy_revert(cluster.state, hotfix, [])
    (revert,) = make_revert_commands(
        cluster.state, hotfix, changes, DeployFailure(reason="web crashed")
    )
    assert revert.failure.reason == f"the hotfix {hotfix.id} is gone, because web crashed"
