"""Choose the replica that stops next in an update with `max_unavailable`, or in its rollback. Pure.

A *leftover* is a replica of a failed or reverted deploy that serves until the old version is back.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.plan.rollout_strategy import allows_unavailable_replica
from reconciler.plan.serving import is_serving


def select_slot_to_stop(allocs: Sequence[Allocation], slots: Collection[int]) -> int | None:
    """Return the least healthy of `slots`, or None if that would stop the last healthy replica.

    Without a healthy replica, the last busy one stays. `allocs` includes all versions.
    """
    serving = {alloc.slot for alloc in allocs if is_serving(alloc)}
    healthy = {alloc.slot for alloc in allocs if is_serving(alloc) and not alloc.is_busy}
    slot = min(slots, key=lambda number: (number in healthy, number in serving, number))
    is_last = (healthy or serving) == {slot}
    return None if is_last else slot


def select_leftover_to_stop(
    allocs: Sequence[Allocation], leftovers: Sequence[Allocation]
) -> Allocation | None:
    """Return the leftover to stop now to free capacity for the old version, if any.

    No leftover stops while another replica is starting, stopping or unhealthy. So if the old
    version does not start, the service loses only one replica.
    """
    if any(alloc.status != "healthy" for alloc in allocs):
        return None
    restored = {alloc.slot for alloc in allocs if alloc.live}
    by_slot = {alloc.slot: alloc for alloc in leftovers if alloc.slot not in restored}
    slot = select_slot_to_stop(allocs, by_slot) if by_slot else None
    return None if slot is None else by_slot[slot]


def is_leftover(state: State, alloc: Allocation) -> bool:
    """Return True for a leftover, if its version or the live one sets `max_unavailable`."""
    if alloc.live or alloc.standby or not is_serving(alloc):
        return False
    deploy = state.deploys.get(alloc.deploy)
    if deploy is not None and deploy.outcome == "running":
        return False
    return allows_unavailable_replica(state.spec_of_alloc(alloc), state.live_spec(alloc.service))


def list_leftover_replicas(state: State, service: str) -> list[Allocation]:
    return [a for a in state.active_allocs_of_service(service) if is_leftover(state, a)]
