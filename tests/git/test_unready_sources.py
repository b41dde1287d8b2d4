"""Sources whose stage or controller is missing, and commits whose watch saw errors."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.errors import Unavailable
from reconciler.fsm.state_records import ReleaseGates
from reconciler.git.forges.commit_status_reporter import CommitStatusReporter
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.release_gate_evaluator import (
    ReleaseGateDependencies,
    ReleaseGateEvaluator,
)
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.executor.leader.reported_release import ReportedRelease
from tests.plan.watched_release import NEW, NEXT, OLD, edit_release

PROD = edit_release({}).sources["prod"]


async def test_new_leader_refuses_a_sync_whose_options_it_would_lose():
    operations = GitSourceOperations(
        ReportedRelease({}).ledger,
        deploys=None,
        get_controller=lambda: None,
        reader=None,
        get_preview_controller=lambda: None,
        history_reader=None,
    )
    await operations.sync("prod", SyncOptions())
    with pytest.raises(Unavailable, match="has not started syncing"):
        await operations.sync("prod", SyncOptions(forced=True))


class DivergedRepository:
    async def poll_head(self, _last):
        return CommitManifests(NEXT, {})

    async def is_ancestor(self, *_arguments, **_options):
        return False


@pytest.mark.parametrize("applied", ["", None])
async def test_tag_waits_for_a_stage_that_is_empty_or_missing(applied):
    sources = {"prod": replace(PROD, tags="v*", gates=ReleaseGates(after="staging"))}
    if applied is not None:
        sources["staging"] = replace(PROD, name="staging", head=OLD, applied=applied)
    ledger = ReportedRelease({"state.sources": sources}).ledger
    repository = DivergedRepository()
    gates = ReleaseGateEvaluator(
        ledger, ReleaseGateDependencies(repository), lambda _: (None, None), {}.get
    )
    commit = await gates.select_commit(sources["prod"], "", repository.poll_head, retry=False)
    (gate,) = (await gates.evaluate(sources["prod"], commit, is_dry_run=True)).states
    assert not gate.is_open
    assert "has skipped this tag" not in gate.detail


@pytest.mark.parametrize(("errors", "is_included"), [("", True), ("half failed", False)])
async def test_commit_with_errors_gets_no_success_from_its_descendant(errors, is_included):
    async def find_ancestor(_source, commit, _descendant):
        return commit

    ledger = ReportedRelease({"deploy.excess_errors": errors}).ledger
    reporter = CommitStatusReporter(ledger, {}.get, {}, find_ancestor=find_ancestor)
    status = await reporter._find_included_status(ledger.state, PROD, NEW, NEXT)
    assert (status is not None) == is_included
