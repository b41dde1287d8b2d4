"""Keep a later commit from deploying the changes of a commit that a user has cancelled.

Like a timeout, a cancel counts against the tasks or services that the deploy was waiting for. If
none had started, it counts against all changes. A commit that alters none of them needs a retry.
"""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    Deploy,
    DeployFailure,
    ServiceChange,
    TaskChange,
)
from reconciler.plan.releases.history import (
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.same_code import as_before_rebuild
from reconciler.plan.releases.versions import ChangeSet, get_version, list_changes
from reconciler.plan.stored_reasons import USER_CANCEL_REASON, is_cancelled_by_user
from reconciler.plan.worker_order import select_waiting_services


def make_user_cancellation(state: State, deploy: Deploy, by: str) -> DeployFailure:
    tasks = {
        run.name
        for run in state.runs.values()
        if run.deploy == deploy.id and run.status not in ENDED_STATUSES
    }
    services = {
        alloc.service for alloc in state.allocs_of_deploy(deploy.id) if alloc.status != "healthy"
    }
    # A worker that starts last is not the reason why a routed service is still unhealthy.
    for worker, routed in select_waiting_services(state, deploy, state.time_ms).items():
        if not services.isdisjoint(routed):
            services.discard(worker)
    awaited = sorted(tasks or services) if deploy.pulls_done else []
    return DeployFailure(
        reason=USER_CANCEL_REASON, cancelled=True, awaited=tuple(awaited), cancelled_by=by
    )


def list_cancelled_commits(state: State, source: str) -> list[Deploy]:
    """Return the deploys of new commits that users have cancelled since a commit last went live.

    Redeploys of the live commit, such as the discard of a hotfix, are ignored.
    """
    cancelled: list[Deploy] = []
    live = ""
    for deploy in list_deploys_of_source(state, source):
        is_in_effect = has_taken_effect(deploy) and not deploy.is_reverted
        if is_in_effect and deploy.hold and deploy.hold.commit:
            live = deploy.hold.commit  # the target of a rollback
        if not is_commit_deploy(deploy, source) or deploy.origin.commit == live:
            continue
        if is_cancelled_by_user(deploy):
            cancelled.append(deploy)
        elif is_in_effect:
            live = deploy.origin.commit
            cancelled.clear()
    return cancelled


def list_repeated_workloads(state: State, cancelled: Deploy, plan: ChangeSet) -> list[str] | None:
    """Return the workloads for which `plan` needs a retry, or None if it may be a fix.

    The list is empty if the cancelled versions already run, so that only secrets could differ.
    """
    repeated, altered = _compare_workloads(state, cancelled, plan)
    if not altered:
        return repeated
    awaited = cancelled.failure.awaited if cancelled.failure else ()
    if not altered.isdisjoint(awaited):
        return None
    return [name for name in repeated if name in awaited] or None


def describe_returning_changes(state: State, source: str, plan: ChangeSet) -> Iterator[str]:
    """Yield a warning for each cancelled commit whose changes `plan` deploys without a retry."""
    for cancelled in list_cancelled_commits(state, source):
        repeated, _ = _compare_workloads(state, cancelled, plan)
        if repeated and list_repeated_workloads(state, cancelled, plan) is None:
            yield (
                f"this commit includes the cancelled changes to {', '.join(repeated)} "
                f"({cancelled.origin.commit[:7]}, deploy {cancelled.id})"
            )


def _compare_workloads(
    state: State, cancelled: Deploy, plan: ChangeSet
) -> tuple[list[str], set[str]]:
    """Return the workloads whose cancelled change `plan` repeats, and those that it alters."""
    planned = list_changes(plan)
    repeated = []
    altered = set()
    for name, old in list_changes(cancelled).items():
        if old.action == "unchanged":
            continue
        new = planned.get(name)
        running = state.live_revision(name) or state.tasks.get(name)
        if new is None or not _is_same_change(state, cancelled, name, old, new):
            altered.add(name)
        elif (
            new.action == "remove"
            or running is None
            or not get_version(state, new).has_same_settings(get_version(state, running))
        ):
            repeated.append(name)
    return repeated, altered


def _is_same_change(
    state: State,
    cancelled: Deploy,
    name: str,
    old: ServiceChange | TaskChange,
    new: ServiceChange | TaskChange,
) -> bool:
    if "remove" in (old.action, new.action):
        return old.action == new.action
    if old.digest and new.digest:
        earlier = get_version(state, old)
        version = as_before_rebuild(state, name, get_version(state, new), earlier, cancelled)
        return version.has_same_settings(earlier)
    # An image is not built yet, so only the inputs of the builds can be compared.
    return old.spec_hash == new.spec_hash
