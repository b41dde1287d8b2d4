"""Choose the next phase of each lost replica that still runs, from the state and the reports."""

from __future__ import annotations

from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, LingerPhase
from reconciler.plan.lingering import is_superseded, list_lingering_in_the_way, may_answer_requests


def build_phase_command(alloc: Allocation, phase: LingerPhase) -> c.SetAllocStatus:
    return c.SetAllocStatus(alloc=alloc.id, status="lost", was="lost", linger_phase=phase)


def find_returned_agent(state: State, agents: AgentPool, node: str) -> AgentConnection | None:
    """Return a node's agent if it is connected, and route changes wait for its edge."""
    is_up = node in state.nodes and state.nodes[node].status != "down"
    return agents.get_if_connected(node) if is_up else None


def list_phase_changes(state: State, agents: AgentPool) -> list[c.SetAllocStatus]:
    """Return the commands that are due, except those that end a drain."""
    lost = state.lingering_allocs()
    in_the_way = {
        alloc.id
        for node in {alloc.node for alloc in lost}
        for container in state.active_allocs_and_runs(node)
        if container.status in ("pending", "pulling")
        for alloc in list_lingering_in_the_way(state, container)
    }
    phases = ((a, _select_phase(state, agents, a, is_in_the_way=a.id in in_the_way)) for a in lost)
    return [build_phase_command(a, phase) for a, phase in phases if phase != a.linger_phase]


def _select_phase(
    state: State, agents: AgentPool, alloc: Allocation, *, is_in_the_way: bool
) -> LingerPhase:
    if alloc.node not in state.nodes:
        return ""
    agent = find_returned_agent(state, agents, alloc.node)
    report = agent.allocs.get(alloc.id) if agent else None
    if agent and report is None and alloc.id not in agent.removed_allocs:
        return ""  # its machine has rebooted
    if alloc.linger_phase == "serving":
        has_failed = agent and (report is None or report.phase != "running" or report.refuses)
        is_over = has_failed or is_in_the_way or is_superseded(state, alloc)
        return "draining" if is_over else "serving"
    if not may_answer_requests(state, alloc):
        return ""
    # The edge of a node that returns has sent requests to the replica until now.
    return "draining" if agent else alloc.linger_phase
