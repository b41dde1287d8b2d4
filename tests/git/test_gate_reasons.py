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
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.release_gate_decisions import (
    VERDICT_LIFETIME_MS,
    CommitPromotionCandidate,
    describe_wait_of_pushed_commit,
    evaluate_gates,
    is_verdict_recorded,
    list_promotion_candidates,
)
from tests.fsm.test_verified_commits import deploy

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
