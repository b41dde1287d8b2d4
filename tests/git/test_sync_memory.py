"""A poll skips a commit only while reading it again could not give another result."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import (
    CommitApproval,
    GateApprovalsAndVerdict,
    HotfixResolution,
    PendingSync,
    SourceDeployHold,
)
from reconciler.git.sources.sync_memory import SyncMemory, choose_commit_to_skip, needs_repair
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.plan.watched_release import DEPLOY, NEW, NEXT, OLD, edit_release

SOURCE = edit_release({}).sources["prod"]
HELD = {"source.hold": SourceDeployHold(source="prod")}
QUARANTINED = {"source.quarantined": (NEW,)}
LOST_IMAGE = {"web.spec.image": "images.mill/web:1"}
NEW_SETTING = {"source.redeploy_index": 999}
RESOLVED_HOTFIX = {
    "origin.kind": "manual",
    "web.change.diverged": True,
    "web.service.diverged": True,
    "deploy.resolutions": (HotfixResolution("prod", OLD, edit_release({}).time_ms),),
    "source.head": OLD,
    "source.applied": OLD,
}
SYNC = PendingSync(commit="")
APPROVED = GateApprovalsAndVerdict(approvals=(CommitApproval(commit=NEW, by="ada", at_ms=1),))
RETRYING = {"head": NEXT, "retry_commit": object()}


@pytest.mark.parametrize(
    ("edits", "remembered", "is_current"),
    [
        ({}, {}, True),
        ({}, {"source": None}, False),
        ({}, {"hotfixes": []}, True),
        ({}, {"hotfixes": [("web", "d-1", None)]}, False),
        ({}, {"due_retry": None}, False),
        ({"source.head": NEXT}, {}, False),
        ({"source.applied": OLD}, {}, False),
        ({"source.applied": OLD} | HELD, {}, True),
        (NEW_SETTING, {}, False),
        ({"source.gate_progress": APPROVED}, {}, False),
    ],
)
def test_memory_ends_with_any_change_that_could_free_the_head(edits, remembered, is_current):
    state = edit_release(edits)
    retry = state.deploys[DEPLOY]
    memory = replace(SyncMemory(head=NEW, source=SOURCE, due_retry=retry), **remembered)
    assert memory.is_current(state, state.sources["prod"], retry) == is_current


@pytest.mark.parametrize(
    ("edits", "remembered", "requests", "skipped"),
    [
        ({}, {}, [SYNC], NEW),
        ({}, {}, [replace(SYNC, no_cache=True)], ""),
        ({}, {"head": NEXT}, [], NEXT),
        ({}, {"head": NEXT}, [SYNC], ""),
        (QUARANTINED, {}, [SYNC], ""),
        ({}, RETRYING, [SYNC], NEXT),
        ({"source.sync_requests": (SYNC,)}, RETRYING, [SYNC], ""),
        (RESOLVED_HOTFIX, {}, [], ""),
        (RESOLVED_HOTFIX | HELD, {}, [], OLD),
        (LOST_IMAGE, {}, [], ""),
        (LOST_IMAGE, {"retry_at": 1.0}, [], NEW),
        (LOST_IMAGE | QUARANTINED, {}, [], NEW),
    ],
)
def test_head_is_read_again_for_a_request_or_a_lost_image(edits, remembered, requests, skipped):
    state = edit_release(edits)
    memory = SyncMemory(**remembered)
    assert choose_commit_to_skip(state, state.sources["prod"], memory, requests) == skipped


@pytest.mark.parametrize(
    ("edits", "discards", "repairs"),
    [
        ({}, False, False),
        ({}, True, True),
        (HELD, True, False),
        ({"source.applied": ""}, True, False),
        (NEW_SETTING, False, True),
        (LOST_IMAGE, False, True),
        (NEW_SETTING | QUARANTINED, False, False),
        (NEW_SETTING | {"source.resumed": ("web",)}, False, False),
    ],
)
def test_repair_never_deploys_a_commit_that_was_rolled_back(edits, discards, repairs):
    state = edit_release(edits)
    options = SyncOptions(discard_hotfix=discards)
    assert needs_repair(state, state.sources["prod"], options) == repairs
