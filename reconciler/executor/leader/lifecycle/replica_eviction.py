"""Decide when a replica that is down leaves its node. Healing then fills its slot elsewhere."""

from __future__ import annotations

import msgspec

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report, is_planned_exit
from reconciler.executor.leader.suspect_nodes import MAX_FAILED_NODES
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm import commands as c
from reconciler.fsm.images import is_image_awaiting_restore
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.capacity import find_node_for_replica_or_none
from reconciler.plan.restore_placement import plan_restored_services

EVICTION_DELAY_S = 20.0
"""How long a replica may take to be created, or to pass its probe again."""


class ReplicaEvictor(msgspec.Struct):
    """Evicts replicas that are down on a suspect node, or that their node cannot create."""

    _down_since: dict[str, float] = msgspec.field(default_factory=dict)

    def find_eviction(
        self, ledger: Ledger, agents: AgentPool, alloc: Allocation, report: AllocReport | None
    ) -> c.SetAllocStatus | None:
        """Return the command that frees a replica's slot, or None if the replica stays."""
        if alloc.status == "healthy":
            return None
        state = ledger.state
        spec = state.spec_of_alloc(alloc)
        if spec is None or spec.per_node or persistent_volumes(spec):
            return None
        now = ledger.clock.monotonic()
        is_overdue = now - self._down_since.setdefault(alloc.id, now) >= EVICTION_DELAY_S
        if alloc_condition_from_report(alloc, report) == "unheard":
            report = None
        cause = agents.describe_suspicion(alloc.node)
        if cause and _is_down(state, alloc, report, is_overdue=is_overdue):
            reason = f"it was down, and {alloc.node} is suspect: {cause}"
        elif report is not None and report.node_fault and (is_overdue or not alloc.healthy_ms):
            if len(agents.failed_work.list_failed_nodes((spec, alloc.digest))) > MAX_FAILED_NODES:
                return None
            reason = f"{alloc.node} could not start it: {report.error}"
            if alloc.node not in agents.list_last_choices(spec, alloc.digest):
                return None  # This leader has not seen the failure, and would pick this node again.
        else:
            return None
        if not _can_replace_on_healthy_node(state, agents, alloc, spec):
            return None
        # A stopping allocation keeps its slot until its node confirms that the container is gone.
        exit_code = report.exit_code if report else None
        runs_alone = spec.forbids_concurrent_containers or spec.is_only_writer
        needs_proof = runs_alone and exit_code is None
        if needs_proof and agents.has_failed_runtime(alloc.node):
            return None  # The node cannot confirm a stop, and the replica may still recover.
        return c.SetAllocStatus(
            alloc=alloc.id,
            status="stopping" if needs_proof else "failed",
            was=alloc.status,
            reason=reason,
            exit_code=exit_code,
        )

    def prune(self, state: State) -> None:
        self._down_since = {
            name: since
            for name, since in self._down_since.items()
            if (alloc := state.allocations.get(name)) and alloc.live and alloc.status != "healthy"
        }


def _is_down(
    state: State, alloc: Allocation, report: AllocReport | None, *, is_overdue: bool
) -> bool:
    """Return True if a replica that is not healthy neither serves nor makes progress."""
    if report is None:
        return is_overdue
    deploy = state.deploys.get(alloc.deploy)
    if deploy is not None and deploy.watch_until_ms and not is_overdue:
        return False  # The release may be the cause, so the watch must see the failure.
    match alloc_condition_from_report(alloc, report):
        case "ended":
            return not is_planned_exit(alloc, report)
        case "coming":
            return is_overdue and not report.detail  # The detail names an awaited dependency.
        case "sick":
            # Failures on other nodes suggest a shared cause, and this replica may still serve.
            others = (
                a for a in state.active_allocs_of_service(alloc.service) if a.node != alloc.node
            )
            is_local = all(other.status == "healthy" for other in others if other.live)
            return report.refuses or (is_overdue and is_local)
        case _:
            return False


def _can_replace_on_healthy_node(
    state: State, agents: AgentPool, alloc: Allocation, spec: ServiceSpec
) -> bool:
    deploy = state.running_deploy_for_workload(alloc.service)
    change = deploy.find_service_change(alloc.service) if deploy and not deploy.committed else None
    is_kept = change is not None and any(slot.keep == alloc.id for slot in change.slots)
    healthy = state.nodes.keys() - agents.list_last_choices(spec, alloc.digest)
    healthy -= agents.list_silent_nodes()
    if is_kept or not healthy or is_image_awaiting_restore(state, alloc.digest):
        return False
    reserved = plan_restored_services(state).reserved_against(spec)
    needs = (spec.name, spec.cpu_milli, spec.memory_bytes, alloc.digest, healthy)
    return find_node_for_replica_or_none(state, *needs, also_reserved=reserved) is not None
