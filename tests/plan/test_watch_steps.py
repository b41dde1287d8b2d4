"""The state of a watch and its next step, for one fact at a time."""

from __future__ import annotations

from typing import get_args

import pytest
from msgspec.structs import replace

from reconciler.fsm.commands import EndDeployWatch, ResumeDeployWatch
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DeployFailure,
    PendingRevert,
    ReplacedVersions,
    WatchHandover,
)
from reconciler.plan.stored_reasons import get_failure_kind
from reconciler.plan.watch.reopening import make_reopening_commands
from reconciler.plan.watch.revert_plan import RevertPlan
from reconciler.plan.watch.steps import WatchFacts, WatchState, choose_next_step, name_watch_state
from tests.plan.watched_release import ALLOCS, DEPLOY, RUNNING, edit_release

LATER = "d-999"
FAILURE = DeployFailure(reason="errors", service="web")
FAILED = WatchFacts(failure=FAILURE, revert=RevertPlan())
PENDING = {"deploy.pending_revert": PendingRevert(FAILURE, 1)}
HANDED_OVER = {
    "deploy.watch_until_ms": 0,
    "deploy.watch_ended_early": True,
    "deploy.handover": WatchHandover(until_ms=1, heir=LATER),
}
UNWATCHED = {"deploy.watch_until_ms": 0}


def with_later_deploy(edits: dict[str, object], later: dict[str, object] | None) -> State:
    """Return the state with a second deploy, which repeats the watched one with other edits."""
    state = edit_release(edits)
    if later is None:
        return state
    deploy = edit_release({"deploy.id": LATER} | later).deploys[DEPLOY]
    active = "" if deploy.is_finished else LATER
    return replace(state, deploys=state.deploys | {LATER: deploy}, active_deploy=active)


CASES = [
    (HANDED_OVER, {}, WatchFacts(), "handed_over", "wait", "wait"),
    (HANDED_OVER, RUNNING | UNWATCHED, WatchFacts(), "handed_over", "wait", "wait"),
    (HANDED_OVER, UNWATCHED, WatchFacts(), "ended", "reopen", "reopen"),
    (HANDED_OVER, None, WatchFacts(), "ended", "reopen", "reopen"),
    ({}, None, WatchFacts(), "observed", "wait", "interrupt"),
    ({}, None, WatchFacts(end_ms=10**9), "prolonged", "extend", "interrupt"),
    ({}, None, WatchFacts(is_over=True, doubt="probes"), "in_doubt", "wait", "interrupt"),
    ({}, None, WatchFacts(is_over=True, has_excess_errors=True), "no_better", "interrupt", None),
    ({}, None, WatchFacts(is_over=True), "proven", "record_pass", None),
    ({}, None, WatchFacts(checked=("web",)), "proven", "record_pass", None),
    ({"web.change.digest": "replaced"}, None, FAILED, "outdated", "withdraw", None),
    ({}, RUNNING | UNWATCHED, FAILED, "blocked", "clear_way", None),
    ({"deploy.inherited": {"web": LATER}}, UNWATCHED, FAILED, "inherited", "widen", None),
    (
        {},
        None,
        replace(FAILED, revert=RevertPlan(obstacle="no node", is_node_fault=True)),
        "node_fault",
        "wait",
        "keep_new",
    ),
    ({}, None, replace(FAILED, revert=RevertPlan(obstacle="no")), "irreversible", "keep_new", None),
    (PENDING, None, replace(FAILED, has_recovered=True), "recovered", "withdraw", None),
    ({}, None, replace(FAILED, is_starting=True), "failed", "record_failure", None),
    ({}, None, replace(FAILED, needs_confirmation=True), "failed", "record_failure", None),
    (PENDING, None, replace(FAILED, is_starting=True), "starting", "start_old", None),
    (PENDING, None, replace(FAILED, needs_confirmation=True), "unconfirmed", "confirm", None),
    ({}, None, FAILED, "confirmed", "switch_back", None),
    (PENDING, RUNNING | UNWATCHED, FAILED, "confirmed", "switch_back", None),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case[3])
def test_watch_names_its_state_and_chooses_its_step(case) -> None:
    edits, later, facts, name, step, overdue_step = case
    state = with_later_deploy(edits, later)
    assert name_watch_state(state, state.deploys[DEPLOY], facts) == name
    assert choose_next_step(name, is_overdue=False) == step
    assert choose_next_step(name, is_overdue=True) == (overdue_step or step)


def test_every_state_has_a_case() -> None:
    assert {case[3] for case in CASES} == set(get_args(WatchState.__value__))


@pytest.mark.parametrize(("inherited", "reopens"), [({}, True), ({"worker": DEPLOY}, False)])
def test_watch_that_an_older_leader_carried_on_reopens_only_to_report(inherited, reopens) -> None:
    heir = UNWATCHED | {"worker.change.action": "unchanged", "deploy.inherited": inherited}
    state = with_later_deploy(HANDED_OVER, heir)
    (command,) = make_reopening_commands(state, state.deploys[DEPLOY])
    if reopens:
        assert isinstance(command, ResumeDeployWatch)
        assert (command.watch.changes, command.before) == ((), ())
    else:
        assert isinstance(command, EndDeployWatch)
        assert command.handover.until_ms == 0


@pytest.mark.parametrize(("only_reports", "can_go_back"), [(False, True), (None, False)])
def test_upgrade_lets_no_watch_roll_back_that_could_not_before(only_reports, can_go_back) -> None:
    state = with_later_deploy(HANDED_OVER, RUNNING | {"deploy.outcome": "rolled_back"})
    deploy = state.deploys[DEPLOY]
    deploy = replace(
        deploy,
        handover=replace(deploy.handover, only_reports=only_reports),
        replaced_versions=ReplacedVersions(deploy.before, (), ()),
    )
    state = replace(state, deploys={**state.deploys, DEPLOY: deploy})
    *_, command = make_reopening_commands(state, deploy)
    assert bool(command.watch.changes) == can_go_back


def test_watch_stays_ended_while_a_node_is_too_old_to_reopen_it() -> None:
    state = edit_release(HANDED_OVER | {"node-1.format": 21})
    (command,) = make_reopening_commands(state, state.deploys[DEPLOY])
    assert (type(command), command.handover.until_ms) == (EndDeployWatch, 0)


@pytest.mark.parametrize(
    ("reason", "recorded", "kind"),
    [
        ("unhealthy: its output says: connection refused", "probe", "probe"),
        ("a new wording", "crash", "crash"),
        ("unhealthy: port 80: connection refused", None, "refused"),
        ("exited with code 0: a service must keep running", None, "exit"),
        ("was killed: out of memory", None, "crash"),
        ("its container disappeared", None, "other"),
    ],
)
def test_failure_is_read_from_its_text_only_if_no_kind_was_recorded(reason, recorded, kind) -> None:
    state = edit_release({"web.reason": reason, "web.failure_kind": recorded})
    assert get_failure_kind(state.allocations[ALLOCS["web"]]) == kind
