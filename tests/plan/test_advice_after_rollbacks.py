"""What alarms and next steps say after a rollback, a cancel or an interrupted watch."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.deploy_rules import evaluate_interrupted_watch_alarms
from reconciler.errors import Conflict
from reconciler.fsm.state_records import (
    CommitApproval,
    DeployTrigger,
    GateApprovalsAndVerdict,
    Obstacle,
    ReleaseGates,
    SourceDeployHold,
    TaskChange,
)
from reconciler.plan.obstacle_json import ObstacleRow
from reconciler.plan.releases.migrations import list_migration_warnings
from reconciler.plan.releases.next_step import (
    find_next_step_for_source,
    find_undone_hold,
    would_resume_deploy_rolled_back_head,
)
from reconciler.plan.releases.release_steps import decide_release_steps
from reconciler.plan.releases.rollback_targets import check_live_release
from reconciler.plan.releases.rolled_back import list_rolled_back_parts
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.plan.cluster import PlanningCluster
from tests.plan.watched_release import DEPLOY, NEW, NEXT, OLD, WEB, edit_release

HOLD = SourceDeployHold(source="prod", replaced=NEW)
RELEASE = edit_release({}).deploys[DEPLOY]
ROLLBACK = replace(RELEASE, id="d-900", origin=DeployTrigger(kind="rollback"), started_ms=500)
CUT_SHORT = {"deploy.watch_until_ms": 0, "deploy.watch_ended_early": True}


def add_deploys(edits, *deploys):
    state = edit_release(edits)
    return replace(state, deploys=state.deploys | {deploy.id: deploy for deploy in deploys})


@pytest.mark.parametrize(
    ("current", "placed", "is_found"),
    [(HOLD, HOLD, True), (None, HOLD, False), (HOLD, None, False)],
)
def test_undone_rollback_explains_only_a_hold_that_it_placed(current, placed, is_found):
    undone = replace(ROLLBACK, hold=placed, reverted_by="d-901")
    state = add_deploys({"source.hold": current}, undone)
    assert find_undone_hold(state, state.sources["prod"]) == (undone if is_found else None)


@pytest.mark.parametrize(
    ("edits", "advice"),
    [({}, "change the source's settings back"), ({"state.deploys": {}}, "revert the commit")],
)
def test_cancel_points_to_the_settings_only_if_its_commit_is_live(edits, advice):
    state = edit_release({"source.hold": replace(HOLD, deploy="d-900")} | edits)
    assert find_next_step_for_source(state, state.sources["prod"]).advice.startswith(advice)


@pytest.mark.parametrize(("approved_ms", "approves"), [(1, True), (999, False)])
def test_release_renews_an_approval_from_before_the_rollback(approved_ms, approves):
    hold = replace(HOLD, commit=OLD)
    approval = CommitApproval(commit=NEW, by="ada", at_ms=approved_ms)
    edits = {
        "source.hold": hold,
        "source.applied": OLD,
        "source.gates": ReleaseGates(approval=True),
        "source.gate_progress": GateApprovalsAndVerdict(approvals=(approval,)),
    }
    state = add_deploys(edits, replace(ROLLBACK, hold=hold))
    steps = decide_release_steps(state, state.sources["prod"], NEW, [ObstacleRow("hold", "", "")])
    assert steps.approve == approves


def test_rollback_is_refused_if_the_previewed_release_is_no_longer_recorded():
    state = edit_release({"state.deploys": {DEPLOY: RELEASE}})
    with pytest.raises(Conflict, match="no longer runs"):
        check_live_release(state, "prod", "d-1", "rollback", awaited_deploy=DEPLOY)


@pytest.mark.parametrize(("action", "names"), [("remove", ["web"]), ("unchanged", [])])
def test_service_that_a_rollback_removed_counts_as_rolled_back(action, names):
    change = replace(RELEASE.find_service_change("web"), action=action)
    state = add_deploys({}, replace(ROLLBACK, changes=(change,)))
    parts = list_rolled_back_parts(state, "prod", RELEASE, NEXT, SyncOptions())
    assert [part.name for part in parts] == names


def test_alarm_of_an_interrupted_watch_lasts_while_another_source_waits():
    state = edit_release(CUT_SHORT | {"deploy.watch_interruption": "no node"})
    waiting = replace(state.sources["prod"], name="eu", gates=ReleaseGates(after="prod"))
    state = replace(state, sources=state.sources | {"eu": waiting})
    (alarm,) = evaluate_interrupted_watch_alarms(state, 2 * 86_400_000, [])
    assert alarm.impact == "eu cannot deploy it until a watch passes"


def test_undone_rollback_does_not_explain_the_hold_of_a_later_cancel():
    undone = replace(ROLLBACK, hold=HOLD, reverted_by="d-901")
    state = add_deploys({"source.hold": replace(HOLD, deploy="d-902")}, undone)
    assert find_undone_hold(state, state.sources["prod"]) is None


def test_cancel_of_a_new_commit_advises_a_revert():
    hold = replace(HOLD, deploy="d-900", replaced=NEXT)
    state = edit_release({"source.hold": hold, "source.head": NEXT})
    assert find_next_step_for_source(state, state.sources["prod"]).advice.startswith(
        "revert the commit"
    )


@pytest.mark.parametrize(("head", "has_run"), [(NEW, True), (NEXT, False)])
def test_refused_commit_counts_as_rolled_back_only_if_it_has_run(head, has_run):
    refused = {"source.quarantined": (head,), "source.obstacles": (Obstacle("repeat", ""),)}
    state = edit_release({"source.hold": HOLD, "source.head": head} | refused)
    source = state.sources["prod"]
    assert would_resume_deploy_rolled_back_head(state, source) == has_run
    assert ("revert those too" in find_next_step_for_source(state, source).advice) != has_run


@pytest.mark.parametrize(("cancelled", "is_named"), [("", True), ("d-901", False)])
def test_hotfix_that_a_rollback_restored_is_not_named_for_a_later_cancel(cancelled, is_named):
    hold = replace(HOLD, services=("web",))
    cluster = PlanningCluster(edit_release({"source.hold": replace(hold, deploy=cancelled)}))
    hotfix = cluster.execute_plan(cluster.plan(replace(WEB, image="app:fix")))
    rollback = replace(ROLLBACK, hold=replace(hold, commit=NEW, release=hotfix))
    state = replace(cluster.state, deploys=cluster.state.deploys | {rollback.id: rollback})
    advice = find_next_step_for_source(state, state.sources["prod"]).advice
    assert ("includes the hotfix of web" in advice) == is_named


def test_failed_deploy_warns_only_of_the_migrations_that_it_reached():
    tasks = tuple(
        TaskChange(task=name, action="update", run="before") for name in ("schema", "seed")
    )
    failed = replace(
        RELEASE, committed=False, outcome="rolled_back", tasks=tasks, migrations_run=("schema",)
    )
    assert list_migration_warnings([failed]) == [
        "the migration schema ran for bbbbbbb and is not undone, but may have changed nothing"
    ]
