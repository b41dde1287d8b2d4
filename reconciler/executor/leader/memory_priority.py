"""Decide which version the kernel kills if the old and the new one do not fit into memory. Pure."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, DeployTrigger, ServiceChange
from reconciler.git.revert_messages import is_certain_revert
from reconciler.plan.diff import MANUAL_OWNER
from reconciler.plan.same_version import is_same_version
from reconciler.plan.serving import has_healthy_replica, has_taken_over


def should_yield_memory(state: State, alloc: Allocation) -> bool:
    """Return True if the OOM killer should choose a starting replica before the healthy old one."""
    deploy = state.deploys.get(alloc.deploy)
    change = deploy.find_service_change(alloc.service) if deploy else None
    if deploy is None or change is None or has_taken_over(alloc):
        return False
    return (
        runs_two_versions(change)
        and has_healthy_replica(state, alloc.service)
        and _is_ordinary_release(state, deploy.origin, change)
    )


def runs_two_versions(change: ServiceChange) -> bool:
    """Return True if a change starts replacements while old containers still run."""
    return change.action == "update" and change.strategy != "recreate" and not change.has_kept_slot


def _is_ordinary_release(state: State, origin: DeployTrigger, change: ServiceChange) -> bool:
    """Return False for a rollback, revert or hotfix, which must replace even a leaking version."""
    if origin.kind == "git":
        return not (is_certain_revert(origin.subject) or _restores_earlier_version(state, change))
    return origin.kind == "manual" and change.owner == MANUAL_OWNER


def _restores_earlier_version(state: State, change: ServiceChange) -> bool:
    service = state.services[change.service]
    spec = state.specs[change.spec_hash]
    matching = [
        revision.number
        for revision in service.revisions
        if is_same_version(state.spec_of_revision(revision), revision.digest, spec, change.digest)
    ]
    return bool(matching) and service.live not in matching
