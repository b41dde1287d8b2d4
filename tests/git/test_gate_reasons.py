"""The status and the reason that a source's gates give it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.apply import apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.commands import SetReleaseGates
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    GateApprovalsAndVerdict,
    GateVerdict,
    ReleaseGates,
    Service,
    Source,
    SourceStatus,
    StageTraffic,
)
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.release_gate_decisions import (
    VERDICT_LIFETIME_MS,
    CommitPromotionCandidate,
    describe_closed_gates,
    describe_stage_traffic,
    describe_wait_of_pushed_commit,
    evaluate_gates,
    is_verdict_recorded,
    list_promotion_candidates,
)
from tests.fsm.deployed_commits import WEB, deploy, hotfix, make_state

GATES = ReleaseGates(after="staging")


@pytest.mark.parametrize(
    ("status", "expected"), [("gated", ("waiting", "", 9)), ("failing", ("failing", "cause", 1))]
)
def test_change_of_gates_resets_only_the_status_gated(
    status: SourceStatus, expected: tuple[str, str, int]
) -> None:
    source = Source(name="prod", url="", gates=GATES, status=status, reason="cause", since_ms=1)
    entry = LogEntry(9, SetReleaseGates(source="prod", gates=None, was=GATES))
    source = apply(State(sources={"prod": source}), 1, entry)[0].sources["prod"]
    assert source.gates is None
    assert (source.status, source.reason, source.since_ms) == expected


@pytest.mark.parametrize("sha", ["replaced", "live"])
def test_restart_is_suggested_only_for_the_commit_that_staging_runs(sha: str) -> None:
    deploys = (
        deploy(0, "replaced", watch_ended_early=True),
        deploy(50, "live", watch_ended_early=True),
    )
    state = State(
        sources={"staging": Source(name="staging", url="", applied="live")},
        deploys={record.id: record for record in deploys},
        services={"web": Service(name="web", vip="", owner="staging")},
    )
    source = Source(name="prod", url="", gates=GATES)
    commit = CommitManifests(sha=sha, files={})
    (gate,) = evaluate_gates(state, source, commit, 999, CommitPromotionCandidate(), None).states
    assert not gate.is_open
    assert ("mill restart web" in gate.detail) == (sha == "live")


CHECKS = ReleaseGates(checks=("test",))
PASSED_OVER = GateVerdict(commit="a", branch_head="b")
STAGED = State(
    sources={"staging": Source(name="staging", url="", applied="b")},
    deploys={record.id: record for record in (deploy(0, "a"), deploy(200, "b"))},
    services={"web": Service(name="web", vip="", owner="staging")},
)


def make_source(gates: ReleaseGates | None, verdict: GateVerdict | None = None, **fields) -> Source:
    progress = GateApprovalsAndVerdict(verdict=verdict)
    return Source(name="prod", url="", gates=gates, gate_progress=progress, **fields)


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (make_source(GATES, PASSED_OVER), "b is waiting: staging has not deployed it yet"),
        (make_source(GATES, status="failing"), "b is waiting: staging has not deployed it yet"),
        (make_source(CHECKS, PASSED_OVER), "b is waiting: its checks have not passed"),
        (make_source(CHECKS, status="failing"), ""),
        (make_source(GATES, replace(PASSED_OVER, branch_head="a")), ""),
        (make_source(GATES, replace(PASSED_OVER, commit="b")), ""),
        (make_source(ReleaseGates(approval=True), PASSED_OVER), ""),
        (make_source(None, status="failing"), ""),
        (make_source(GATES, head="b", status="gated", reason="closed"), "closed"),
        (make_source(GATES, head="b", status="failing", reason="invalid"), ""),
    ],
)
def test_pushed_commit_is_reported_as_waiting_only_if_it_is_passed_over(
    source: Source, reason: str
) -> None:
    assert describe_wait_of_pushed_commit(source, "b") == reason


@pytest.mark.parametrize(
    ("now_ms", "selected", "requests", "errors", "detail"),
    [
        (300, "b", 10, 1, "it ran on staging"),
        (300, "b", 10, 2, "over 10% of its requests failed on staging"),
        (300, "b", 4, 0, "it needs 5 successful requests on staging"),
        (299, "b", 10, 0, "it has not completed its watch period on staging"),
        (300, "", 10, 0, "staging has not deployed it yet"),
    ],
)
def test_after_opens_only_for_a_selected_commit_that_served_its_requests(
    now_ms: int, selected: str, requests: int, errors: int, detail: str
) -> None:
    traffic = StageTraffic(commit="b", requests=requests, errors=errors, error_limit_percent=10)
    source = make_source(replace(GATES, after_requests=5), stage_traffic=(traffic,))
    promotion = CommitPromotionCandidate("b", selected)
    verdict = evaluate_gates(STAGED, source, CommitManifests("b", {}), now_ms, promotion, None)
    assert [gate.detail for gate in verdict.states] == [detail]
    assert verdict.is_open == bool(verdict.valid_until_ms) == (detail == "it ran on staging")


def test_unread_checks_keep_the_gate_closed() -> None:
    commit, promotion = CommitManifests("b", {}), CommitPromotionCandidate()
    assert not evaluate_gates(State(), make_source(CHECKS), commit, 0, promotion, None).is_open


@pytest.mark.parametrize(
    ("tags", "checks", "head", "candidates"),
    [
        ("", (), "b", "b"),
        ("", ("test",), "b", "ba"),
        ("", (), "c", "ba"),
        ("v*", ("test",), "b", "b"),
        ("v*", (), "c", ""),
    ],
)
def test_only_a_branch_falls_back_to_earlier_commits(tags, checks, head, candidates) -> None:
    source = make_source(replace(GATES, checks=checks), tags=tags)
    assert list_promotion_candidates(STAGED, source, head, 999, retry=False) == list(candidates)


@pytest.mark.parametrize("later_ms", [-1, 1, VERDICT_LIFETIME_MS // 2])
def test_verdict_is_recorded_again_if_it_ends_sooner_or_is_half_expired(later_ms: int) -> None:
    source = make_source(GATES, replace(PASSED_OVER, valid_until_ms=9))
    verdict = replace(PASSED_OVER, valid_until_ms=9 + later_ms)
    assert is_verdict_recorded(source, verdict) == (later_ms == 1)
    assert not is_verdict_recorded(source, replace(verdict, commit="b"))


def evaluate(source: Source, state: State = STAGED, sha: str = "b", checks=None) -> GateVerdict:
    promotion = CommitPromotionCandidate("b", sha)
    return evaluate_gates(state, source, CommitManifests(sha, {}), 999, promotion, checks)


@pytest.mark.parametrize(("minimum", "candidates"), [(0, ["b", "a"]), (5, ["a"]), (50, ["b", "a"])])
def test_commit_that_served_its_requests_is_preferred_to_a_newer_one(minimum, candidates) -> None:
    traffic = StageTraffic(commit="a", requests=5), StageTraffic(commit="b", requests=4)
    source = make_source(replace(GATES, after_requests=minimum), stage_traffic=traffic)
    assert list_promotion_candidates(STAGED, source, "c", 999, retry=False) == candidates


@pytest.mark.parametrize(
    ("requests", "text"),
    [(0, "no requests"), (1, "1 request, of which 0 failed"), (2, "2 requests, of which 0 failed")],
)
def test_traffic_is_described_with_its_counts(requests: int, text: str) -> None:
    traffic = StageTraffic(commit="b", requests=requests)
    assert describe_stage_traffic("staging", traffic) == f"staging served {text}"


@pytest.mark.parametrize(("commit", "since_ms"), [("waiting", 5), ("running", 999)])
def test_forge_outage_is_not_dated_from_a_commit_that_was_deployed(commit, since_ms) -> None:
    previous = GateVerdict(commit=commit, forge_error_since_ms=5)
    source = make_source(CHECKS, previous, applied="running")
    assert evaluate(source, checks=ChecksUnavailable("502")).forge_error_since_ms == since_ms


@pytest.mark.parametrize(
    ("outcome", "reported", "detail"),
    [
        ("failed", "x", "failed"),
        ("missing", "", "has not been reported yet"),
        ("missing", "x", "has not been reported yet (the forge reports x)"),
        ("missing", "x" * 11, f"has not been reported yet (the forge reports {'x, ' * 10}…)"),
    ],
)
def test_reason_lists_closed_gates_and_the_alternatives_to_a_missing_check(
    outcome, reported: str, detail: str
) -> None:
    source = make_source(replace(CHECKS, after="staging"))
    verdict = evaluate(source, checks=CheckResults({"test": outcome}, reported=tuple(reported)))
    assert describe_closed_gates(verdict) == f"b is waiting: check test {detail}"


API = replace(WEB, service="api", watch_ms=0)
HOTFIX_RUNS = make_state("b", deploy(0, "b"), hotfix(50), diverged=True)
HOTFIX_DISCARDED = make_state(
    "b",
    deploy(0, "b"),
    hotfix(50, changes=(replace(API, spec_hash="hotfix", diverged=True),)),
    deploy(200, "b", changes=(API,)),
)


@pytest.mark.parametrize(
    ("state", "sha", "detail"),
    [
        (replace(STAGED, services={}), "b", "staging runs no service or task"),
        (STAGED, "c", "staging has not deployed it yet"),
        (HOTFIX_RUNS, "b", "a hotfix of web masks it on staging (see: mill hotfix list)"),
        (HOTFIX_RUNS, "c", "staging has not deployed it yet"),
        (
            HOTFIX_DISCARDED,
            "b",
            "a hotfix ran during its watch on staging; repeat the watch (mill restart web)",
        ),
        (HOTFIX_DISCARDED, "c", "staging has not deployed it yet"),
    ],
)
def test_closed_after_gate_names_the_obstacle_of_its_own_commit(state, sha, detail) -> None:
    assert [gate.detail for gate in evaluate(make_source(GATES), state, sha).states] == [detail]


def test_reason_names_the_users_who_may_approve() -> None:
    source = make_source(ReleaseGates(approval=True, approvers=("ada", "bob")))
    assert "it needs approval by ada or bob (" in describe_closed_gates(evaluate(source))
