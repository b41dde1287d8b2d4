"""Decide how long allocations may take to stop, and in which order a shutdown stops them."""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.plan.dependency_order import find_spec_of_alloc, group_allocs_by_dependency_level


def get_stop_timeout_ms(state: State, alloc: Allocation) -> int:
    """Return the longer `stop_timeout` of an allocation's revision and the live revision.

    If a deploy stops the allocation before its switch, that deploy's revision counts too.
    The container may have started with an even longer timeout, which only its node knows.
    """
    specs = [find_spec_of_alloc(state, alloc), state.live_spec(alloc.service)]
    deploy = state.running_deploy_for_workload(alloc.service) if alloc.vacated_ms else None
    if deploy and (change := deploy.find_service_change(alloc.service)):
        specs.append(state.specs.get(change.spec_hash))
    return max((spec.stop_timeout_ms for spec in specs if spec), default=0)


def plan_alloc_stop_order(state: State, *nodes: str) -> list[dict[str, float]]:
    """Group the nodes' allocations into the order in which to stop them, with dependents before
    dependencies.

    Each group maps an allocation id to its seconds from the stop signal to SIGKILL.
    """
    allocs = (alloc for node in nodes for alloc in state.active_allocs_on_node(node))
    return [
        {alloc.id: get_stop_timeout_ms(state, alloc) / 1000 for alloc in level}
        for level in reversed(group_allocs_by_dependency_level(state, allocs))
    ]
