"""Truth tables for "After another source", "Path filters" and "Ending a hotfix" in
`release-rules.md`. `test_gate_reasons.py` and `test_git_decide.py` have the other rows.
"""

import pytest

from reconciler.fsm import state_records as r
from reconciler.git.forges.forge_checks import CheckResults, WorkflowResult
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources import release_gate_decisions as gates
from reconciler.git.sources.sync_decisions import decide_sync_action
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.plan.releases.tested_commits import find_newest_staged_commit
from tests.fsm.deployed_commits import deploy, hotfix, make_state
from tests.plan.watched_release import NEXT, OLD, edit_release

PROD = r.Source(name="prod", url="", gates=r.ReleaseGates(after="staging", after_requests=1))


@pytest.mark.parametrize(
    ("fields", "detail"),
    [
        ({}, "it needs 1 successful request on staging"),
        ({"watch_ended_early": True}, "its watch on staging was interrupted"),
    ],
)
def test_after_stays_closed_without_requests_or_a_passed_watch(fields, detail):
    state = make_state("a", deploy(0, "a", **fields))
    gate = gates._evaluate_after(state, PROD, "a", 999, gates.CommitPromotionCandidate("a", "a"))
    assert not gate.is_open
    assert gate.detail.startswith(detail)


@pytest.mark.parametrize(
    ("outcome", "advice"), [("pending", "wait for it"), ("failed", "rerun it")]
)
def test_workflow_of_an_earlier_commit_keeps_the_gate_closed(outcome, advice):
    earlier = WorkflowResult(workflow="test.yml", commit=OLD, outcome=outcome)
    gate = gates._evaluate_checks(PROD, CheckResults({"test": "passed"}, unpassed=(earlier,)))
    assert not gate.is_open
    assert advice in gate.detail


def test_hotfix_is_not_the_newest_staged_commit():
    state = make_state("b", deploy(0, "a"), deploy(1, "b"), hotfix(2))
    assert find_newest_staged_commit(state, "staging") == "b"


@pytest.mark.parametrize(("resolved_by", "is_deployed"), [(OLD, True), (NEXT, False)])
def test_live_commit_is_deployed_again_if_it_resolves_a_hotfix(resolved_by, is_deployed):
    state = edit_release(
        {
            "origin.kind": "manual",
            "web.change.diverged": True,
            "web.service.diverged": True,
            "deploy.resolutions": (r.HotfixResolution("prod", resolved_by, 999),),
            "source.head": OLD,
            "source.applied": OLD,
        }
    )
    commit = CommitManifests(OLD, {"web.mill": b"#"})
    action = decide_sync_action(state, state.sources["prod"], commit, SyncOptions())
    assert (action == commit) is is_deployed
