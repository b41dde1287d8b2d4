"""The status and the reason that a source's gates give it."""

from __future__ import annotations

import pytest

from reconciler.fsm.apply import apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.commands import SetReleaseGates
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ReleaseGates, Service, Source, SourceStatus
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.release_gate_decisions import CommitPromotionCandidate, evaluate_gates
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
