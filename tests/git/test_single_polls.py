"""What one poll of a source attempts, and what makes the source try again."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from reconciler.errors import Conflict, Unavailable, Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployFailure,
    HotfixComparison,
    Obstacle,
    PendingSync,
    ReleaseGates,
    SourceDeployHold,
    WorkloadMoveBetweenSources,
)
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    RepositoryUnreachable,
)
from reconciler.git.sources.poll_timer import PollSchedule
from reconciler.git.sources.release_gate_evaluator import (
    ReleaseGateDependencies,
    ReleaseGateEvaluator,
)
from reconciler.git.sources.service_handover_between_sources import WorkloadMoveCoordinator
from reconciler.git.sources.source_repositories import SourceRepositories
from reconciler.git.sources.source_sync import SourceSync, SyncDependencies
from reconciler.git.sources.sync_decisions import get_fetched_head
from reconciler.plan.releases.delayed_retry import RETRY_DELAY_MS
from reconciler.plan.releases.obstacle_effects import CommitBlockedError
from reconciler.plan.releases.sync_requests import SyncOptions, find_sync_options
from reconciler.plan.stored_reasons import RETRY_NOTICE
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import BUILDING, DEPLOY, NEW, NEXT, OLD, RUNNING, edit_release

COMMIT = CommitManifests(NEXT, {"app.mill": b""})
UNREACHABLE = RepositoryUnreachable("timeout")
FULL = Conflict("no room")
INVALID = Unprocessable("no such secret")
REFUSED = CommitBlockedError([Obstacle("empty", "removes everything")])
GATED = {"source.gates": ReleaseGates(approval=True)}
HELD = {"source.hold": SourceDeployHold(source="prod")}
FAILED_BUILD = {
    "deploy.outcome": "rolled_back",
    "deploy.committed": False,
    "deploy.ended_ms": 1,
    "deploy.failure": DeployFailure(reason="cannot be built", has_retry=True),
    "source.status": "failing",
    "source.applied": OLD,
    "source.quarantined": (NEW,),
}


class PolledSource:
    """The source `prod`. Its forge responds with `head`, and each deploy meets `refusal`.

    The commands of `during_next_read` are applied before the forge responds.
    """

    def __init__(self, head=COMMIT, refusal=INVALID, edits=None, compare=None):
        self.head = head
        self.refusal = refusal
        self.attempts = []
        self.reads = 0
        self.during_next_read = []
        self.ledger = ReportedRelease({"source.poll_ms": 3_600_000} | (edits or {})).ledger
        repositories = SourceRepositories(self._read_branch, {}.get, None)
        self.dependencies = SyncDependencies(
            self.ledger,
            repositories,
            self._admit,
            PollSchedule(lambda: 0.5),
            ReleaseGateDependencies(self),
        )
        self.sync = SourceSync("prod", self.dependencies._replace(compare_hotfixes=compare))
        self.recorder = self.sync.recorder

    async def _read_branch(self, _location, _branch, _path, last, **_options):
        self.reads += 1
        while self.during_next_read:
            await self.ledger.propose_command(self.during_next_read.pop(0))
        if last and last == get_fetched_head(self.head):
            return BranchUnchanged(last)
        return self.head

    async def read_commit(self, _location, _branch, _path, commit, **_options):
        return replace(COMMIT, sha=commit)

    async def is_ancestor(self, _location, _branch, ancestor, descendant, **_options):
        return ancestor <= descendant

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
    source.head = CommitManifests("d" * 40, {})
    await source.sync.poll()
    assert source.recorder.source.reason.endswith("--allow-empty")


async def test_refused_discard_does_not_fall_back_to_the_running_commit():
    source = PolledSource()
    await source.recorder.add_request(SyncOptions(discard_hotfix=True))
    await source.sync.poll()
    assert [sha for sha, _ in source.attempts] == [NEXT]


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


@pytest.mark.parametrize("command", [c.SuspendSource("prod"), c.RemoveSource("prod")])
async def test_suspended_or_removed_source_is_skipped_without_a_warning(command):
    source = PolledSource()
    await source.ledger.propose_command(command)
    with capture_logs() as logs:
        await source.sync.poll_and_record_errors()
    assert (source.reads, logs) == (0, [])


async def test_suspension_during_the_fetch_discards_its_result():
    source = PolledSource(CommitRejected("unsigned", NEXT))
    source.during_next_read = [c.SuspendSource("prod")]
    await source.sync.poll()
    assert source.recorder.source.head == NEW


async def test_suspension_after_the_fetch_prevents_the_deploy():
    async def suspend(*_arguments):
        await source.ledger.propose_command(c.SuspendSource("prod"))
        return ()

    source = PolledSource(compare=suspend)
    await source.sync.poll()
    assert (source.reads, source.attempts) == (1, [])


async def test_poll_ends_a_move_to_a_removed_source():
    edits = {"source.moves": (WorkloadMoveBetweenSources("web", "removed"),)}
    source = PolledSource(UNREACHABLE, edits=edits)
    moves = WorkloadMoveCoordinator(source.ledger, None, None, None)
    await SourceSync("prod", source.dependencies._replace(moves=moves)).poll()
    assert source.recorder.source.moves == ()


@pytest.mark.parametrize(
    ("head", "was_uncached", "is_uncached"),
    [(NEW, True, True), (NEW, False, False), (NEXT, True, False)],
)
async def test_only_the_retry_of_an_uncached_build_skips_the_cache(head, was_uncached, is_uncached):
    edits = FAILED_BUILD | {"origin.no_cache": was_uncached}
    source = PolledSource(replace(COMMIT, sha=NEW), edits=edits)
    await source.sync.poll()
    assert not source.attempts
    source.ledger.clock.now_s += RETRY_DELAY_MS / 1000
    source.head = replace(COMMIT, sha=head)
    await source.sync.poll()
    assert source.attempts == [(head, SyncOptions(no_cache=is_uncached))]


@pytest.mark.parametrize(("quarantined", "is_announced"), [((NEW,), True), ((), False)])
async def test_retry_is_announced_only_for_a_quarantined_commit(quarantined, is_announced):
    recorder = PolledSource(edits=FAILED_BUILD | {"source.quarantined": quarantined}).recorder
    await recorder.record(c.RecordSourcePoll(name="prod", status="failing", reason="bad", head=NEW))
    assert (RETRY_NOTICE in recorder.source.reason) == is_announced


async def test_retry_after_delays_even_a_build_retry_until_the_forge_responds():
    edits = FAILED_BUILD | {"source.poll_ms": 10_000}
    source = PolledSource(replace(UNREACHABLE, wait_s=1_000), edits=edits)

    async def poll_and_get_delay_s():
        await source.sync.poll()
        waiting = asyncio.create_task(source.sync.wait_for_next_poll())
        await asyncio.sleep(0)  # lets the wait begin
        waiting.cancel()
        return source.sync.timer.next_poll_ms / 1000 - source.ledger.clock.now_s

    assert await poll_and_get_delay_s() >= 1_000
    source.head = BranchOrPathMissing("no branch main")
    assert await poll_and_get_delay_s() <= 11


@pytest.mark.parametrize("edits", [GATED, HELD])
async def test_poll_and_plan_each_read_the_branch_once(edits):
    source = PolledSource(edits=edits)
    await source.sync.poll()
    assert source.reads == 1
    await source.sync.read_next_commit()
    assert source.reads == 2


async def test_approval_wakes_an_idle_source():
    source = PolledSource(edits=GATED)
    source.is_woken_by("sources")
    assert not source.is_woken_by("sources")
    await source.ledger.propose_command(c.ApproveCommit("prod", NEXT, "ada"))
    assert source.is_woken_by("sources")


async def test_bypass_of_the_gates_ends_the_backoff_of_a_commit():
    source = PolledSource(edits=GATED)
    await source.ledger.propose_command(c.ApproveCommit("prod", NEXT, "ada"))
    assert source.is_woken_by("sources")
    await source.sync.poll()
    await source.ledger.propose_command(c.BypassReleaseGates("prod", NEXT, "ada"))
    assert source.is_woken_by("sources")
    await source.sync.poll()
    assert len(source.attempts) == 2


async def test_new_hotfix_wakes_a_held_commit_only_when_its_deploy_ends():
    source = PolledSource(refusal=CommitBlockedError([Obstacle("hotfix", "held")]))
    await source.sync.poll()
    hotfix = {"origin.kind": "manual", "web.change.diverged": True, "web.service.diverged": True}
    for has_ended in (False, True):
        source.sync.wake_if_unblocked(
            source.ledger.state, edit_release(hotfix), has_deploy_ended=has_ended
        )
        assert source.sync.timer.wake.is_set() == has_ended


@pytest.mark.parametrize("is_built", [False, True])
def test_newer_commit_spares_an_inherited_build_that_finishes_during_the_fetch(is_built):
    source = PolledSource(edits=BUILDING | {"source.poll_ms": 10_000})
    if is_built:
        source.during_next_read = [c.FinishBuild(DEPLOY, "web", "app:2", "sha256:" + "1" * 64, 1)]
    with pytest.raises(TimeoutError):  # no controller ends the deploy
        ReportedRelease({}).run(asyncio.wait_for(source.sync.poll(), 60))
    assert source.recorder.source.status == "deploying"
    assert (source.ledger.state.deploys[DEPLOY].outcome == "running") == is_built


def add_next_stage(**settings):
    """Return the edits that add the source `eu`, which follows `prod`. Only OLD has passed."""
    prod = edit_release({}).sources["prod"]
    eu = replace(prod, name="eu", head="", applied="", gates=ReleaseGates(after="prod"), **settings)
    return {"state.sources": {"prod": prod, "eu": eu}}


@pytest.mark.parametrize(("hold", "expected"), [(None, OLD), (SourceDeployHold(source="eu"), NEXT)])
async def test_next_commit_is_the_promoted_one_unless_the_source_is_held(hold, expected):
    source = PolledSource(edits=add_next_stage(hold=hold))
    commit, _ = await SourceSync("eu", source.dependencies).read_next_commit()
    assert commit.sha == expected


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_tag_does_not_count_as_skipped_while_the_earlier_stage_is_at_it(is_fetched):
    tagged = replace(COMMIT, sha="1" * 40)
    edits = add_next_stage(tags="v*") | {"source.head": tagged.sha if is_fetched else NEW}
    source = PolledSource(edits=edits)
    eu = source.ledger.state.sources["eu"]
    locate = source.dependencies.repositories.locate
    gates = ReleaseGateEvaluator(source.ledger, ReleaseGateDependencies(source), locate, {}.get)

    async def read_tag(_last):
        return tagged

    await gates.select_commit(eu, "", read_tag, retry=False)
    (gate,) = (await gates.evaluate(eu, tagged)).states
    assert ("has not deployed it yet" if is_fetched else "has skipped this tag") in gate.detail
