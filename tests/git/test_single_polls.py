"""What one poll of a source attempts, and what makes the source try again."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, Unavailable, Unprocessable
from reconciler.fsm.state_records import HotfixComparison, Obstacle, PendingSync, ReleaseGates
from reconciler.git.reader.reader_messages import (
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    RepositoryUnreachable,
)
from reconciler.git.sources.poll_timer import PollSchedule
from reconciler.git.sources.release_gate_evaluator import ReleaseGateDependencies
from reconciler.git.sources.source_repositories import SourceRepositories
from reconciler.git.sources.source_sync import SourceSync, SyncDependencies
from reconciler.git.sources.sync_decisions import get_fetched_head
from reconciler.plan.releases.obstacle_effects import CommitBlockedError
from reconciler.plan.releases.sync_requests import SyncOptions, find_sync_options
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import NEW, NEXT, RUNNING

COMMIT = CommitManifests(NEXT, {"app.mill": b""})
UNREACHABLE = RepositoryUnreachable("timeout")
FULL = Conflict("no room")
INVALID = Unprocessable("no such secret")
REFUSED = CommitBlockedError([Obstacle("empty", "removes everything")])
GATED = {"source.gates": ReleaseGates(approval=True)}


class PolledSource:
    """The source `prod`. Its forge responds with `head`, and each deploy meets `refusal`."""

    def __init__(self, head=COMMIT, refusal=INVALID, edits=None, compare=None):
        self.head = head
        self.refusal = refusal
        self.attempts = []
        self.ledger = ReportedRelease({"source.poll_ms": 3_600_000} | (edits or {})).ledger
        repositories = SourceRepositories(self._read_branch, {}.get, None)
        dependencies = SyncDependencies(
            self.ledger,
            repositories,
            self._admit,
            PollSchedule(lambda: 0.5),
            ReleaseGateDependencies(self),
        )
        self.sync = SourceSync("prod", dependencies._replace(compare_hotfixes=compare))
        self.recorder = self.sync.recorder

    async def _read_branch(self, _location, _branch, _path, last, **_options):
        if last and last == get_fetched_head(self.head):
            return BranchUnchanged(last)
        return self.head

    async def read_commit(self, _location, _branch, _path, commit, **_options):
        return replace(COMMIT, sha=commit)

    async def _admit(self, _source, commit, options):
        self.attempts.append((commit.sha, options))
        raise self.refusal

    def is_woken_by(self, table, *, has_deploy_ended=False):
        state = self.ledger.state
        self.sync.timer.wake.clear()
        self.sync.wake_if_unblocked(
            replace(state, **{table: {}}), state, has_deploy_ended=has_deploy_ended
        )
        return self.sync.timer.wake.is_set()


@pytest.mark.parametrize(
    ("refusal", "at_once", "after_a_new_secret"), [(FULL, 2, 3), (INVALID, 1, 2), (REFUSED, 1, 1)]
)
async def test_commit_is_tried_again_only_if_it_may_succeed(refusal, at_once, after_a_new_secret):
    source = PolledSource(refusal=refusal)
    await source.sync.poll()
    assert not source.is_woken_by("tokens")
    await source.sync.poll()
    assert len(source.attempts) == at_once
    assert source.is_woken_by("secrets") == (refusal is not REFUSED)
    await source.sync.poll()
    assert len(source.attempts) == after_a_new_secret


async def test_unreachable_source_keeps_its_request_and_wakes_only_for_new_credentials():
    pending = PendingSync(commit=NEW, retry=True)
    source = PolledSource(UNREACHABLE, edits={"source.pending_sync": pending})
    await source.sync.poll()
    assert source.recorder.source.pending_sync == pending
    assert not source.is_woken_by("tokens", has_deploy_ended=True)
    assert source.is_woken_by("secrets")
    source.head = replace(COMMIT, sha=NEW)
    await source.sync.poll()
    assert source.recorder.source.pending_sync is None
    assert not source.is_woken_by("secrets")


@pytest.mark.parametrize(
    ("refusal", "pending"),
    [
        (FULL, PendingSync(commit=NEXT, retry=True, no_cache=True)),
        (INVALID, PendingSync(commit=NEXT, no_cache=True)),
        (REFUSED, None),
    ],
)
async def test_refusal_uses_up_a_retry_but_a_delay_does_not(refusal, pending):
    source = PolledSource(refusal=refusal)
    await source.recorder.add_request(SyncOptions(forced=True, no_cache=True))
    await source.sync.poll()
    assert source.recorder.source.pending_sync == pending


async def test_request_expires_if_no_fetch_succeeds_for_an_hour():
    source = PolledSource()
    await source.recorder.add_request(SyncOptions(forced=True))
    source.ledger.clock.now_s += 3601
    await source.sync.poll()
    assert source.attempts == [(NEXT, SyncOptions())]


@pytest.mark.parametrize(("refusal", "still_discards"), [(FULL, True), (INVALID, False)])
async def test_discard_behind_a_gate_tries_the_running_commit_once(refusal, still_discards):
    source = PolledSource(refusal=refusal, edits=GATED)
    await source.recorder.add_request(SyncOptions(discard_hotfix=True))
    for _ in range(2):
        await source.sync.poll()
    assert [(sha, options.discard_hotfix) for sha, options in source.attempts] == [(NEW, True)]
    assert find_sync_options(source.recorder.source, NEXT).discard_hotfix == still_discards
    assert f"cannot deploy the running commit again: {refusal}" in source.recorder.source.reason


@pytest.mark.parametrize(
    ("head", "edits", "error", "text"),
    [
        (UNREACHABLE, {}, Unavailable, "timeout"),
        (CommitRejected("unsigned"), {}, Conflict, "unsigned"),
        (COMMIT, GATED, Conflict, "has not passed the gates"),
        (COMMIT, {"source.quarantined": (NEXT,)}, CommitBlockedError, "was rolled back"),
        (replace(COMMIT, files={}), {}, CommitBlockedError, "would remove every service"),
        (replace(COMMIT, files={}), {"state.services": {}}, Conflict, "no .mill file"),
    ],
)
async def test_discard_learns_why_it_cannot_deploy_the_head(head, edits, error, text):
    with pytest.raises(error, match=text):
        await PolledSource(head, edits=edits).sync.read_deployable_commit(
            SyncOptions(), is_dry_run=True
        )


@pytest.mark.parametrize(("edits", "reason"), [({}, "is still reading"), (RUNNING, "is deploying")])
def test_command_gives_up_on_a_busy_source(edits, reason):
    sync = PolledSource(edits=edits).sync

    async def pause_twice():
        async with sync.pause_polls(), sync.pause_polls():
            pass

    with pytest.raises(Conflict, match=reason):
        ReportedRelease({}).run(pause_twice())


@pytest.mark.parametrize(("kind", "hotfixes"), [("hotfix", []), ("removal", []), ("empty", None)])
async def test_poll_follows_the_hotfixes_only_if_they_hold_its_commit(kind, hotfixes):
    source = PolledSource(refusal=CommitBlockedError([Obstacle(kind, "held")]))
    await source.sync.poll()
    assert source.sync.memory.hotfixes == hotfixes


async def test_poll_records_how_the_head_differs_from_a_hotfix():
    comparisons = (HotfixComparison(hotfix="d-1", commit=NEXT, differences="app.py"),)

    async def compare(*_arguments):
        return comparisons

    source = PolledSource(compare=compare)
    await source.sync.poll()
    assert source.recorder.source.hotfix_comparisons == comparisons
