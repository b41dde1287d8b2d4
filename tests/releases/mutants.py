"""Changes that restore faults of mill 0.9.0, to show that the tests of the promises find them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Any

import pytest
from msgspec.structs import replace

from reconciler.fsm import apply_deploys
from reconciler.fsm.successfully_deployed_commits import find_unmasked_commits

_GATES = "reconciler.git.sources.release_gate_"


def offer_rolled_back_commits(patch: pytest.MonkeyPatch) -> None:
    def list_commits(_state: Any, source: Any, _head: str, commits: Any, **_: bool) -> list[str]:
        return list(takewhile(lambda c: c not in (source.applied, *source.quarantined), commits))

    patch.setattr(f"{_GATES}decisions.list_next_commits", list_commits)
    keep_approval_after_rollback(patch)


def keep_approval_after_rollback(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("reconciler.plan.releases.next_commit._was_rolled_back_since", lambda *_: False)


def end_suspension_in_revert(patch: pytest.MonkeyPatch) -> None:
    quarantine = apply_deploys._quarantine_reverted_commit

    def quarantine_and_resume(state: Any, *arguments: Any) -> Any:
        sources = {name: replace(item, suspension=None) for name, item in state.sources.items()}
        return quarantine(replace(state, sources=sources), *arguments)

    patch.setattr(apply_deploys, "_quarantine_reverted_commit", quarantine_and_resume)


def name_stored_commit(patch: pytest.MonkeyPatch) -> None:
    for module in ("plan.releases.status", "api.server.views.sources"):
        patch.setattr(f"reconciler.{module}.find_live_commit", lambda _, source: source.applied)


def end_watch_after_any_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("reconciler.plan.watches._spares_watch", lambda *_: False)
    promote_after_interrupted_watch(patch)


def promote_after_interrupted_watch(patch: pytest.MonkeyPatch) -> None:
    for module in ("decisions", "evaluator"):
        patch.setattr(f"{_GATES}{module}.find_promotable_commits", find_unmasked_commits)


def compare_spec_hashes(patch: pytest.MonkeyPatch) -> None:
    for method in ("is_same_as", "has_same_settings"):
        patch.setattr(
            f"reconciler.plan.releases.history.WorkloadVersion.{method}",
            lambda self, other: self.identity == other.identity,
        )
    patch.setattr(
        "reconciler.executor.leader.admission.plan_stage.has_rollback_effect", lambda *_: True
    )


def leave_tasks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("reconciler.plan.rollback._plan_task_rollback", lambda *_: ([], [], []))


MUTANTS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    mutant.__name__: mutant
    for mutant in (
        offer_rolled_back_commits,
        keep_approval_after_rollback,
        end_suspension_in_revert,
        name_stored_commit,
        end_watch_after_any_commit,
        promote_after_interrupted_watch,
        compare_spec_hashes,
        leave_tasks,
    )
}
