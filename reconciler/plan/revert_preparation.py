"""Decide whether and where the old version can run before an automatic rollback. Pure."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange
from reconciler.plan.capacity import find_node_for_replica
from reconciler.plan.releases.watch_scope import list_watched_services
from reconciler.plan.worker_failures import list_replicas


def find_service_without_node(
    state: State, deploy: Deploy, changes: Sequence[ServiceChange], failed_service: str
) -> str:
    """Return a watched service that a revert's `changes` would leave down, because no node could
    run its old version; or "".

    A worker keeps no service with a port from its rollback. Nor does a service that has no replica
    to lose, unless it has failed the watch.
    """
    watched = list_watched_services(state, deploy)
    restored = [change for change in changes if change.slots and change.service in watched]
    with_port = [change for change in restored if state.specs[change.spec_hash].port is not None]
    kept = {slot.keep for change in changes for slot in change.slots}
    allocs = (a for change in changes for a in state.active_allocs_of_service(change.service))
    freed = _without_allocs(state, [alloc for alloc in allocs if alloc.id not in kept])
    for change in with_port or restored:
        name = change.service
        if any(slot.keep for slot in change.slots):
            continue
        if name != failed_service and not list_replicas(state, name):
            continue
        spec = state.specs[change.spec_hash]
        needs = (name, spec.cpu_milli, spec.memory_bytes, change.digest, set(state.nodes), spec)
        if not isinstance(find_node_for_replica(freed, *needs, count_standbys=False), str):
            return name
    return ""


def _without_allocs(state: State, allocs: Collection[Allocation]) -> State:
    ids = {alloc.id for alloc in allocs}
    return replace(state, allocations={k: a for k, a in state.allocations.items() if k not in ids})
