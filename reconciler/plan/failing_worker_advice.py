"""Advise on a deploy that has failed on a worker whose live version is failing too. Pure.

The cause is then probably outside the version, so repeating the deploy cannot help.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, Revision, ServiceChange
from reconciler.plan.releases.rollback_targets import (
    find_previous_revision,
    is_same_service_version,
)
from reconciler.plan.restart_policy import has_served_since_start
from reconciler.plan.same_version import is_same_version
from reconciler.plan.worker_failures import MIN_RECOVERY_MS, is_failing, is_most_of_service


def add_advice_on_failing_worker(
    state: State, deploy: Deploy, failure: DeployFailure, now_ms: int
) -> DeployFailure:
    """Return the failure with a way to proceed without the workers that fail in every version."""
    updated = [change for change in deploy.changes if change.action == "update"]
    failing = [c.service for c in updated if _is_failing_worker(state, deploy, c.service, now_ms)]
    if not deploy.pulls_done or failure.service not in failing:
        return failure
    others = [change for change in updated if change.service not in failing]
    names = ", ".join(failing)
    advice = f"to find the cause, run: mill logs {failure.service}"
    if deploy.origin.kind == "rollback" and (command := _format_rollback(state, others)):
        advice = f"to roll back without {names}, run: {command}"
    elif deploy.origin.kind == "restart" and others:
        command = f"mill restart {' '.join(change.service for change in others)}"
        advice = f"to restart without {names}, run: {command}"
    elif deploy.origin.kind in ("git", "manual") and others:
        edit = "set `replicas = 0` there"
        if any(state.specs[c.spec_hash].per_node for c in updated if c.service in failing):
            edit += ", in place of `per_node = true`"
        advice = f"to deploy without {names}, {edit}; {advice}"
    reason = f"{failure.reason}; the live version of {failure.service} is failing too; {advice}"
    return replace(failure, reason=reason)


def _is_failing_worker(state: State, deploy: Deploy, service: str, now_ms: int) -> bool:
    spec = state.live_spec(service)
    if spec is None or spec.routes:
        return False
    # With `recreate`, the deploy has already stopped the failing replicas.
    stopped = sum(
        not has_served_since_start(alloc) or alloc.healthy_ms > alloc.vacated_ms - MIN_RECOVERY_MS
        for alloc in find_allocs_of_service(state.allocations, service)
        if alloc.vacated_ms >= deploy.started_ms and alloc.failures
    )
    return is_failing(state, service, now_ms) or is_most_of_service(state, service, stopped)


def _format_rollback(state: State, changes: list[ServiceChange]) -> str:
    """Return the command line that rolls back only these services, to the same versions, or ""."""
    names = []
    arguments = []
    for change in changes:
        default = find_previous_revision(state, state.services[change.service])
        target = _find_target(state, change, default)
        if target is not None and target == default:
            names.append(change.service)
        elif target is not None:  # a revision number applies to one service only
            arguments.append(f"{change.service} --to {target.number}")
    if names:
        arguments.insert(0, " ".join(names))
    sources = {change.owner for change in changes} & state.sources.keys()
    hold = " --hold" if len(sources) == 1 and sources.isdisjoint(state.preview_sources) else ""
    return " && ".join(f"mill rollback {text}{hold}" for text in arguments)


def _find_target(state: State, change: ServiceChange, default: Revision | None) -> Revision | None:
    """Return an earlier revision that has a change's version, preferably `default`."""
    live = state.live_revision(change.service)
    spec = state.specs[change.spec_hash]
    for revision in (default, *reversed(state.services[change.service].revisions)):
        if revision is None or live is None or is_same_service_version(state, revision, live):
            continue
        if is_same_version(state.spec_of_revision(revision), revision.digest, spec, change.digest):
            return revision
    return None
