"""Undo an update with `max_unavailable`: stop one new replica, so that healing starts an old one.

Each step depends only on the state and the agents' reports, so a new leader can continue.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.allocation_index import copy_allocations_with_update
from reconciler.fsm.apply_allocations import mark_alloc_ended
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.serving import is_healthy_and_released
from reconciler.plan.stop_first import list_leftover_replicas, select_leftover_to_stop


def collect_reports(agents: AgentPool, allocs: Iterable[Allocation]) -> dict[str, AllocReport]:
    """Return the latest report about each allocation whose agent is connected."""
    return {alloc.id: report for alloc in allocs if (report := agents.get_report(alloc))}


def list_busy_ids(reports: Mapping[str, AllocReport]) -> set[str]:
    return {alloc_id for alloc_id, report in reports.items() if report.is_busy}


def find_unconfirmed_replica(
    allocs: Iterable[Allocation], reports: Mapping[str, AllocReport]
) -> Allocation | None:
    """Return a replica that is recorded as healthy, but is reported as neither healthy nor busy.

    The recorded health lags a crash by a moment, and the loss of a node by many seconds.
    """
    for alloc in filter(is_healthy_and_released, allocs):
        report = reports.get(alloc.id)
        if alloc_condition_from_report(alloc, report) != "well" and not (report and report.is_busy):
            return alloc
    return None


def is_recorded_health_confirmed(state: State, agents: AgentPool, service: str) -> bool:
    allocs = list(state.active_allocs_of_service(service))
    return find_unconfirmed_replica(allocs, collect_reports(agents, allocs)) is None


def find_leftover_in_the_way(state: State, agents: AgentPool, service: str) -> Allocation | None:
    """Return a failed deploy's replica whose capacity a missing live replica needs, or None."""
    deploy = state.running_deploy_for_workload(service)
    if deploy is not None and deploy.outcome == "running" and not deploy.committed:
        return None  # that deploy replaces the leftovers itself
    allocs = list(state.active_allocs_of_service(service))
    busy_ids = list_busy_ids(collect_reports(agents, allocs))
    leftover = select_leftover_to_stop(allocs, list_leftover_replicas(state, service), busy_ids)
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
