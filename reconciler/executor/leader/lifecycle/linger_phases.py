"""Choose the next phase of each replica that lingers, from the state and the reports."""

from __future__ import annotations

from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.fsm import commands as c
from reconciler.fsm.allocation_index import find_active_allocs_of_services
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, LingerPhase
from reconciler.language.spec import DEFAULT_STOP_TIMEOUT_MS
from reconciler.plan.lingering import is_superseded, may_finish_requests, select_ids_in_the_way


def build_phase_command(alloc: Allocation, phase: LingerPhase) -> c.SetAllocStatus:
    return c.SetAllocStatus(
        alloc=alloc.id, status=alloc.status, was=alloc.status, linger_phase=phase
    )


def find_returned_agent(state: State, agents: AgentPool, node: str) -> AgentConnection | None:
    """Return a node's agent if it is connected, and route changes wait for its edge."""
    is_up = node in state.nodes and state.nodes[node].status != "down"
    return agents.get_if_connected(node) if is_up else None


def list_phase_changes(state: State, agents: AgentPool) -> list[c.SetAllocStatus]:
    """Return the commands that are due, except those that end a drain."""
    lost = state.lingering_allocs()
    in_the_way = select_ids_in_the_way(state)
    phases = ((a, _select_phase(state, agents, a, is_in_the_way=a.id in in_the_way)) for a in lost)
    return [build_phase_command(a, phase) for a, phase in phases if phase != a.linger_phase]


def list_standby_changes(state: State, requested: set[str], now_ms: int) -> list[c.SetAllocStatus]:
    """Return the commands that tell the standbys' nodes whether to spare their connections.

    `requested` are the addresses with ordinary requests. Short requests cause no log entry.
    """
    deploys = state.deploys_in_post_deploy_watch()
    services = {change.service for deploy in deploys for change in deploy.changes}
    commands = []
    for alloc in find_active_allocs_of_services(state.allocations, services):
        live = state.live_revision(alloc.service)
        if not alloc.standby or live is None:
            continue
        is_finishing = (
            alloc.address in requested
            and (alloc.linger_phase or now_ms - live.at_ms >= DEFAULT_STOP_TIMEOUT_MS)
            and may_finish_requests(state, alloc, now_ms)
        )
        if bool(is_finishing) != bool(alloc.linger_phase):
            commands.append(build_phase_command(alloc, "finishing" if is_finishing else ""))
    return commands


def _select_phase(
    state: State, agents: AgentPool, alloc: Allocation, *, is_in_the_way: bool
) -> LingerPhase:
    if alloc.node not in state.nodes:
        return ""
    agent = find_returned_agent(state, agents, alloc.node)
    report = agent.allocs.get(alloc.id) if agent else None
    if agent and report is None and alloc.id not in agent.removed_allocs:
        return ""  # its machine has rebooted
    if alloc.linger_phase == "finishing":
        return "" if state.nodes[alloc.node].status == "down" else "finishing"
    if alloc.linger_phase == "serving":
        has_failed = agent and (report is None or report.phase != "running" or report.refuses)
        is_over = has_failed or is_in_the_way or is_superseded(state, alloc)
        return "draining" if is_over else "serving"
    # The edge of a node that returns has sent requests to the replica until now.
    return "draining" if agent else alloc.linger_phase
