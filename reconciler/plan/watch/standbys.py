"""Find the old containers that run outside the routes for a revert. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.apply_deploys import is_standby_of_deploy
from reconciler.fsm.commands import SetAllocStatus
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange
from reconciler.plan.releases.watch_scope import is_running

MAX_START_ATTEMPTS = 2
"""How often a replica of the old version is started. The second start prefers another node."""


def list_standbys(state: State, deploy: Deploy) -> list[Allocation]:
    """Return the old allocations that a watch has kept or started for its revert, sorted by id."""
    allocs = (
        alloc
        for change in deploy.revertible_changes
        for alloc in state.active_allocs_of_service(change.service)
        if is_standby_of_deploy(alloc, deploy)
        # The standbys of a service that has left the watch belong to its hotfix.
        if alloc.standby_for or change.action == "remove" or is_running(state, change)
    )
    return sorted(allocs, key=lambda alloc: alloc.id)


def list_started_standbys(state: State, deploy: Deploy, service: str) -> list[Allocation]:
    return [a for a in list_standbys(state, deploy) if a.standby_for and a.service == service]


def make_standby_stop(standby: Allocation) -> SetAllocStatus:
    """Return the command that gives up an old container. A revert then starts its version again."""
    return SetAllocStatus(alloc=standby.id, status="stopping", was=standby.status)


def list_failed_starts(state: State, deploy: Deploy, service: str) -> list[Allocation]:
    allocs = find_allocs_of_service(state.allocations, service)
    return [a for a in allocs if a.standby_for == deploy.id and a.status == "failed"]


def find_last_failed_start(
    state: State, deploy: Deploy, changes: Sequence[ServiceChange]
) -> Allocation | None:
    """Return the last allocation of a replica of the old version that has no attempt left."""
    for change in changes:
        failed = list_failed_starts(state, deploy, change.service)
        for alloc in sorted(failed, key=lambda alloc: (-alloc.scheduled_ms, alloc.id)):
            if sum(other.slot == alloc.slot for other in failed) >= MAX_START_ATTEMPTS:
                return alloc
    return None


def services_reverted_without_standby(state: State, deploy: Deploy) -> set[str]:
    """Return the services with a port that a revert may leave down until their previous version
    has started again.
    """
    failed = state.deploys.get(deploy.reverts)
    stopped = {c.service for c in failed.changes if c.watch_without_standby} if failed else set()
    return {
        change.service
        for change in (deploy.changes if deploy.is_revert else ())
        if change.slots
        and (change.service in stopped or not change.has_kept_slot)
        and (spec := state.specs.get(change.spec_hash))
        and spec.port is not None
    }
