"""After a deploy's switch, an old container keeps an ordinary request for up to 60 seconds."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.fsm.state_records import DeployTrigger
from reconciler.fsm.stop_verdict import StopVerdict
from reconciler.language.spec import DEFAULT_STOP_TIMEOUT_MS, ServiceSpec
from tests.executor.world import ExecutorCluster, service, virtual_time_world


def make_web(version: int, **settings: object) -> ServiceSpec:
    defaults = {"image": f"registry/web-{version}:ok", "stop_timeout_ms": DEFAULT_STOP_TIMEOUT_MS}
    return service("web", **defaults | settings)


async def replace_during_request(
    w: ExecutorCluster,
    *,
    is_ordinary: bool = True,
    kind: str = "manual",
    watch_ms: int = 0,
    **settings: object,
) -> str:
    """Replace `web` while it has a request that never ends, and return the old allocation."""
    await w.has_ended(await w.deploy(make_web(1, **settings)))
    (old,) = w.containers()
    node = w.nodes["node-1"]
    node.busy = (w.ledger.state.allocations[old].address,)
    node.busy_with_requests = node.busy if is_ordinary else ()
    deploy = await w.deploy(
        make_web(2, **settings), origin=DeployTrigger(kind=kind), watch_ms=watch_ms
    )
    record = await w.has_ended(deploy, 20)
    assert (record.outcome, record.warnings) == ("deployed", ())
    return old


@pytest.mark.parametrize("ends", [True, False])
async def test_request_outlasts_the_deploy_and_a_new_leader(tmp_path: Path, ends: bool) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        old = await replace_during_request(w)
        await w.unlead()
        w.lead()
        await asyncio.sleep(30)
        assert old in w.containers()
        (cluster,) = build_edge_routing_table(w.ledger.state).clusters
        assert [item.alloc for item in cluster.endpoints if item.draining] == [old]
        if ends:
            w.nodes["node-1"].busy_with_requests = ()
        await w.until(lambda state: state.allocations[old].is_gone, 5 if ends else 25)
        assert old not in w.containers()


async def test_stop_after_a_long_request_records_its_verdict(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        old = await replace_during_request(w)
        node = w.nodes["node-1"]
        stop = node.runtime.stop
        verdict = StopVerdict("exit", 0, 1500)

        async def stop_cleanly(alloc: str, grace_s: float) -> ContainerExit:
            await stop(alloc, grace_s)
            return ContainerExit(0, oom=False, stop_verdict=verdict)

        node.runtime.stop = stop_cleanly
        node.busy_with_requests = ()
        state = await w.until(lambda state: state.allocations[old].is_gone, 5)
        assert state.allocations[old].stop_verdict == verdict


@pytest.mark.parametrize(
    "case",
    [
        {"is_ordinary": False},
        {"kind": "rollback"},
        {"stop_timeout_ms": 12_000},
        {"strategy": "rolling"},
        {"strategy": "recreate"},
    ],
    ids=str,
)
async def test_other_stops_keep_their_limit(tmp_path: Path, case: dict) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        assert await replace_during_request(w, **case) not in w.containers()


async def test_extra_time_ends_only_for_a_container_that_needs_the_room(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        third = w.ledger.state.nodes["node-1"].memory_bytes // 3
        old = await replace_during_request(w, memory_bytes=third)
        await w.has_ended(await w.deploy(service("small", memory_bytes=third // 2)))
        assert old in w.containers()
        deploy = await w.has_ended(await w.deploy(service("large", memory_bytes=third)), 5)
        assert deploy.outcome == "deployed"
        assert old not in w.containers()


async def test_standby_is_spared_only_while_it_has_a_request(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, nodes=1) as w:
        old = await replace_during_request(w, watch_ms=300_000)
        await w.until(lambda state: state.allocations[old].linger_phase == "finishing", 15)
        w.nodes["node-1"].busy_with_requests = ()
        state = await w.until(lambda state: not state.allocations[old].linger_phase, 5)
        assert state.allocations[old].standby
