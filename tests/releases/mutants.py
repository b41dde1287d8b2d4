"""Changes that restore faults of earlier versions, to show that the tests find them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Any

import pytest
from msgspec.structs import replace

from reconciler.fsm import apply_deploys, deploys_in_backups
from reconciler.fsm.successfully_deployed_commits import find_unmasked_commits
from reconciler.git.sources.hotfix_repositories import HotfixRepositories
from reconciler.plan.releases import history, rollback_targets, source_removal
from reconciler.plan.watch import handover, periods

_GATES = "reconciler.git.sources.release_gate_"


def offer_rolled_back_commits(patch: pytest.MonkeyPatch) -> None:
    def list_commits(_state: Any, source: Any, _head: str, commits: Any, **_: bool) -> list[str]:
        return list(takewhile(lambda c: c not in (source.applied, *source.quarantined), commits))

    patch.setattr(f"{_GATES}decisions.list_next_commits", list_commits)
    keep_approval_after_rollback(patch)
    release_earlier_commits(patch)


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
    patch.setattr("reconciler.plan.watch.handover._spares_watch", lambda *_: False)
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


def release_earlier_commits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(f"{_GATES}evaluator.find_pending_resume", lambda *_: None)


def mark_only_the_live_release(patch: pytest.MonkeyPatch) -> None:
    return_to_release = history._Replay._return_to_release

    def keep_skipped_releases(replay: Any, *arguments: Any) -> None:
        others = {key: item for key, item in replay._releases.items() if key != replay._live}
        return_to_release(replay, *arguments)
        replay._releases.update({k: r for k, r in others.items() if r.state != "rolled_back"})

    patch.setattr(history._Replay, "_return_to_release", keep_skipped_releases)


def repeat_undone_rollback(patch: pytest.MonkeyPatch) -> None:
    has_failed = rollback_targets._has_failed
    patch.setattr(
        rollback_targets,
        "_has_failed",
        lambda releases, release: has_failed(replace(releases, failed_rollbacks=()), release),
    )


def hide_earlier_rollback(patch: pytest.MonkeyPatch) -> None:
    stage = "reconciler.executor.leader.admission.authorize_stage"
    patch.setattr(f"{stage}._describe_earlier_rollbacks", lambda *_: [])


def _drop_from_backups(patch: pytest.MonkeyPatch, is_dropped: Callable[[Any], object]) -> None:
    select = deploys_in_backups.select_deploys_to_carry
    patch.setattr(
        deploys_in_backups,
        "select_deploys_to_carry",
        lambda state: {key: item for key, item in select(state).items() if not is_dropped(item)},
    )


def restore_without_failures(patch: pytest.MonkeyPatch) -> None:
    _drop_from_backups(patch, lambda deploy: deploy.failure)


def restore_without_watches(patch: pytest.MonkeyPatch) -> None:
    _drop_from_backups(patch, lambda deploy: deploy.origin.source == "staging")


def restore_without_releases(patch: pytest.MonkeyPatch) -> None:
    _drop_from_backups(patch, lambda deploy: deploy.origin.source == "prod" and not deploy.failure)


def end_hold_by_rename(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(source_removal, "find_pause_ended_by_removal", lambda *_: "")


def end_watch_by_restart(patch: pytest.MonkeyPatch) -> None:
    spares_watch = handover._spares_watch
    patch.setattr(
        handover,
        "_spares_watch",
        lambda state, deploy, *others: (
            deploy.origin.kind != "restart" and spares_watch(state, deploy, *others)
        ),
    )


def pass_watch_after_reboot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(periods, "find_period_ends_ms", lambda _, d, *__: {"web": d.watch_until_ms})


def revert_rotated_secret(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        "reconciler.plan.watch.revert_plan._keep_rotated_secrets",
        lambda _state, _change, revision: revision.secrets,
    )


def forget_hotfixes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(history._Replay, "_add_hotfix", lambda *_: None)


def forget_discards(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(history._Replay, "_discard_hotfixes", lambda *_: None)


def table_without_head(patch: pytest.MonkeyPatch) -> None:
    async def get_polled_head(_repositories: Any, source: Any) -> str:
        return str(source.head)

    patch.setattr(HotfixRepositories, "find_head", get_polled_head)


def table_without_history(patch: pytest.MonkeyPatch) -> None:
    async def list_nothing(*_: object) -> tuple[()]:
        return ()

    patch.setattr(HotfixRepositories, "list_commits_between", list_nothing)


def table_without_review_of_builds(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(handover, "list_missing_hotfixes", lambda *_: [])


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
        release_earlier_commits,
        mark_only_the_live_release,
        repeat_undone_rollback,
        hide_earlier_rollback,
        restore_without_failures,
        restore_without_watches,
        restore_without_releases,
        end_hold_by_rename,
        end_watch_by_restart,
        pass_watch_after_reboot,
        revert_rotated_secret,
        forget_hotfixes,
        forget_discards,
        table_without_head,
        table_without_history,
        table_without_review_of_builds,
    )
}
