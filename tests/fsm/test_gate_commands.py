"""The log enforces release gates and holds, even if a command was proposed for an earlier state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_release_gates import (
    find_gate_verdict_of_waiting_commit,
    find_stage_traffic,
    has_enough_requests,
    list_unused_approvals,
)
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CommitApproval,
    DeployTrigger,
    GateApprovalsAndVerdict,
    GateState,
    GateVerdict,
    PendingSync,
    ReleaseGates,
    Service,
    Source,
    SourceDeployHold,
    SourceResume,
    StageTraffic,
)
from tests.plan.cluster import PlanningCluster

APPROVAL = ReleaseGates(approval=True, approvers=("ada", "bob"))
AFTER = ReleaseGates(after="staging")
CHECKS = ReleaseGates(checks=("test",))
OPEN = GateVerdict(commit="new", states=(GateState("checks", True, ""),), valid_until_ms=99)
CLOSED = replace(OPEN, states=(GateState("checks", False, ""),))
BY_ADA = CommitApproval("new", "ada", 0)
TRAFFIC = StageTraffic(commit="new", requests=5)
NEW = DeployTrigger(kind="git", source="app", commit="new")


def make_state(gates: ReleaseGates | None, **progress) -> State:
    source = Source(
        name="app",
        url="",
        applied="old",
        gates=gates,
        gate_progress=GateApprovalsAndVerdict(**progress),
    )
    return State(sources={"app": source})


def with_source(state: State, **fields) -> State:
    return replace(state, sources={"app": replace(state.sources["app"], **fields)})


def start(origin: DeployTrigger = NEW, **fields) -> c.StartDeploy:
    return c.StartDeploy(changes=(), origin=origin, budget_ms=1, **fields)


def submit(state: State, command: c.AnyCommand) -> Source:
    return PlanningCluster(state).submit(command).sources["app"]


HELD = with_source(make_state(None), hold=SourceDeployHold(source="app"), status="held")


@pytest.mark.parametrize(
    ("state", "command", "reason"),
    [
        (State(), c.SetReleaseGates("app", APPROVAL), "source app not found"),
        (make_state(APPROVAL), c.SetReleaseGates("app", None, was=AFTER), "just changed"),
        (make_state(APPROVAL), c.RecordGateVerdict("app", CHECKS, OPEN), "just been changed"),
        (make_state(None), c.ApproveCommit("app", "new", "ada"), "does not require approval"),
        (make_state(AFTER), c.ApproveCommit("app", "new", "ada"), "does not require approval"),
        (make_state(APPROVAL), c.ApproveCommit("app", "new", "eve"), "not an approver"),
        (make_state(CHECKS), start(), "checked again"),
        (make_state(CHECKS, verdict=CLOSED), start(), "checked again"),
        (make_state(CHECKS, bypass=CommitApproval("other", "ada", 0)), start(), "checked again"),
        (make_state(APPROVAL, verdict=OPEN), start(), "checked again"),
        (make_state(AFTER, verdict=OPEN), start(), "checked again"),
        (HELD, start(), "is held"),
    ],
)
def test_outdated_command_is_rejected(state: State, command: c.AnyCommand, reason: str) -> None:
    after, rejection = apply(state, 1, LogEntry(1, command))
    assert reason in str(rejection)
    assert (after.sources, after.deploys) == (state.sources, {})


@pytest.mark.parametrize(
    ("state", "command"),
    [
        (make_state(CHECKS, verdict=OPEN), c.SetReleaseGates("app", CHECKS, was=CHECKS)),
        (make_state(APPROVAL, approvals=(BY_ADA,)), c.ApproveCommit("app", "new", "bob")),
        (make_state(APPROVAL, approvals=(BY_ADA,)), c.WithdrawApproval("app", "other")),
        (make_state(None), c.BypassReleaseGates("app", "new", "ada")),
        (State(), c.RecordStageTraffic("app", "staging", TRAFFIC)),
        (make_state(None), c.RecordStageTraffic("app", "staging", TRAFFIC)),
        (make_state(AFTER), c.RecordStageTraffic("app", "other", TRAFFIC)),
    ],
)
def test_repeated_or_needless_command_changes_nothing(state: State, command: c.AnyCommand) -> None:
    after = PlanningCluster(state).submit(command)
    assert (after.sources, after.events) == (state.sources, state.events)


@pytest.mark.parametrize("origin", [replace(NEW, kind="rollback"), replace(NEW, commit="")])
def test_gates_and_holds_stop_only_commits(origin: DeployTrigger) -> None:
    assert submit(with_source(HELD, gates=APPROVAL), start(origin)).hold is not None


def test_rollback_of_a_source_that_was_just_removed_holds_nothing() -> None:
    cluster = PlanningCluster()
    cluster.run_deploy(start(DeployTrigger(kind="rollback"), hold=SourceDeployHold(source="app")))
    assert cluster.state.sources == {}


@pytest.mark.parametrize(
    ("status", "recorded"), [("synced", "held"), ("unreachable", "unreachable")]
)
def test_hold_does_not_hide_an_unreachable_repository(status, recorded: str) -> None:
    assert submit(HELD, c.RecordSourcePoll(name="app", status=status)).status == recorded


@pytest.mark.parametrize(
    ("gates", "approvals", "traffic"),
    [
        (None, (), ()),
        (AFTER, (), (TRAFFIC,)),
        (replace(APPROVAL, after="other"), (BY_ADA,), ()),
        (replace(APPROVAL, approvers=("bob",)), (), ()),
    ],
)
def test_new_gates_keep_only_the_evidence_that_still_applies(gates, approvals, traffic) -> None:
    was = replace(APPROVAL, after="staging")
    state = make_state(was, approvals=(BY_ADA,), bypass=BY_ADA, verdict=OPEN)
    source = submit(
        with_source(state, stage_traffic=(TRAFFIC,)), c.SetReleaseGates("app", gates, was)
    )
    assert source.gate_progress == GateApprovalsAndVerdict(approvals=approvals)
    assert (source.stage_traffic, source.applied) == (traffic, "old")


@pytest.mark.parametrize(("owner", "applied"), [("app", "old"), ("other", "")])
def test_first_gate_exempts_only_a_commit_that_runs(owner: str, applied: str) -> None:
    state = replace(make_state(None), services={"web": Service(name="web", vip="", owner=owner)})
    assert submit(state, c.SetReleaseGates("app", APPROVAL)).applied == applied


def test_traffic_replaces_only_the_count_of_its_commit() -> None:
    other = replace(TRAFFIC, commit="other")
    state = with_source(make_state(AFTER), stage_traffic=(TRAFFIC, other))
    source = submit(state, c.RecordStageTraffic("app", "staging", replace(TRAFFIC, requests=9)))
    assert [(t.commit, t.requests) for t in source.stage_traffic] == [("other", 5), ("new", 9)]
    assert find_stage_traffic(source, "new").requests == 9


@pytest.mark.parametrize(("commit", "approved"), [("old", ["old", "new"]), ("new", ["new"])])
def test_deploy_uses_up_only_the_options_of_its_commit(commit: str, approved: list[str]) -> None:
    state = with_source(
        make_state(APPROVAL, approvals=(replace(BY_ADA, commit="old"), BY_ADA), verdict=OPEN),
        pending_sync=PendingSync(commit="new"),
        resume=SourceResume(commit="new", is_retry=True),
    )
    source = submit(state, start(replace(NEW, commit=commit)))
    assert [item.commit for item in source.gate_progress.approvals] == approved
    assert (source.pending_sync is not None) == source.resume.is_retry == (commit == "old")


@pytest.mark.parametrize(("source", "unused"), [("app", []), ("staging", [BY_ADA])])
def test_approval_is_used_only_by_a_deploy_of_its_source(source: str, unused: list) -> None:
    state = make_state(APPROVAL, approvals=(BY_ADA,), verdict=OPEN)
    state = PlanningCluster(state).submit(start(replace(NEW, source=source)))
    assert list_unused_approvals(state, state.sources["app"]) == unused


def test_withdrawal_removes_only_the_approval_of_its_commit() -> None:
    other = replace(BY_ADA, commit="other")
    state = make_state(APPROVAL, approvals=(other, BY_ADA))
    assert submit(state, c.WithdrawApproval("app", "new")).gate_progress.approvals == (other,)


@pytest.mark.parametrize(
    ("gates", "message"),
    [
        (CHECKS, "checks test"),
        (
            ReleaseGates(after="staging", after_requests=5, approval=True, protected=True),
            "after staging; approval; after 5 requests; protected",
        ),
    ],
)
def test_change_of_gates_is_recorded_with_the_gates_that_are_set(gates, message: str) -> None:
    state = PlanningCluster(make_state(None)).submit(c.SetReleaseGates("app", gates))
    assert state.events[-1][-1].data.message == message


@pytest.mark.parametrize(
    ("verdict", "status", "head", "is_waiting"),
    [
        (CLOSED, "gated", "new", True),
        (CLOSED, "gated", "newer", False),
        (CLOSED, "deploying", "new", False),  # as after a bypass
        (OPEN, "waiting", "new", False),  # as for capacity
    ],
)
def test_commit_waits_at_the_gates_only_if_they_stop_it(verdict, status, head, is_waiting) -> None:
    source = replace(make_state(CHECKS, verdict=verdict).sources["app"], status=status, head=head)
    assert find_gate_verdict_of_waiting_commit(source) == (verdict if is_waiting else None)


def test_failed_requests_count_only_if_the_gate_requires_requests() -> None:
    failing = replace(TRAFFIC, errors=4, error_limit_percent=10)
    assert has_enough_requests(failing, 0)
    assert not has_enough_requests(failing, 1)
