"""Undo an update with `max_unavailable`: stop one new replica, so that healing starts an old one.

Each step depends only on the state and the agents' reports, so a new leader can continue.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report
from reconciler.fsm.allocation_index import copy_allocations_with_update
from reconciler.fsm.apply_allocations import mark_alloc_ended
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.serving import is_serving
from reconciler.plan.stop_first import list_leftover_replicas, select_leftover_to_stop


def is_recorded_health_confirmed(state: State, agents: AgentPool, service: str) -> bool:
    """Return True if the nodes confirm the health of each replica that is recorded as healthy.

    The recorded health lags a crash by a moment, and the loss of a node by many seconds.
    """
    for alloc in state.active_allocs_of_service(service):
        if is_serving(alloc) and not alloc.is_busy:
            agent = agents.get_if_connected(alloc.node)
            report = agent.allocs.get(alloc.id) if agent else None
            if alloc_condition_from_report(alloc, report) != "well":
                return False
    return True


def find_leftover_in_the_way(state: State, agents: AgentPool, service: str) -> Allocation | None:
    """Return a failed deploy's replica whose capacity a missing live replica needs, or None."""
    deploy = state.running_deploy_for_workload(service)
    if deploy is not None and deploy.outcome == "running" and not deploy.committed:
        return None  # that deploy replaces the leftovers itself
    leftover = select_leftover_to_stop(
        list(state.active_allocs_of_service(service)), list_leftover_replicas(state, service)
    )
    revision = state.live_revision(service)
    if not (leftover and revision and is_recorded_health_confirmed(state, agents, service)):
        return None
    ended = mark_alloc_ended(leftover, "stopped", state.time_ms, "")
    freed = replace(state, allocations=copy_allocations_with_update(state.allocations, ended))
    spec = state.spec_of_revision(revision)
    node = find_node_for_replica_or_none(
        freed, service, spec.cpu_milli, spec.memory_bytes, revision.digest, {leftover.node}
    )
    return leftover if node else None
