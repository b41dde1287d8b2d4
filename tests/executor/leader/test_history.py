"""Historical state from a real Raft log: the state at an index equals the state at that time."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.errors import NotFound
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import encode_canonical_spec, spec_hash
from reconciler.ledger.replicated_state import MAX_CACHED_STATES, Ledger, StateHistory, StateMachine
from reconciler.raft.async_replica import RaftReplica
from reconciler.util.clock import FakeClock
from reconciler.versioned_structs import FORMAT
from tests.fsm.machine import make_service
from tests.raft.cluster import ReplicaCluster
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data

SNAPSHOT_THRESHOLD_BYTES = 16 << 10
"""Small enough to cause a snapshot every few deploys."""


async def deploy(ledger: Ledger, number: int, states: dict[int, State]) -> None:
    """Run a complete deploy of one service, recording each intermediate state by index."""
    spec = make_service("web", user=str(number))
    key = spec_hash(spec)

    async def propose(command: c.AnyCommand) -> int:
        index = await ledger.propose_command(command)
        states[index] = ledger.state
        return index

    await propose(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
    record = ledger.state.services.get("web")
    live, last = (record.live, record.last_revision) if record else (0, 0)
    change = ServiceChange(
        service="web",
        action="update" if live else "create",
        spec_hash=key,
        digest="sha256:" + key,
        from_revision=live,
        to_revision=last + 1,
        slots=(ReplicaSlot("node-1"),),
    )
    start_index = await propose(
        c.StartDeploy(changes=(change,), origin=DeployTrigger(), budget_ms=60_000)
    )
    deploy_id, alloc = f"d-{start_index}", f"web-{start_index:06d}"
    await propose(
        c.ScheduleAlloc(alloc=alloc, service="web", node="node-1", slot=0, deploy=deploy_id)
    )
    steps: tuple[tuple[str, str], ...] = (
        ("pending", "starting"),
        ("starting", "running"),
        ("running", "healthy"),
    )
    for was, status in steps:
        await propose(c.SetAllocStatus(alloc=alloc, status=status, was=was))
    await propose(c.CommitDeploy(deploy_id))
    await propose(c.ConfirmDeployRoutes(deploy_id))
    for old in [a for a in ledger.state.allocations.values() if a.status == "stopping"]:
        await propose(c.SetAllocStatus(alloc=old.id, status="stopped", was="stopping"))
    await propose(c.FinishDeploy(deploy_id))
    await propose(c.Trim(ledger.clock.wall_ms() - 60_000))


class HistoryNode:
    """One node with a real log and the real state machine."""

    def __init__(self, cluster: ReplicaCluster) -> None:
        self.clock, self.machine = FakeClock(), StateMachine()
        self.replica = RaftReplica(cluster.settings("node-1"), self.machine)
        self.ledger = Ledger(self.replica, self.machine, self.clock)
        self.history = StateHistory(self.replica)

    async def up(self) -> None:
        await self.replica.start()
        await wait_until(lambda: self.replica.is_leader, "it leads")


async def test_state_at_each_index_matches_recorded_state(tmp_path: Path) -> None:
    cluster, states = ReplicaCluster(tmp_path, 1, SNAPSHOT_THRESHOLD_BYTES), dict[int, State]()
    node = HistoryNode(cluster)
    await node.up()
    try:
        await node.ledger.propose_command(c.InitCluster("test", "t", "0" * 64))
        await node.ledger.propose_command(
            c.RegisterNode(
                name="node-1",
                number=1,
                api="a:1",
                agent="a:2",
                cpu_milli=4000,
                memory_bytes=8_000_000_000,
                format=FORMAT,
            )
        )
        for number in range(30):
            node.clock.advance(10.0)
            await deploy(node.ledger, number, states)
        archived = list((tmp_path / "node-1" / "archive").glob("snapshot-*"))
        assert len(archived) >= 2
        for index in list(states)[::7]:
            assert await node.history.state_at(index) == states[index]
    finally:
        await node.replica.stop()
    restarted = HistoryNode(cluster)
    await restarted.up()
    try:
        for index in list(states)[::37]:
            assert await restarted.history.state_at(index) == states[index]
        # States are cached, up to the cache limit.
        last = await restarted.history.state_at(index)
        assert await restarted.history.state_at(index) is last
        for other in list(states)[:MAX_CACHED_STATES]:
            await restarted.history.state_at(other)
        assert await restarted.history.state_at(index) is not last
    finally:
        await restarted.replica.stop()


async def test_index_before_oldest_retained_is_not_found(tmp_path: Path) -> None:
    cluster, states = ReplicaCluster(tmp_path, 1, SNAPSHOT_THRESHOLD_BYTES), dict[int, State]()
    node = HistoryNode(cluster)
    await node.up()
    try:
        await node.ledger.propose_command(
            c.RegisterNode(
                name="node-1",
                number=1,
                api="a:1",
                agent="a:2",
                cpu_milli=4000,
                memory_bytes=8_000_000_000,
                format=FORMAT,
            )
        )
        for number in range(40):
            await deploy(node.ledger, number, states)
        archive_dir = tmp_path / "node-1" / "archive"
        for path in archive_dir.iterdir():
            path.unlink()
        with pytest.raises(NotFound, match="no longer retained") as caught:
            await node.history.state_at(5)
        oldest = int(str(caught.value).rpartition(" ")[2])
        assert await node.history.state_at(oldest) == states[oldest]
    finally:
        await node.replica.stop()
