"""Choose the node for a run. A dead node stays `ready` for a while, so those that answer win."""

from __future__ import annotations

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.fsm.state import State
from reconciler.language.spec import TaskSpec
from reconciler.plan.capacity import find_node_for_task_run
from reconciler.plan.placement import CapacityShortage


def find_answering_node(
    state: State, agents: AgentPool, spec: TaskSpec, digest: str, excluded_node: str = ""
) -> str | None:
    """Return a node for a run whose agent answers, or None."""
    excluded = agents.list_silent_nodes() | {excluded_node}
    node = find_node_for_task_run(
        state, spec, digest, excluded, agents.list_last_choices(spec, digest)
    )
    return node if isinstance(node, str) else None


def choose_node_for_run(
    state: State, agents: AgentPool | None, spec: TaskSpec, digest: str, excluded_node: str = ""
) -> str | CapacityShortage:
    """Return a node for a run, or the shortage that prevents its placement.

    A silent node is the last choice, because its agent may only be restarting.
    """
    node = find_answering_node(state, agents, spec, digest, excluded_node) if agents else None
    return node or find_node_for_task_run(state, spec, digest, {excluded_node})
