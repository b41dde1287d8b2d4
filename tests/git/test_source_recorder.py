"""What a poll records about a source."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.commands import RecordSourcePoll
from reconciler.fsm.state_records import Obstacle, PendingSync
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.source_recorder import SourceRecorder
from reconciler.git.sources.sync_decisions import make_sync_result_command
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import NEW, NEXT, OLD, RUNNING

SUSPENDED = {"source.status": "suspended", "source.reason": "freeze"}
FAILURE = RecordSourcePoll(name="prod", status="failing", reason="invalid", head=NEXT)


def create_recorder(edits):
    ledger = ReportedRelease(edits).ledger
    return SourceRecorder(ledger, "prod"), ledger


@pytest.mark.parametrize(
    ("edits", "is_suspending", "status", "reason"),
    [
        ({}, True, "failing", "invalid"),
        (SUSPENDED, False, "suspended", "freeze"),
        (SUSPENDED | {"source.head": NEXT}, False, "suspended", "freeze"),
    ],
)
async def test_result_never_replaces_the_only_record_of_a_suspension(
    edits, is_suspending, status, reason
):
    recorder, _ = create_recorder(edits)
    recorder.is_suspending = is_suspending
    await recorder.record(FAILURE)
    assert (recorder.source.status, recorder.source.reason) == (status, reason)
    assert (NEXT in recorder.source.rejected) == (status == "failing")


async def test_request_waits_for_a_fetch_and_ends_with_the_next_commit():
    recorder, _ = create_recorder({})
    await recorder.add_request(SyncOptions(forced=True))
    await recorder.bind_requests(recorder.source, "")
    for _ in range(2):
        await recorder.bind_requests(recorder.source, NEW)
        assert recorder.source.pending_sync == PendingSync(commit=NEW, retry=True)
        assert not recorder.source.sync_requests
        await recorder.add_request(SyncOptions(forced=True))
    await recorder.bind_requests(replace(recorder.source, sync_requests=()), NEXT)
    assert recorder.source.pending_sync is None
    assert len(recorder.source.sync_requests) == 1


async def test_poll_without_news_writes_nothing():
    recorder, ledger = create_recorder({"source.rewritten": OLD})
    before = ledger.state
    await recorder.record(None)
    await recorder.set_pending(None)
    await recorder.bind_requests(recorder.source, NEW)
    await recorder.record_rewrite(CommitManifests(NEW, {}, rewrites=OLD))
    assert ledger.state is before


@pytest.mark.parametrize(("edits", "status"), [({}, "unreachable"), (RUNNING, "synced")])
async def test_crashed_poll_is_recorded_unless_a_deploy_runs(edits, status):
    recorder, _ = create_recorder(edits)
    await recorder.record_crash(KeyError())
    assert recorder.source.status == status


def test_poll_stores_only_the_obstacles_that_the_state_does_not_show():
    hotfix = Obstacle("hotfix", "undoes a hotfix", workloads=("web",))
    removal = Obstacle("removal", "removes db", workloads=("db",))
    obstacles = [hotfix, removal, Obstacle("approval", "not approved")]
    command = make_sync_result_command(create_recorder({})[0].source, NEXT, obstacles)
    assert (command.obstacles, command.held_by) == ((hotfix, removal), ("web",))
