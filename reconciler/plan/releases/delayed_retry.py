"""Decide on the one automatic retry of a commit whose build or pull has failed. Pure.

No container of such a commit has run, and the cause may have been a brief, undetected outage. The
retry is derived from the deploy records, so it survives a change of leader.
"""

from __future__ import annotations

from itertools import takewhile

from msgspec.structs import replace

from reconciler.fsm.apply_sources import is_preview
from reconciler.fsm.images import find_workloads_without_image
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, Source
from reconciler.plan.releases.history import list_deploys_of_source
from reconciler.plan.releases.sync_requests import REQUEST_LIFETIME_MS
from reconciler.plan.stored_reasons import RETRY_NOTICE, is_pull_failure

RETRY_DELAY_MS = 300_000


def list_failed_attempts(state: State, source: str, commit: str) -> list[Deploy]:
    """Return a commit's failed deploys since any other deploy or rollback, newest first."""
    deploys = (
        deploy
        for deploy in reversed(list_deploys_of_source(state, source))
        if deploy.origin.kind in ("manual", "rollback")
        or (deploy.origin.kind == "git" and deploy.outcome != "running")
    )

    def is_attempt(deploy: Deploy) -> bool:
        is_same_commit = (deploy.origin.kind, deploy.origin.commit) == ("git", commit)
        return is_same_commit and deploy.failure is not None

    return list(takewhile(is_attempt, deploys))


def decide_delayed_retry(state: State, deploy: Deploy, failure: DeployFailure) -> DeployFailure:
    """Return the failure of a running deploy, with its `has_retry` and `is_repeat` decided."""
    source = state.sources.get(deploy.origin.source)
    if (
        source is None
        or deploy.origin.kind != "git"
        or is_preview(state, source.name)
        or failure.has_external_cause
        or not (failure.has_retry or _has_only_failed_to_pull(state, deploy, failure))
    ):
        return replace(failure, has_retry=False)
    earlier = _find_blamed_attempt(state, source.name, deploy.origin.commit)
    if earlier is not None and earlier.failure is not None:
        return replace(failure, has_retry=False, is_repeat=earlier.failure.has_retry)
    # Without one of these reasons, a user's command started the deploy, so it is not retried.
    is_needed = (
        deploy.origin.commit != source.applied
        or source.redeploy_index
        or find_workloads_without_image(state, source.name)
    )
    return replace(failure, has_retry=bool(is_needed))


def find_deploy_to_retry(state: State, source: Source, now_ms: int = 0) -> Deploy | None:
    """Return the failed deploy of a source's head that still awaits its retry, or None."""
    if source.hold is not None or source.is_suspended:
        return None
    deploy = _find_blamed_attempt(state, source.name, source.head)
    if deploy and deploy.is_finished and deploy.failure and deploy.failure.has_retry:
        if source.status == "gated":  # a window may stay closed for days
            return deploy
        # Without a limit, a dropped retry would return once the deploy that dropped it is pruned.
        age_ms = max(now_ms, state.time_ms) - deploy.ended_ms
        return deploy if age_ms < REQUEST_LIFETIME_MS else None
    return None


def seconds_until_retry(state: State, source: Source, now_ms: int) -> float:
    """Return the time until a failed build or pull is retried, or 0 if no retry is waiting."""
    deploy = find_deploy_to_retry(state, source)
    return max(0, deploy.ended_ms + RETRY_DELAY_MS - now_ms) / 1000 if deploy else 0.0


def add_retry_notice_to_hint(state: State, source: Source, hint: str) -> str:
    if source.status == "failing" and find_deploy_to_retry(state, source):
        return f"{RETRY_NOTICE}; if the commit is at fault, {hint}"
    return hint


def _find_blamed_attempt(state: State, source: str, commit: str) -> Deploy | None:
    """Return the commit's newest attempt that was cancelled or failed without an external cause."""
    for deploy in list_failed_attempts(state, source, commit):
        if deploy.failure and (deploy.failure.cancelled or not deploy.failure.has_external_cause):
            return deploy
    return None


def _has_only_failed_to_pull(state: State, deploy: Deploy, failure: DeployFailure) -> bool:
    if deploy.pulls_begun and not deploy.pulls_done:
        return True
    # A task pulls its image later, when it is about to run.
    runs = [run for run in state.runs.values() if run.deploy == deploy.id]
    return (
        failure.alloc in state.runs
        and all(is_pull_failure(run.reason) for run in runs)
        and not deploy.vacated
        and all(
            alloc.status in ("pending", "pulling") or is_pull_failure(alloc.reason)
            for alloc in state.allocs_of_deploy(deploy.id)
        )
    )
