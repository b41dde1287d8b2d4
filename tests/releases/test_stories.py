"""Fixed and seeded release stories. For more seeds: `make soak PARTS=releases`."""

from __future__ import annotations

import pytest

from tests.releases.story import draw_story, run_story, shrink_story

pytestmark = pytest.mark.slow

REGRESSIONS = {
    "rolled_back_secret_stays_out": "push wrong-staging-key; push web",
    "rotation_is_announced_and_its_revert_is_no_success": "push wrong-prod-key; approve ui",
    "rollback_dialog_offers_no_reverted_release": "push web-500",
    "rollback_dialog_skips_a_reverted_release": (
        "push web; approve; push web-500; bypass; rollback prod web ui"
    ),
    "hotfix_during_a_hold_is_named_until_it_is_committed": (
        "push web; approve; rollback-source prod ui; hotfix worker; push revert+hotfix; approve"
    ),
    "second_approval_names_the_hold": "push web; approve; rollback-source prod; approve; approve",
    "advice_during_a_hold_is_accepted_and_safe": (
        "push web; approve; rollback-source prod; follow-advice 1; follow-advice"
    ),
    "source_rollback_skips_a_release_with_a_rolled_back_service": (
        "push web+worker; approve; push web; approve; rollback prod worker hold; "
        "rollback-source prod"
    ),
    "fix_on_staging_keeps_the_bad_commit_out_and_rollback_is_announced": (
        "push web+worker; approve; rollback-source prod; stage web; resume prod; wait"
    ),
    "rebuild_of_the_same_image_keeps_the_watch_and_is_rolled_back_with_it": (
        "build; traffic off; stage web-500; stage readme; suspend staging; traffic on"
    ),
    "committed_hotfix_is_named_after_its_commit_is_rolled_back": (
        "push wrong-prod-key+worker; hotfix worker; push hotfix; approve"
    ),
    "rolled_back_commit_loses_its_success_after_the_head_has_moved": (
        "build; stage web-500+worker; stage readme; stage readme"
    ),
    "advised_approval_is_not_refused_for_a_rolled_back_secret": (
        "push wrong-prod-key; approve; push web; follow-advice 2"
    ),
    "no_release_is_advised_for_a_failed_commit_while_staging_is_held": (
        "push wrong-prod-key+worker; approve; rollback-source staging; rename; follow-advice 2"
    ),
    "repeated_approval_names_the_hold_and_no_rolled_back_commit": (
        "push worker; approve; rollback-source prod to; push web-sick; approve; approve"
    ),
    "rollback_of_two_deploys_starts_the_old_version_again": (
        "push wrong-prod-key; hurry; approve; set-mode prod b"
    ),
    "no_release_is_advised_for_a_commit_that_may_undo_a_hotfix": (
        "push wrong-prod-key; hotfix web; set-mode prod c; follow-advice 1"
    ),
    "advised_bypass_of_a_rolled_back_commit_is_also_a_retry": (
        "push web-500; approve; follow-advice 0; follow-advice 0; follow-advice 1"
    ),
    "suspended_source_suggests_no_rebuild": (
        "build; hotfix web; rollback-source prod; stage worker; suspend staging; follow-advice 1"
    ),
    "suspended_source_suggests_no_sync": (
        "push web-500; push readme; suspend staging; follow-advice"
    ),
    "resume_deploys_no_commit_before_the_head": (
        "push web; approve; rollback-source prod; push worker; approve; stage web; resume prod"
    ),
    "project_is_rolled_back_with_its_secret": (
        "project; push new-prod-key; approve ui; rollback-source prod"
    ),
}


@pytest.mark.parametrize("steps", REGRESSIONS.values(), ids=REGRESSIONS)
def test_fixed_story_keeps_all_invariants(steps: str) -> None:
    result = run_story(steps.split("; "))
    assert not result.violations, str(result)
    assert not any("error:" in line for line in result.transcript), str(result)


@pytest.mark.parametrize("seed", range(1, 4))
def test_random_story_keeps_all_invariants(seed: int) -> None:
    result = run_story(draw_story(seed))
    assert not result.violations, (
        f"{result}\nshrink it: python -m tests.releases.run --seeds {seed}..{seed + 1}"
    )


def test_story_with_a_leader_change_repeats_exactly() -> None:
    steps = ["kill-leader 0.2", "restart prod web"]
    assert run_story(steps) == run_story(steps)


def test_failing_story_shrinks_to_the_steps_that_matter() -> None:
    def fails(steps: list[str]) -> bool:
        return any("web" in step for step in steps[:-1]) and steps[-1:] == ["bypass"]

    steps = ["wait", "push readme web+worker", "approve ui", "hurry", "bypass", "restore"]
    assert shrink_story(steps, lambda s: any(fails(s[:n]) for n in range(len(s) + 1))) == [
        "push web",
        "bypass",
    ]
