"""A node below the oldest supported version gets no work, and blocks none."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.nodes.control_loops import NodeVersionRecorder
from reconciler.executor.leader.volumes.new_volume_restores import restore_new_volumes
from reconciler.executor.rpc.messages import AgentReport, AgentRequest, NodeInventory, SessionHello
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import BackupStore, EncryptedText, VolumeRecord, VolumeRecovery
from reconciler.language.spec import Volume
from reconciler.versioned_structs import FORMAT, OLDEST_PEER_FORMAT, copy_shared_fields
from tests.executor.world import ExecutorCluster, service, virtual_time_world


@contextlib.asynccontextmanager
async def versioned_world(directory: Path) -> AsyncIterator[ExecutorCluster]:
    """Yield a cluster whose leader records the versions that its agents report."""
    async with virtual_time_world(directory) as w, asyncio.TaskGroup() as group:
        recorder = group.create_task(NodeVersionRecorder(w.ledger, w.links).run(1))
        yield w
        recorder.cancel()


async def restart_with_format(w: ExecutorCluster, name: str, format_: int) -> list[AgentRequest]:
    """Restart an agent as that of an earlier release, and return the requests that it receives."""
    node = w.nodes[name]
    await node.down()
    await node.up()
    serve = node.server._serve_session
    received: list[AgentRequest] = []

    async def record(requests: AsyncIterator[AgentRequest]) -> AsyncIterator[AgentRequest]:
        async for request in requests:
            received.append(request)
            yield request

    async def serve_as_earlier_release(
        requests: AsyncIterator[AgentRequest], context: Any
    ) -> AsyncIterator[AgentReport]:
        async for report in serve(record(requests), context):
            if isinstance(report, NodeInventory):
                yield replace(report, format=format_, version=f"0.{format_}.0")
            else:
                yield report

    node.server._serve_session = serve_as_earlier_release
    return received


def list_healthy_nodes(w: ExecutorCluster, name: str) -> list[str]:
    allocs = w.ledger.state.active_allocs_of_service(name)
    return sorted(alloc.node for alloc in allocs if alloc.status == "healthy")


async def test_running_node_below_the_floor_gets_no_work_until_it_is_upgraded(
    tmp_path: Path,
) -> None:
    async with versioned_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web", replicas=3)))
        assert "node-3" in list_healthy_nodes(w, "web")
        received = await restart_with_format(w, "node-3", OLDEST_PEER_FORMAT - 1)

        state = await w.until(lambda state: not state.nodes["node-3"].is_schedulable)
        assert state.nodes["node-3"].status == "ready", "its singletons may still run"
        assert "0.17.0" in state.nodes["node-3"].fault
        state = await w.until(lambda state: state.nodes["node-3"].status == "down")
        assert state.nodes["node-3"].version == "0.17.0"
        await w.until(lambda _: len(list_healthy_nodes(w, "web")) == 3)
        assert "node-3" not in list_healthy_nodes(w, "web")
        assert {type(request) for request in received} == {SessionHello}

        await restart_with_format(w, "node-3", FORMAT)
        await w.until(lambda state: state.nodes["node-3"].is_schedulable)
        await w.until(lambda state: state.nodes["node-3"].format == FORMAT)


async def test_node_at_the_floor_gets_work(tmp_path: Path) -> None:
    async with versioned_world(tmp_path) as w:
        await restart_with_format(w, "node-3", OLDEST_PEER_FORMAT)
        await w.until(lambda state: state.nodes["node-3"].format == OLDEST_PEER_FORMAT)
        await w.has_ended(await w.deploy(service("web", replicas=3)))
        assert list_healthy_nodes(w, "web") == ["node-1", "node-2", "node-3"]


@pytest.mark.parametrize("format_", [1, 5, OLDEST_PEER_FORMAT - 1])
async def test_dead_node_below_the_floor_is_healed_around_and_removed(
    tmp_path: Path, format_: int
) -> None:
    async with versioned_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web", replicas=3)))
        await w.nodes["node-3"].down()
        await w.links.wait_until(lambda: not w.links["node-3"].connected)
        fields = copy_shared_fields(w.ledger.state.nodes["node-3"], c.RegisterNode, "format")
        await w.ledger.propose_command(c.RegisterNode(format=format_, **fields))

        await w.until(lambda state: state.nodes["node-3"].status == "down")
        await w.until(lambda _: len(list_healthy_nodes(w, "web")) == 3)
        deploy = await w.has_ended(await w.deploy(service("api", stop_signal="SIGINT")))
        assert deploy.committed
        await w.ledger.propose_command(c.RemoveNode("node-3", by="ada"))
        assert sorted(w.ledger.state.nodes) == ["node-1", "node-2"]


async def test_deploy_that_a_replay_gate_keeps_from_restoring_a_volume_names_the_node(
    tmp_path: Path,
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.unlead()
        await w.nodes["node-3"].down()
        state = w.ledger.state
        dead = replace(state.nodes["node-3"], status="down", format=10, version="0.10.0")
        w.replica.machine.state = replace(
            state,
            nodes=state.nodes | {"node-3": dead},
            store=BackupStore(location="/backups", password=EncryptedText(b"", b"")),
            volumes={"data": VolumeRecord(name="data", recovery=VolumeRecovery(status="held"))},
        )
        w.restore_volumes = partial(restore_new_volumes, None)
        w.lead()
        volume = Volume(name="data", path="/data", size_bytes=1_000_000)
        deploy = await w.has_ended(await w.deploy(service("db", volumes=(volume,))))
        assert "mill remove node-3" in deploy.failure.reason
        assert w.ledger.state.volumes["data"].is_held
