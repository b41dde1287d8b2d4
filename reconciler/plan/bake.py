"""Decide how long a deploy's new replicas must stay healthy before it continues. Pure.

A bake protects the containers that the new ones replace. A new service and an added replica replace
none, and a rollback replaces containers that the user has rejected.
"""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, ServiceChange


def get_bake_ms(state: State, deploy: Deploy, change: ServiceChange, has_traffic: bool) -> int:
    """Return the bake time of replicas that replace others.

    A rollback keeps the bake with traffic, because the old version may fail on today's data.
    """
    if deploy.skips_bake and not has_traffic:
        return 0
    return state.specs[change.spec_hash].bake_ms


def get_final_bake_ms(state: State, deploy: Deploy, change: ServiceChange) -> int:
    """Return how long a service delays the switch, once all of its new replicas are healthy."""
    kept = {slot.keep for slot in change.slots}
    if change.action != "update" or all(kept):
        return 0
    has_stopped_old = change.service in dict(deploy.vacated)
    allocs = state.active_allocs_of_service(change.service)
    if not has_stopped_old and not any(alloc.live and alloc.id not in kept for alloc in allocs):
        return 0
    return get_bake_ms(state, deploy, change, has_traffic=change.stops_first)
