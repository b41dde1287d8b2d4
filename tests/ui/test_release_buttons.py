"""Which buttons a waiting source gets, and what they warn of."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.api.source_display import list_obstacle_notes
from reconciler.api.types.pipelines import StageRow
from reconciler.api.types.plans import DeployPlanResponse
from reconciler.api.types.sources import SourceDeployHoldRow, SourceRow
from reconciler.plan.obstacle_json import ObstacleRow, ReleaseSteps
from reconciler.ui.action_buttons import build_end_hold_buttons, build_source_action_buttons
from reconciler.ui.release_gates import build_release_buttons
from reconciler.ui.waiting_commit_plans import PlanResult
from tests.plan.watched_release import NEW, NEXT

SOURCE = SourceRow(
    **dict.fromkeys(("url", "branch", "path", "poll", "applied", "secret_ref", "reason"), ""),
    name="prod",
    head=NEW,
    status="held",
    services=(),
    hosts=(),
    variables={},
    next_poll=None,
    since=None,
)
HELD = replace(
    SOURCE, hold=SourceDeployHoldRow(by="ada", since="", reason="", commit="", services=())
)
SUSPENDED = replace(HELD, status="suspended")
APPROVE = ReleaseSteps(commit=NEW, approve=True)
APPROVAL = ObstacleRow("approval", "not approved", "approve")
REPEAT = ObstacleRow("repeat", "failed before", "retry", deploy="d-1")
PLAN = DeployPlanResponse(
    index=1,
    subject="Fix the cart",
    services=(),
    warnings=(),
    obstacles=(APPROVAL, REPEAT),
    hotfix_warnings=("ends a hotfix",),
    next_release=replace(APPROVE, retry="d-1", is_rolled_back=True),
)


def test_release_button_waits_for_the_plan_and_follows_it():
    source = replace(SOURCE, next_release=APPROVE)
    assert not build_release_buttons(source, None)
    (button,) = build_release_buttons(source, PlanResult(PLAN))
    assert button.name == "Release bbbbbbb again"
    assert button.steps[:-1] == (
        "The commit is bbbbbbb “Fix the cart”.",
        "It changes no service or task.",
        "Warning: failed before.",
        "Warning: ends a hotfix.",
    )
    blocked = replace(PLAN, next_release=ReleaseSteps(commit=NEW, blockers=(REPEAT,)))
    assert not build_release_buttons(source, PlanResult(blocked))
    assert not build_release_buttons(SOURCE, PlanResult(PLAN))


def test_hold_is_ended_only_at_a_known_head_and_after_a_suspension():
    assert [button.name for button in build_end_hold_buttons(HELD, None)] == ["Resume at bbbbbbb"]
    for source in (SOURCE, SUSPENDED, replace(HELD, head="")):
        assert not build_end_hold_buttons(source, None)
    assert not build_source_action_buttons(HELD)
    (resume,) = build_source_action_buttons(SUSPENDED)
    assert resume.steps[0].endswith("stays held after its rollback.")


def test_resume_at_a_rolled_back_head_warns():
    stage = StageRow(
        source="prod",
        environment="",
        follows="main",
        status="held",
        has_drift=False,
        health="healthy",
        live=None,
        behind=None,
        head=NEXT,
        rolled_back=(NEXT,),
    )
    (button,) = build_end_hold_buttons(HELD, stage)
    assert button.name == "Resume without a fix"
    assert button.steps[0].startswith("Warning: ccccccc was rolled back")


@pytest.mark.parametrize(("first", "command"), [("checks", "run: approve"), ("hold", "")])
def test_paused_source_shows_only_the_command_that_ends_the_pause(first, command):
    source = replace(SOURCE, obstacles=(ObstacleRow(first, "waits", "free"), APPROVAL))
    assert list_obstacle_notes(source) == [("waits", "run: free"), ("not approved", command)]
