"""Helpers for draining nodes and for checking the invariants of a drain."""

from __future__ import annotations

import asyncio

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.requests import NodeDrainProgress
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation
from reconciler.ledger.replicated_state import StateMachine
from tests.executor.world import ExecutorCluster
from tests.executor.world import slow_start_service as service

DRAIN_TIMEOUT_MS = 120_000


async def drain_node(
    w: ExecutorCluster, name: str, timeout_ms: int = DRAIN_TIMEOUT_MS
) -> list[NodeDrainProgress]:
    return [step async for step in NodeOperations(w.ledger).drain(name, timeout_ms)]


async def deploy_baseline(w: ExecutorCluster) -> None:
    ended = await w.has_ended(
        await w.deploy(service("web", replicas=3), service("api", replicas=2), service("db"))
    )
    assert ended.outcome == "deployed"


def live_allocs(state: State, name: str) -> list[Allocation]:
    return [a for a in state.active_allocs_of_service(name) if a.live]


def fail_probes(w: ExecutorCluster, name: str, *nodes: str) -> None:
    """Make the service fail its health probes on the given nodes."""
    for node in nodes:
        w.nodes[node].runtime.failing_probes.add(name)


def min_serving_endpoints(w: ExecutorCluster, since: int) -> dict[str, int]:
    """Return each service's lowest number of serving endpoints, checked after every log entry from
    index `since`.
    """
    machine, fewest = StateMachine(), dict[str, int]()
    for index, entry in enumerate(w.replica.entries, 1):
        machine.apply(index, entry)
        if index >= since:
            for cluster in build_edge_routing_table(machine.state).clusters:
                serving = sum(not e.draining for e in cluster.endpoints)
                previous = fewest.get(cluster.service, serving)
                fewest[cluster.service] = min(serving, previous)
    return fewest


async def wait_until_settled(w: ExecutorCluster) -> None:
    """Wait until nothing is starting or stopping, and each slot has exactly one live, running
    allocation.
    """

    def is_settled(state: State) -> bool:
        slots = sorted((a.service, a.slot) for a in state.allocations.values() if a.live)
        desired = [
            (name, slot)
            for name in sorted(state.services)
            for slot in range(state.live_spec(name).replicas)
        ]
        return slots == desired and all(
            (a.live and a.status == "healthy") or a.status in ENDED_STATUSES
            for a in state.allocations.values()
        )

    async with asyncio.timeout(60):
        await w.ledger.wait_until(is_settled)
        while set(w.containers()) != {a.id for a in w.ledger.state.allocations.values() if a.live}:
            await asyncio.sleep(0.01)
    assert is_settled(w.ledger.state)
