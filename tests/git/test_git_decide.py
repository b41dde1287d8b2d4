"""The decision table from a source's state and a poll result to the next action."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError, NotFound, Unavailable
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.commands import RecordSourcePoll
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployFailure,
    DeployOutcome,
    DeployTrigger,
    Obstacle,
    Service,
    Source,
    SourceDeployHold,
    SourceStatus,
    Task,
)
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.git.sources.sync_decisions import (
    decide_sync_action,
    find_running_deploy,
    find_unrecorded_deploy_of_previous_leader,
    last_deployed_or_failed_commit,
    make_source_status_command,
    make_sync_result_command,
    next_poll_delay_s,
)
from reconciler.language.source_text_and_errors import InvalidManifestError, Problem
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.plan.releases.obstacle_effects import (
    EFFECTS,
    CommitBlockedError,
    list_obstacles_of_deploy,
    list_obstacles_of_error,
)
from reconciler.plan.releases.obstacles import CandidateCommit, list_obstacles
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.plan.cluster import fake_digest, make_service, make_three_node_cluster

SHA_A, SHA_B = "a" * 40, "b" * 40
NEW_COMMIT = CommitManifests(SHA_B, {"web.mill": b"#"})
COMMIT_WITHOUT_MANIFESTS = CommitManifests(SHA_B, {})
OWNED_SERVICES = {"web": Service(name="web", vip="10.77.255.1", live=1, owner="app")}
FRESH_SOURCE = Source(name="app", url="/srv/app")
SYNCED_SOURCE = replace(FRESH_SOURCE, status="synced", head=SHA_A, applied=SHA_A)
QUARANTINED_SOURCE = replace(
    SYNCED_SOURCE,
    status="failing",
    reason="bbbbbbb was rolled back by d-9: x",
    head=SHA_B,
    quarantined=(SHA_B,),
)
UNREACHABLE_SOURCE = replace(
    SYNCED_SOURCE, status="unreachable", reason="away", obstacles=(Obstacle("unreachable", "away"),)
)
Decision = CommitManifests | RecordSourcePoll | None


def decide(
    state: State, source: Source, fetched: PollResult, options: SyncOptions | None = None
) -> Decision:
    """Return the commit that a poll hands to admission, or the status that it records."""
    options = options or SyncOptions()
    commit = decide_sync_action(state, source, fetched, options)
    if not isinstance(commit, CommitManifests):
        return commit
    candidate = CandidateCommit(commit.sha, has_manifests=bool(commit.files))
    obstacles = [o for o in list_obstacles(state, source, candidate, options) if not o.is_undecided]
    return make_sync_result_command(source, commit.sha, obstacles) if obstacles else commit


def without_obstacles(decision: Decision) -> Decision:
    return replace(decision, obstacles=()) if isinstance(decision, RecordSourcePoll) else decision


def rolled_back_by(deploy: str, reason: str) -> list[Obstacle]:
    return [Obstacle("failed", f"bbbbbbb was rolled back by {deploy}: {reason}", deploy="d-9")]


def observe_command(
    status: SourceStatus, reason: str = "", head: str = SHA_A, applied: str = SHA_A
) -> RecordSourcePoll:
    return RecordSourcePoll(name="app", status=status, reason=reason, head=head, applied=applied)


def state_with_deploy(outcome: DeployOutcome, commit: str = SHA_B) -> State:
    deploy = Deploy(
        id="d-9",
        changes=(),
        started_ms=5,
        deadline_ms=9,
        outcome=outcome,
        failure=DeployFailure(reason="web is ill") if "roll" in outcome else None,
        origin=DeployTrigger(kind="git", source="app", commit=commit),
    )
    return State(deploys={"d-9": deploy}, active_deploy="d-9" if outcome == "running" else "")


EMPTY_COMMIT_HELD_REASON = (
    "bbbbbbb would remove every service of this source: no .mill file found in /; "
    "push a commit that has the manifests. Or, to remove all those services, run: "
    "mill git sync app --allow-empty"
)
EMPTY = Obstacle("empty", *EMPTY_COMMIT_HELD_REASON.split("; to confirm, run: "))


@pytest.mark.parametrize(
    ("source", "poll_result", "expected"),
    [
        (FRESH_SOURCE, NEW_COMMIT, NEW_COMMIT),
        (SYNCED_SOURCE, NEW_COMMIT, NEW_COMMIT),
        (SYNCED_SOURCE, BranchUnchanged(SHA_A), None),
        (SYNCED_SOURCE, CommitManifests(SHA_A, {"web.mill": b"#"}), None),
        (
            UNREACHABLE_SOURCE,
            BranchUnchanged(SHA_A),
            observe_command("synced"),
        ),
        (UNREACHABLE_SOURCE, RepositoryUnreachable("away"), None),
        (
            SYNCED_SOURCE,
            RepositoryUnreachable("away"),
            observe_command("unreachable", "away"),
        ),
        (
            UNREACHABLE_SOURCE,
            RepositoryUnreachable("gone"),
            observe_command("unreachable", "gone"),
        ),
        (
            SYNCED_SOURCE,
            BranchOrPathMissing("no branch main"),
            observe_command("failing", "no branch main"),
        ),
        (
            SYNCED_SOURCE,
            BranchOrPathMissing("no folder", SHA_B),
            observe_command("failing", "no folder", SHA_B),
        ),
        (
            SYNCED_SOURCE,
            CommitRejected("bomb", SHA_B),
            observe_command("failing", "bomb", SHA_B),
        ),
        (QUARANTINED_SOURCE, BranchUnchanged(SHA_B), None),
        (QUARANTINED_SOURCE, NEW_COMMIT, None),
        (
            replace(QUARANTINED_SOURCE, status="unreachable"),
            BranchUnchanged(SHA_B),
            observe_command("failing", "bbbbbbb was rolled back: it was rolled back before", SHA_B),
        ),
        (
            QUARANTINED_SOURCE,
            CommitManifests("c" * 40, {"web.mill": b"#"}),
            CommitManifests("c" * 40, {"web.mill": b"#"}),
        ),
        (
            SYNCED_SOURCE,
            COMMIT_WITHOUT_MANIFESTS,
            observe_command("held", EMPTY_COMMIT_HELD_REASON, SHA_B),
        ),
    ],
)
def test_source_state_and_poll_result_determine_decision(
    source: Source, poll_result: PollResult, expected: Decision
) -> None:
    assert (
        without_obstacles(decide(State(services=OWNED_SERVICES), source, poll_result)) == expected
    )


def test_forced_sync_retries_quarantined_commit() -> None:
    assert decide(State(), QUARANTINED_SOURCE, NEW_COMMIT, SyncOptions(forced=True)) == NEW_COMMIT


def test_commit_is_applied_again_if_restore_lost_its_images() -> None:
    cluster = make_three_node_cluster()
    cluster.submit(c.PutSource(Source(name="app", url="/srv/app")))
    cluster.deploy(make_service("web", image="images.mill/web:v1"), owner="app")
    same, failed = (
        CommitManifests(SHA_A, {"web.mill": b"#"}),
        replace(SYNCED_SOURCE, status="failing", reason="why"),
    )
    assert decide(cluster.state, SYNCED_SOURCE, same) == same
    assert decide(cluster.state, failed, BranchUnchanged(SHA_A)) is None, "until it is tried again"
    cluster.submit(
        c.PushImage(
            repository="web",
            tag="v1",
            size_bytes=1,
            nodes=("node-1",),
            digest=fake_digest(make_service("web", image="images.mill/web:v1")),
        )
    )
    assert decide(cluster.state, SYNCED_SOURCE, same) is None


def test_commit_without_manifests_is_applied_with_allow_empty() -> None:
    assert (
        decide(
            State(services=OWNED_SERVICES),
            SYNCED_SOURCE,
            COMMIT_WITHOUT_MANIFESTS,
            SyncOptions(allow_empty=True),
        )
        == COMMIT_WITHOUT_MANIFESTS
    )


def test_empty_commit_of_source_without_services_is_synced_with_reason() -> None:
    expected = observe_command("synced", "no .mill file found in /", SHA_B, SHA_B)
    assert decide(State(), SYNCED_SOURCE, COMMIT_WITHOUT_MANIFESTS) == expected


def test_services_of_other_owners_do_not_hold_empty_commit() -> None:
    others = {
        "web": replace(OWNED_SERVICES["web"], owner="manual"),
        "api": replace(OWNED_SERVICES["web"], live=0),
    }
    decision = decide(State(services=others), SYNCED_SOURCE, COMMIT_WITHOUT_MANIFESTS)
    assert decision.status == "synced"


def test_quarantine_reason_is_recovered_from_deploy_history() -> None:
    decision = decide(
        state_with_deploy("rolled_back"),
        replace(QUARANTINED_SOURCE, status="unreachable"),
        BranchUnchanged(SHA_B),
    )
    assert decision == observe_command(
        "failing", "bbbbbbb was rolled back by d-9: web is ill", SHA_B
    )


@pytest.mark.parametrize(
    ("result", "command"),
    [
        ([], observe_command("synced", "", SHA_B, SHA_B)),
        (
            [Obstacle("invalid", "web.mill:4:3: unknown")],
            observe_command("failing", "web.mill:4:3: unknown", SHA_B),
        ),
        (
            rolled_back_by("d-9", "web is ill"),
            replace(
                observe_command("failing", "bbbbbbb was rolled back by d-9: web is ill", SHA_B),
                quarantine=SHA_B,
            ),
        ),
        ([Obstacle("busy", "d-8 runs")], observe_command("waiting", "d-8 runs", SHA_B)),
        ([Obstacle("outage", "registry away")], observe_command("waiting", "registry away", SHA_B)),
        (
            [EMPTY],
            observe_command("held", EMPTY_COMMIT_HELD_REASON, SHA_B),
        ),
    ],
)
def test_each_sync_result_maps_to_source_status(
    result: list[Obstacle], command: RecordSourcePoll
) -> None:
    assert without_obstacles(make_sync_result_command(SYNCED_SOURCE, SHA_B, result)) == command


def test_running_deploy_is_inherited() -> None:
    state = state_with_deploy("running")
    assert find_unrecorded_deploy_of_previous_leader(state, SYNCED_SOURCE) == state.deploys["d-9"]


DEPLOYING_SOURCE = replace(SYNCED_SOURCE, status="deploying", reason="d-9", head=SHA_B)


@pytest.mark.parametrize(
    ("outcome", "status", "applied"),
    [
        ("deployed", "synced", SHA_B),
        ("rolled_back", "failing", SHA_A),
        ("cancelled", "failing", SHA_A),
        ("rollback_failed", "failing", SHA_A),
    ],
)
def test_unrecorded_deploy_outcome_is_recorded_by_next_leader(
    outcome: DeployOutcome, status: str, applied: str
) -> None:
    command = find_unrecorded_deploy_of_previous_leader(
        state_with_deploy(outcome), DEPLOYING_SOURCE
    )
    assert isinstance(command, RecordSourcePoll)
    assert (command.status, command.head, command.applied) == (status, SHA_B, applied)
    assert command.quarantine == ("" if outcome == "deployed" else SHA_B)


@pytest.mark.parametrize(
    "source",
    [
        SYNCED_SOURCE,
        QUARANTINED_SOURCE,
        UNREACHABLE_SOURCE,
        replace(DEPLOYING_SOURCE, head="c" * 40),
    ],
)
def test_recorded_deploy_outcome_is_not_recorded_again(source: Source) -> None:
    assert find_unrecorded_deploy_of_previous_leader(state_with_deploy("deployed"), source) is None


def test_deploy_of_other_source_is_not_inherited() -> None:
    assert (
        find_unrecorded_deploy_of_previous_leader(
            state_with_deploy("running"), replace(SYNCED_SOURCE, name="other")
        )
        is None
    )


def test_long_status_reason_is_truncated() -> None:
    command = make_source_status_command(SYNCED_SOURCE, "failing", "x" * 10**6)
    assert command is not None
    assert len(command.reason) == 50_000


def test_poll_backoff_doubles_up_to_five_minutes() -> None:
    assert [next_poll_delay_s(10_000, n, 0.5) for n in range(7)] == [10, 20, 40, 80, 160, 300, 300]
    assert next_poll_delay_s(600_000, 5, 0.5) == 600


@given(st.integers(100, 10**7), st.integers(0, 10**6), st.floats(0, 1, exclude_max=True))
def test_poll_jitter_is_within_ten_percent(
    poll_ms: int, failed_polls: int, random_fraction: float
) -> None:
    exact = next_poll_delay_s(poll_ms, failed_polls, 0.5)
    assert (
        0.9 * exact
        <= next_poll_delay_s(poll_ms, failed_polls, random_fraction)
        <= 1.1 * exact + 1e-9
    )


SHAS = st.sampled_from([SHA_A, SHA_B, "c" * 40])
POLL_RESULTS = st.one_of(
    st.builds(BranchUnchanged, SHAS),
    st.builds(CommitManifests, SHAS, st.just({"web.mill": b"#"})),
    st.builds(CommitManifests, SHAS, st.just({})),
    st.builds(BranchOrPathMissing, st.just("gone")),
    st.builds(BranchOrPathMissing, st.just("no folder"), SHAS),
    st.builds(CommitRejected, st.just("bomb"), SHAS),
    st.builds(RepositoryUnreachable, st.just("away")),
)
SYNC_RESULTS = st.lists(
    st.builds(Obstacle, st.sampled_from(sorted(EFFECTS.keys() - {"suspended"})), st.just("why")),
    max_size=2,
)


@pytest.mark.slow
@given(st.lists(st.tuples(POLL_RESULTS, SYNC_RESULTS, st.booleans()), max_size=12))
def test_repeated_poll_result_writes_once_and_only_deploy_changes_applied(
    steps: list[tuple[PollResult, list[Obstacle], bool]],
) -> None:
    state, _ = apply(State(services=OWNED_SERVICES), 1, LogEntry(1, c.PutSource(FRESH_SOURCE)))
    for index, (poll_result, result, forced) in enumerate(steps, 2):
        source = state.sources["app"]
        decision = decide(state, source, poll_result, SyncOptions(forced=forced))
        if isinstance(decision, CommitManifests):
            command = make_sync_result_command(source, decision.sha, result)
            may_move = not result
        else:
            command = decision
            may_move = isinstance(poll_result, CommitManifests) and not poll_result.files
        if command is None:
            continue
        state, rejection = apply(state, index, LogEntry(index, command))
        assert rejection is None
        after = state.sources["app"]
        assert may_move or after.applied == source.applied
        if decision is command:
            second_decision = decide(state, after, poll_result, SyncOptions(forced=forced))
            assert second_decision is None
        else:
            assert make_sync_result_command(after, decision.sha, result) is None
        assert last_deployed_or_failed_commit(after) in ("", after.head)


def test_rolled_back_version_is_quarantined_and_hotfix_is_held_with_hint() -> None:
    source = Source(name="app", url="https://git.example.com/app.git", applied=SHA_A)
    rolled_back = make_sync_result_command(
        source, SHA_B, [Obstacle("repeat", "web is the version that d-5 rolled back")]
    )
    assert rolled_back is not None
    assert (rolled_back.status, rolled_back.quarantine) == ("failing", SHA_B)
    held = make_sync_result_command(
        source, SHA_B, [Obstacle("removal", "web is lost", "mill git sync app --discard-hotfix")]
    )
    assert held is not None
    assert held.status == "held"
    assert held.reason.endswith("mill git sync app --discard-hotfix")


HOLD = SourceDeployHold(source="app")


@pytest.mark.parametrize(
    ("source", "options"),
    [
        (SYNCED_SOURCE, SyncOptions(discard_hotfix=True)),
        (SYNCED_SOURCE, SyncOptions(discards=("web",))),
        (SYNCED_SOURCE, SyncOptions(no_cache=True)),
        (replace(SYNCED_SOURCE, redeploy_index=7), SyncOptions()),
        (replace(SYNCED_SOURCE, quarantined=(SHA_A,)), SyncOptions(forced=True)),
        (replace(SYNCED_SOURCE, hold=HOLD), SyncOptions()),
        (replace(SYNCED_SOURCE, resumed=("web",)), SyncOptions()),
    ],
)
def test_applied_commit_is_deployed_again_on_request_or_after_a_rollback(
    source: Source, options: SyncOptions
) -> None:
    commit = replace(NEW_COMMIT, sha=SHA_A)
    assert decide(State(), source, commit, options) == commit


def test_force_push_back_to_a_quarantined_commit_updates_the_head() -> None:
    source = replace(QUARANTINED_SOURCE, head="c" * 40)
    assert decide(State(), source, NEW_COMMIT).head == SHA_B


def test_allow_empty_starts_no_deploy_if_there_is_nothing_to_remove() -> None:
    options = SyncOptions(allow_empty=True)
    decision = decide(State(), SYNCED_SOURCE, COMMIT_WITHOUT_MANIFESTS, options)
    assert decision.status == "synced"


@pytest.mark.parametrize(
    ("outcome", "fields", "applied"),
    [
        ("deployed", {}, SHA_B),
        ("deployed", {"hold": HOLD}, None),
        ("deployed", {"resumed": ("web",)}, None),
        ("deployed", {"quarantined": (SHA_B,)}, None),
        ("deployed", {"applied": SHA_B}, None),
        ("rolled_back", {}, None),
        ("rolled_back", {"status": "deploying", "head": SHA_B}, ""),
    ],
)
def test_deploy_with_old_settings_is_recorded_only_if_it_is_live(outcome, fields, applied) -> None:
    source = replace(SYNCED_SOURCE, redeploy_index=7, **fields)
    command = find_unrecorded_deploy_of_previous_leader(state_with_deploy(outcome), source)
    assert (command and command.applied) == applied
    assert command is None or (command.status, command.quarantine) == ("waiting", "")


def test_reverted_cancelled_or_trimmed_deploy_does_not_count_as_deployed() -> None:
    deploy = state_with_deploy("deployed").deploys["d-9"]
    reverted = replace(deploy, reverted_by="d-12", failure=DeployFailure(reason="500s"))
    cancelled = replace(deploy, outcome="cancelled")
    assert list_obstacles_of_deploy(State(deploys={"d-9": reverted}), "d-9") == rolled_back_by(
        "d-12", "500s"
    )
    assert list_obstacles_of_deploy(State(deploys={"d-9": cancelled}), "d-9") == rolled_back_by(
        "d-9", "cancelled"
    )
    assert list_obstacles_of_deploy(State(), "d-9")[0].kind == "outage"


@pytest.mark.parametrize(
    ("is_external", "result"),
    [(True, [Obstacle("outage", "x", deploy="d-9")]), (False, rolled_back_by("d-9", "x"))],
)
def test_failed_deploy_is_retried_only_if_its_cause_is_external(is_external, result) -> None:
    failure = DeployFailure(reason="x", has_external_cause=is_external)
    deploy = replace(state_with_deploy("rolled_back").deploys["d-9"], failure=failure)
    assert list_obstacles_of_deploy(State(deploys={"d-9": deploy}), "d-9") == result


PROBLEM = Problem("web.mill", 1, 2, "typo")


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (CommitBlockedError([Obstacle("removal", "web")]), [Obstacle("removal", "web")]),
        (InvalidManifestError([PROBLEM]), [Obstacle("invalid", "web.mill:1:2: typo")]),
        (
            InvalidManifestError([replace(PROBLEM, hint="fix it")], omitted=3),
            [Obstacle("invalid", "web.mill:1:2: typo; fix it\nand 3 more")],
        ),
        (NotFound("no image", hint="push it"), [Obstacle("invalid", "no image; push it")]),
        (Conflict("no memory"), [Obstacle("busy", "no memory")]),
        (ProposalRejectedError(CommandRejectedError("gated")), [Obstacle("busy", "gated")]),
        (Unavailable("no registry"), [Obstacle("outage", "no registry")]),
    ],
)
def test_admission_error_determines_whether_a_commit_fails_or_waits(
    error: MillError, result: list[Obstacle]
) -> None:
    assert list_obstacles_of_error(error) == result


def test_quarantine_is_recorded_even_if_the_status_is_unchanged() -> None:
    result = rolled_back_by("d-9", "x")
    assert make_sync_result_command(QUARANTINED_SOURCE, SHA_B, result) is None
    source = replace(QUARANTINED_SOURCE, quarantined=())
    assert make_sync_result_command(source, SHA_B, result).quarantine == SHA_B


@pytest.mark.parametrize(
    ("source", "commit"),
    [(SYNCED_SOURCE, SHA_A), (QUARANTINED_SOURCE, SHA_B), (DEPLOYING_SOURCE, "")],
)
def test_head_is_not_read_again_once_it_is_deployed_or_quarantined(source, commit: str) -> None:
    assert last_deployed_or_failed_commit(source) == commit


@pytest.mark.parametrize(
    ("kind", "source", "is_found"),
    [("git", "app", True), ("git", "other", False), ("rollback", "app", False)],
)
def test_running_deploy_of_a_source_is_that_of_its_own_commit(kind, source, is_found) -> None:
    state = state_with_deploy("running")
    deploy = replace(state.deploys["d-9"], origin=DeployTrigger(kind=kind, source=source))
    state = replace(state, deploys={"d-9": deploy})
    assert find_running_deploy(state, "app") == (deploy if is_found else None)


@pytest.mark.parametrize(
    ("status", "applied", "pending"),
    [("synced", SHA_A, 0), ("synced", "", 7), ("waiting", SHA_A, 7)],
)
def test_new_settings_stay_pending_until_a_commit_is_deployed_with_them(
    status: SourceStatus, applied: str, pending: int
) -> None:
    source = replace(SYNCED_SOURCE, redeploy_index=7)
    state = State(sources={"app": source})
    if command := make_source_status_command(source, status, applied=applied):
        state, _ = apply(state, 8, LogEntry(1, command))
    assert state.sources["app"].redeploy_index == pending
    assert make_source_status_command(state.sources["app"], status, applied=applied) is None


def test_allow_empty_also_removes_the_tasks_of_a_source_without_services() -> None:
    task = Task(name="report", revision=1, spec_hash="", digest="", owner="app")
    state = State(tasks={"report": task})
    decision = decide(state, SYNCED_SOURCE, COMMIT_WITHOUT_MANIFESTS, SyncOptions(allow_empty=True))
    assert decision == COMMIT_WITHOUT_MANIFESTS


def test_refused_retry_keeps_its_reason_while_the_branch_is_unchanged() -> None:
    source = replace(QUARANTINED_SOURCE, reason="no such secret")
    assert decide(state_with_deploy("rolled_back"), source, BranchUnchanged(SHA_B)) is None
