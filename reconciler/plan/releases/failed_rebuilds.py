"""Find the rebuilds of a source that have ended before the switch. Pure.

If the running commit was rebuilt, it is not quarantined, so its source does not fail. If a new
commit was rebuilt, the source fails, but its next deploy uses the cache. So the report is derived
from the deploy records, and not from the source's status.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source
from reconciler.plan.releases.history import (
    find_release_history,
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.stored_reasons import is_cancelled_by_user


def is_failed_rebuild(state: State, source: Source, deploy: Deploy) -> bool:
    """Return True if a deploy only had to rebuild the running commit, and failed or was cancelled.

    If the deploy was also needed for new settings or a lost image, it is quarantined or retried.
    The source's status then reports it.
    """
    failure = deploy.failure
    commit = deploy.origin.commit
    if not (is_commit_deploy(deploy, source.name) and deploy.origin.no_cache):
        return False
    if failure is None or not deploy.is_finished or deploy.committed:
        return False
    if commit in source.quarantined or failure.has_retry or failure.is_repeat:
        return False
    earlier = [
        release.commit
        for release in find_release_history(state, source.name).commit_releases
        if deploy_number(release.id) < deploy_number(deploy.id) and not release.is_reverted
    ]
    return commit == (earlier[-1] if earlier else source.applied)


def find_failed_rebuild(state: State, source: Source) -> Deploy | None:
    """Return the newest failed rebuild since the source's last successful deploy, or None.

    A cancelled rebuild is returned only if none has failed. A rebuild that an outage has stopped
    does not count while the source is still trying. If there is none, return a rebuild that the
    last successful deploy has left undone.
    """
    deploys = [
        deploy
        for deploy in reversed(list_deploys_of_source(state, source.name))
        if is_commit_deploy(deploy, source.name)
    ]
    recent = list(takewhile(lambda deploy: not has_taken_effect(deploy), deploys))
    is_trying = source.status in ("waiting", "deploying") or source.pending_sync is not None
    cancelled = None
    for deploy in recent:
        if deploy.failure is None or not deploy.origin.no_cache or not deploy.is_finished:
            continue
        if deploy.failure.has_external_cause and is_trying:
            continue
        if not deploy.failure.cancelled:
            return deploy
        cancelled = cancelled or deploy
    return cancelled or _find_superseded_rebuild(state, source, deploys[len(recent) :])


def _find_superseded_rebuild(
    state: State, source: Source, deploys: Sequence[Deploy]
) -> Deploy | None:
    """Return a rebuild whose report must outlast `deploys[0]`, a success that used the cache.

    `deploys` are newest first. If mill has cancelled the rebuild for that deploy, nobody has seen
    the report yet. If the rebuild has failed with a new commit, the success looks like its repair.
    """
    if not deploys or deploys[0].origin.no_cache:
        return None
    for deploy in takewhile(lambda deploy: not has_taken_effect(deploy), deploys[1:]):
        failure = deploy.failure
        if failure is None or not deploy.origin.no_cache:
            continue
        is_replaced = failure.cancelled and failure.has_external_cause
        if is_replaced or not is_failed_rebuild(state, source, deploy):
            return deploy
    return None


def summarize_failed_rebuild(deploy: Deploy) -> str:
    result = "was cancelled" if deploy.failure and deploy.failure.cancelled else "failed"
    return f"the rebuild of {deploy.origin.commit[:7]} in {deploy.id} {result}"


def describe_failed_rebuild(deploy: Deploy) -> str:
    assert deploy.failure is not None
    summary = summarize_failed_rebuild(deploy)
    return summary if is_cancelled_by_user(deploy) else f"{summary}: {deploy.failure.reason}"


def advise_repeating_rebuild(source: Source) -> str:
    if source.is_suspended:
        return "to repeat the rebuild, resume the source first"
    return f"to repeat the rebuild, run: mill git sync {source.name} --no-cache"


def add_rebuild_advice(hint: str, source: Source) -> str:
    """Add to the hint for a failed commit that `--no-cache` has ended with that failure.

    The advice comes first, because a notification cuts off a long hint.
    """
    return f"the images were not rebuilt; {advise_repeating_rebuild(source)}; {hint}"
