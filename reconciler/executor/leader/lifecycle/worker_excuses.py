"""Find the faults of the cluster during which a watch ignores a worker's failures.

There are two: a fault of the worker's own node, and a service of its stack that went down with its
node. A service that fails by itself excuses nothing, because the commit may have caused that.
"""

from __future__ import annotations

from collections.abc import Collection

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.nodes.cluster_faults import describe_builder_fault
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.plan.dependency_order import is_meant_to_run
from reconciler.plan.missing_containers import MISSING_CONTAINER_REASONS
from reconciler.plan.serving import has_confirmed_replica
from reconciler.plan.worker_failures import list_replicas

MAX_REPORT_AGE_S = 5.0
"""Longer than the interval of heartbeats, and shorter than three crashes with their backoff."""


def list_services_of_stack(state: State, deploy: Deploy) -> list[str]:
    """Return the services that should run, of a deploy's git source or else of its manifest."""
    names = {change.service for change in deploy.changes}
    owners = {change.owner for change in deploy.changes} & state.sources.keys()
    names.update(name for name, service in state.services.items() if service.owner in owners)
    for stack in (*state.stacks, deploy.stack):
        if stack is not None and not names.isdisjoint(stack.workloads):
            names.update(stack.workloads)
    return sorted(name for name in names if is_meant_to_run(state, name))


def has_node_fault(state: State, agents: AgentPool, name: str) -> bool:
    """Return True if mill has diagnosed a fault of a node that can make its containers fail."""
    node = state.nodes.get(name)
    return bool((node and node.fault) or describe_builder_fault(agents, name))


def list_services_down_with_node(
    state: State, agents: AgentPool, deploy: Deploy, recorded: Collection[str]
) -> tuple[str, ...]:
    """Return the services of a deploy's stack that went down with their node, and are not healthy
    again. Once a node is back, only `recorded` still says why its services are down.
    """
    return tuple(
        name
        for name in list_services_of_stack(state, deploy)
        if not has_confirmed_replica(state, name, lambda alloc: _is_reported_well(agents, alloc))
        if name in recorded or _has_lost_node(state, agents, name)
    )


def may_have_unnoticed_outage(state: State, agents: AgentPool, deploy: Deploy) -> bool:
    """Return True if a service of the stack runs only on nodes that have just stopped reporting.

    After a power cut, a worker can fail three times before the node counts as unresponsive.
    """
    for name in list_services_of_stack(state, deploy):
        nodes = {alloc.node for alloc in list_replicas(state, name) if alloc.status == "healthy"}
        if nodes and not any(_is_reporting(agents, node) for node in nodes):
            return True
    return False


def _is_reporting(agents: AgentPool, node: str) -> bool:
    agent = agents.get_if_connected(node)
    return agent is not None and agent.silence_s <= MAX_REPORT_AGE_S


def _is_reported_well(agents: AgentPool, alloc: Allocation) -> bool:
    return _is_reporting(agents, alloc.node) and agents.get_condition(alloc) == "well"


def _has_lost_node(state: State, agents: AgentPool, service: str) -> bool:
    """Return True if a node has failed or shut down under the replicas that served last."""
    allocs = [a for a in find_allocs_of_service(state.allocations, service) if a.healthy_ms]
    last = [alloc for alloc in allocs if alloc.live]
    last = last or sorted(allocs, key=lambda alloc: alloc.healthy_ms)[-1:]
    return any(_is_hit_by_node(state, agents, alloc) for alloc in last)


def _is_hit_by_node(state: State, agents: AgentPool, alloc: Allocation) -> bool:
    node = state.nodes.get(alloc.node)
    agent = agents.get(alloc.node)
    if node is None or (agent and agent.silence_s > agents.timings.silence_timeout_s):
        return True
    if alloc.status == "healthy":
        return False
    return (
        alloc.status == "lost"
        or alloc.reason in MISSING_CONTAINER_REASONS
        or node.status != "ready"
        or has_node_fault(state, agents, alloc.node)
    )
