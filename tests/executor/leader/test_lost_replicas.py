"""A silent node's replica is the last resort of its service until its replacement is healthy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from reconciler.edge.routing_table import build_edge_routing_table, exclude_endpoints_in_networks
from reconciler.executor.leader.control_loops import HISTORY_RETENTION_MS, trim_history_command
from reconciler.executor.rpc.messages import LinkReport
from reconciler.fsm.state import State
from reconciler.plan.lingering import list_drained_addresses
from tests.executor.world import ExecutorCluster, service, slow_start_service, virtual_time_world


def list_routed(state: State, unreachable: str = "") -> list[str]:
    networks = frozenset([unreachable] if unreachable else [])
    table = exclude_endpoints_in_networks(build_edge_routing_table(state), networks)
    return [
        item.alloc for cluster in table.clusters for item in cluster.endpoints if not item.draining
    ]


@asynccontextmanager
async def absent_agent(
    directory: Path, nodes: int, **settings: object
) -> AsyncIterator[tuple[ExecutorCluster, str]]:
    """Yield a cluster and the replica of `web` on `node-1`, whose agent has been marked down.

    Other nodes reach that machine. On them, `web` does not become healthy.
    """
    async with virtual_time_world(directory, nodes=nodes) as w:
        await w.has_ended(await w.deploy(slow_start_service("web", **settings)))
        (old,) = (alloc for alloc, node in w.containers().items() if node == "node-1")
        for name in w.nodes.keys() - {"node-1"}:
            w.nodes[name].links = LinkReport(reached=("node-1",))
            w.nodes[name].runtime.failing_probes.add("web")
        await w.nodes["node-1"].down()
        await w.until(lambda state: state.nodes["node-1"].status == "down")
        yield w, old


async def test_replica_serves_until_its_replacement_is_healthy_and_then_drains(
    tmp_path: Path,
) -> None:
    async with absent_agent(tmp_path, 2, stop_timeout_ms=30_000) as (w, old):
        state = await w.until(lambda state: len(state.allocations) == 2)
        address = state.allocations[old].address
        assert list_routed(state) == [old]
        assert list_routed(state, unreachable=f"{address}/32") == []
        await w.nodes["node-1"].up()
        await w.until(lambda state: state.nodes["node-1"].status == "ready")
        await asyncio.sleep(3)
        assert list_routed(w.ledger.state) == [old]
        w.nodes["node-1"].busy = (address,)
        w.nodes["node-2"].runtime.failing_probes.clear()
        await w.until(lambda state: list_routed(state) != [old])
        await asyncio.sleep(3)
        assert old in w.containers()
        w.nodes["node-1"].busy = ()
        state = await w.until(lambda state: state.allocations[old].is_gone, 5)
        assert list(w.containers()) == list_routed(state) != [old]


async def test_replaced_replica_loses_its_callers_and_drains_again_when_its_agent_returns(
    tmp_path: Path,
) -> None:
    async with absent_agent(tmp_path, 2, stop_timeout_ms=30_000) as (w, old):
        w.nodes["node-2"].runtime.failing_probes.clear()
        state = await w.until(lambda state: bool(list_drained_addresses(state)))
        await asyncio.sleep(40)
        w.nodes["node-1"].busy = (state.allocations[old].address,)
        await w.nodes["node-1"].up()
        await w.until(lambda state: state.nodes["node-1"].status == "ready")
        await asyncio.sleep(3)
        assert old in w.containers()
        await w.until(lambda state: state.allocations[old].is_gone)
        assert old not in w.containers()


@pytest.mark.parametrize(("strategy", "runs_twice"), [("auto", True), ("recreate", False)])
async def test_replica_stops_before_its_replacement_only_if_it_cannot_run_twice(
    tmp_path: Path, strategy: str, runs_twice: bool
) -> None:
    async with absent_agent(tmp_path, 1, strategy=strategy) as (w, old):
        assert await has_overlap_after_return(w, old) == runs_twice


async def test_replica_stops_first_if_its_node_has_no_memory_for_both(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path / "empty", nodes=1) as w:
        memory_bytes = w.ledger.state.nodes["node-1"].memory_bytes * 2 // 3
    async with absent_agent(tmp_path, 1, memory_bytes=memory_bytes) as (w, old):
        assert not await has_overlap_after_return(w, old)


async def has_overlap_after_return(w: ExecutorCluster, old: str) -> bool:
    """Return whether the old container still ran when its replacement was recorded as starting."""
    w.nodes["node-1"].busy = (w.ledger.state.allocations[old].address,)
    await w.nodes["node-1"].up()
    await w.until(lambda state: any(a.started_ms for a in state.active_allocs_of_service("web")))
    has_overlap = old in w.containers()
    await w.until(lambda state: state.allocations[old].is_gone and bool(list_routed(state)))
    return has_overlap


@pytest.mark.parametrize("change", ["scale to zero", "remove"])
async def test_switch_ends_the_last_resort(tmp_path: Path, change: str) -> None:
    async with absent_agent(tmp_path, 2) as (w, _):
        if change == "remove":
            deploy = await w.deploy(remove=("web",))
        else:
            deploy = await w.deploy(service("web", replicas=0))
        state = await w.until(lambda state: state.deploys[deploy].committed)
        assert list_routed(state) == []


async def test_replica_gets_no_traffic_beside_a_healthy_one(tmp_path: Path) -> None:
    async with absent_agent(tmp_path, 2, replicas=2) as (w, old):
        (routed,) = list_routed(w.ledger.state)
        assert routed != old


@pytest.mark.parametrize("settings", [{"singleton": True}, {"port": None}])
async def test_singleton_or_worker_is_no_last_resort(tmp_path: Path, settings: dict) -> None:
    async with absent_agent(tmp_path, 1, **settings) as (w, old):
        assert w.ledger.state.allocations[old].is_gone


async def test_last_resort_outlasts_the_retention_of_history(tmp_path: Path) -> None:
    async with absent_agent(tmp_path, 2) as (w, old):
        state = await w.until(lambda state: bool(state.nodes["node-1"].reached_by))
        later_ms = state.time_ms + 2 * HISTORY_RETENTION_MS
        await w.ledger.propose_command(trim_history_command(state, later_ms))
        assert list_routed(w.ledger.state) == [old]
