"""How much work Raft does in a cluster with learners, counted in messages and ticks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.raft import messages
from reconciler.raft.consensus import RaftNode
from reconciler.raft.pysyncobj_adapter import RaftPeer
from reconciler.raft.settings_and_members import AddLearner, RaftTimings
from reconciler.raft.transport import PING
from tests.raft.applied import wait_applied
from tests.raft.cluster import ReplicaCluster
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

VOTERS, LEARNERS = ("node-1", "node-2", "node-3"), ("node-4", "node-5", "node-6")
SLOW_TIMINGS = RaftTimings(election_min_s=1.2, election_max_s=2.0, heartbeat_s=0.1, step_down_s=5.0)
"""A busy machine must not cause an election, whose messages would be counted."""


class RaftWork:
    """The ticks of each node, and the messages that it has received, by kind."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()

    def record_message(self, node: str, message: messages.RaftMessage) -> None:
        if isinstance(message, messages.AppendEntries):
            self.counts[node, "entries" if message.entries else "heartbeat"] += 1
        elif message == PING:
            self.counts[node, "ping"] += 1


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> RaftWork:
    work, receive, tick = RaftWork(), RaftNode.receive, RaftNode.doTick

    def count_message(raft: RaftNode, peer: RaftPeer, message: messages.RaftMessage) -> None:
        work.record_message(raft.members.me, message)
        receive(raft, peer, message)

    def count_tick(raft: RaftNode, wait_s: float) -> None:
        work.counts[raft.members.me, "tick"] += 1
        tick(raft, wait_s)

    monkeypatch.setattr(RaftNode, "receive", count_message)
    monkeypatch.setattr(RaftNode, "doTick", count_tick)
    return work


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ReplicaCluster]:
    cluster = ReplicaCluster(tmp_path, len(VOTERS) + len(LEARNERS), timing=SLOW_TIMINGS)
    cluster.bootstrap_members = cluster.members[: len(VOTERS)]
    try:
        await cluster.start()
        leader = await cluster.wait_for_leader()
        for member in cluster.members[len(VOTERS) :]:
            await leader.change_membership(AddLearner(member))
        await cluster.wait_for_agreement()
        await wait_until(
            lambda: all(
                len(replica._engine.raft.connected_peers) == len(cluster.members) - 1
                for replica in cluster.replicas.values()
            ),
            "connections between all members",
        )
        yield cluster
    finally:
        await cluster.stop()


async def test_idle_follower_wakes_for_heartbeats_and_not_for_each_peer(
    work: RaftWork, cluster: ReplicaCluster
) -> None:
    voter = next(name for name in VOTERS if not cluster.replicas[name].is_leader)
    work.counts.clear()
    await wait_until(lambda: work.counts[voter, "heartbeat"] >= 30, "30 heartbeats")
    counts = work.counts.copy()
    assert counts[voter, "tick"] < 45
    for learner in LEARNERS:
        assert 1 <= counts[learner, "heartbeat"] <= 8
        assert counts[learner, "tick"] < 25
        assert counts[learner, "ping"] <= 3  # from the leader; each peer would add three more


async def test_learners_get_entries_in_batches_and_follow_a_new_leader(
    work: RaftWork, cluster: ReplicaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.raft.replication.LEARNER_BATCH_INTERVAL_S", 0.5)
    leader = await cluster.wait_for_leader()
    work.counts.clear()
    for number in range(40):
        await leader.propose(b"%d" % number)
    assert len(await cluster.wait_for_agreement()) == 40
    assert all(work.counts[learner, "entries"] < 20 for learner in LEARNERS)

    await cluster.stop(cluster.name_of(await cluster.wait_for_leader()))
    leader = await cluster.wait_for_leader()
    index, _ = await leader.propose(b"after")
    await asyncio.gather(*(wait_applied(cluster.replicas[name], index, 30) for name in LEARNERS))
    assert {cluster.replicas[name].leader for name in LEARNERS} == {cluster.name_of(leader)}
