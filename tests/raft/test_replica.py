"""Raft replicas: writes, reads, leadership and shutdown."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.raft import journal, snapshot
from reconciler.raft.async_replica import (
    MAX_PENDING_PROPOSALS,
    CommandTooLargeError,
    LogBusyError,
    LogCorruptError,
    LogFailedError,
    NoQuorumError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftReplica,
)
from reconciler.raft.messages import MAX_COMMAND_BYTES
from reconciler.raft.settings_and_members import RaftTimings
from tests.raft.applied import wait_applied
from tests.raft.cluster import ReplicaCluster, running_cluster
from tests.raft.member import RecordingMachine
from tests.support.wait import wait_until


async def test_three_replicas_apply_the_same_commands_in_the_same_order(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        # Until they have heard from the leader, they may still elect another.
        await wait_until(lambda: all(item.leader for item in cluster.followers()), "all follow")
        results = await asyncio.gather(*(leader.propose(b"%d" % n) for n in range(100)))
        assert sorted(result for _, result in results) == list(range(1, 101))
        assert sorted(await cluster.wait_for_agreement()) == sorted(b"%d" % n for n in range(100))


async def test_propose_returns_own_result_after_local_apply(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        for number in range(1, 20):
            index, result = await leader.propose(b"one more")
            assert result == number
            assert leader.applied_index >= index


async def test_follower_rejects_requests_and_names_leader(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        name = cluster.name_of(leader)
        follower = cluster.followers()[0]
        await wait_until(lambda: follower.leader == name, "the follower knows the leader")
        with pytest.raises(NotLeaderError) as caught:
            await follower.propose(b"x")
        assert caught.value.leader == name
        with pytest.raises(NotLeaderError):
            await follower.read_index()
        assert await cluster.wait_for_agreement() == []


async def test_single_replica_commits(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_leader()
        assert (await leader.propose(b"alone"))[1] == 1
        assert await leader.read_index() == leader.applied_index


async def test_follower_learns_of_commit_before_next_heartbeat(tmp_path: Path) -> None:
    # Await 20 sequential commits on both followers. If they relied on heartbeats, the median wait
    # would be half a second, far more than a busy machine causes.
    slow = RaftTimings(
        election_min_s=4, election_max_s=6, heartbeat_s=1, step_down_s=5, silence_s=8
    )
    async with running_cluster(tmp_path, 3, timing=slow) as cluster:
        leader = await cluster.wait_for_leader()
        followers = cluster.followers()
        await leader.propose(b"warm")
        loop = asyncio.get_running_loop()
        waits = []
        for _ in range(20):
            index, _ = await leader.propose(b"x")
            started = loop.time()
            await asyncio.gather(*(wait_applied(item, index, 10.0) for item in followers))
            waits.append(loop.time() - started)
        assert sorted(waits)[10] < 0.3 * slow.heartbeat_s


async def test_on_applied_is_called_in_the_loop_on_every_node(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        loop = asyncio.get_running_loop()
        seen: dict[str, list[int]] = {name: [] for name in cluster.replicas}
        for name, replica in cluster.replicas.items():

            def record(index: int, name: str = name) -> None:
                assert asyncio.get_running_loop() is loop
                seen[name].append(index)

            replica.add_applied_callback(record)
        index, _ = await (await cluster.wait_for_leader()).propose(b"x")
        await wait_until(
            lambda: all(index in item or max(item, default=0) >= index for item in seen.values()),
            "all were told",
        )
        assert all(item == sorted(item) for item in seen.values())


async def test_graceful_stop_transfers_leadership(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(b"before")
        await cluster.wait_for_agreement()
        term = leader.term
        name = cluster.name_of(leader)
        changes: list[tuple[bool, int]] = []
        leader.add_leadership_callback(lambda leading, term: changes.append((leading, term)))
        await cluster.stop(name)
        assert [leading for leading, _ in changes] == [False]
        successor = await cluster.wait_for_leader()
        assert successor.term == term + 1, "by transfer, without a second election"
        await successor.propose(b"after")
        assert await cluster.wait_for_agreement() == [b"before", b"after"]


async def test_leader_without_quorum_steps_down_and_rejects_requests(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(b"whole")
        others = [name for name, item in cluster.replicas.items() if item is not leader]
        await cluster.stop(*others)
        if leader.is_leader:
            with pytest.raises((OutcomeUnknownError, NotLeaderError)):
                await leader.propose(b"alone")
        await wait_until(lambda: not leader.is_leader, "it steps down")
        with pytest.raises(NotLeaderError):
            await leader.propose(b"later")
        with pytest.raises((NotLeaderError, NoQuorumError)):
            await leader.read_index()
        await cluster.start(others[0])
        successor = await cluster.wait_for_leader()
        await successor.propose(b"again")
        commands = await cluster.wait_for_agreement()
        assert [item for item in commands if item != b"alone"] == [b"whole", b"again"]


async def test_reads_see_all_earlier_writes(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        for _ in range(20):
            index, _ = await leader.propose(b"x")
            reads = await asyncio.gather(*(leader.read_index() for _ in range(10)))
            assert min(reads) >= index
        assert await leader.confirm_leader() == leader.term


async def test_state_survives_restart(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        for number in range(20):
            await (await cluster.wait_for_leader()).propose(b"%d" % number)
        await cluster.stop()
        await cluster.start()
        await (await cluster.wait_for_leader()).propose(b"last")
        assert await cluster.wait_for_agreement() == [
            *(b"%d" % number for number in range(20)),
            b"last",
        ]


@pytest.mark.slow
async def test_empty_follower_catches_up_by_snapshot_while_cluster_serves(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3, snapshot_bytes=64 << 10) as cluster:
        leader = await cluster.wait_for_leader()
        absent = next(name for name, item in cluster.replicas.items() if item is not leader)
        await cluster.stop(absent)
        for _ in range(20):
            await asyncio.gather(*(leader.propose(bytes(1000)) for _ in range(32)))
        leader_name = cluster.name_of(leader)
        assert (tmp_path / leader_name / snapshot.SNAPSHOT_FILE).exists()

        def journal_size() -> int:  # preallocated space is zeros
            return len((tmp_path / leader_name / journal.JOURNAL_FILE).read_bytes().rstrip(b"\0"))

        await wait_until(lambda: journal_size() < 20 * 32 * 1000, "the journal is cut")
        await cluster.start(absent)
        follower = cluster.replicas[absent]
        applied_indexes: list[int] = []
        follower.add_applied_callback(applied_indexes.append)
        index, _ = await leader.propose(b"served")
        await wait_applied(follower, index, 30.0)
        assert (tmp_path / absent / snapshot.SNAPSHOT_FILE).exists()
        assert applied_indexes
        assert len(await cluster.wait_for_agreement()) == 20 * 32 + 1
        await cluster.stop()
        await cluster.start()
        await cluster.wait_for_leader()
        assert len(await cluster.wait_for_agreement()) == 20 * 32 + 1


async def test_command_at_size_limit_commits_and_larger_one_is_rejected(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(bytes(MAX_COMMAND_BYTES))
        with pytest.raises(CommandTooLargeError):
            await leader.propose(bytes(MAX_COMMAND_BYTES + 1))
        assert [len(command) for command in await cluster.wait_for_agreement()] == [
            MAX_COMMAND_BYTES
        ]


async def test_corrupt_journal_fails_startup_with_file_and_offset(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        await (await cluster.wait_for_leader()).propose(b"x")
    file = tmp_path / "node-1" / journal.JOURNAL_FILE
    data = bytearray(file.read_bytes())
    data[30] ^= 1
    file.write_bytes(data)
    replica = RaftReplica(cluster.settings("node-1"), RecordingMachine())
    with pytest.raises(LogCorruptError) as caught:
        await replica.start()
    assert caught.value.path == str(file)
    assert caught.value.offset_bytes == 11
    assert caught.value.hint
    file.write_bytes(bytes(data[:30]) + bytes([data[30] ^ 1]) + bytes(data[31:]))
    replica = RaftReplica(cluster.settings("node-1"), RecordingMachine())
    await replica.start()
    await replica.stop()


async def test_corrupt_or_missing_snapshot_fails_startup(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, snapshot_bytes=1000) as cluster:
        for _ in range(30):
            await (await cluster.wait_for_leader()).propose(bytes(100))
    file = tmp_path / "node-1" / snapshot.SNAPSHOT_FILE
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)
    with pytest.raises(LogCorruptError, match=snapshot.SNAPSHOT_FILE):
        await RaftReplica(cluster.settings("node-1"), RecordingMachine()).start()
    file.unlink()
    with pytest.raises(LogCorruptError, match="missing"):
        await RaftReplica(cluster.settings("node-1"), RecordingMachine()).start()


async def test_second_replica_cannot_open_locked_directory(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        with pytest.raises(LogFailedError, match="another process"):
            await RaftReplica(cluster.settings("node-1"), RecordingMachine()).start()


async def test_port_in_use_fails_startup(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        (tmp_path / "other").mkdir()
        other = ReplicaCluster(tmp_path / "other", 0)
        other.members = cluster.members
        with pytest.raises(LogFailedError, match="cannot listen"):
            await RaftReplica(other.settings("node-1"), RecordingMachine()).start()


async def test_proposals_beyond_pending_limit_are_rejected_immediately(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_leader()
        proposals = [leader.propose(b"x") for _ in range(MAX_PENDING_PROPOSALS + 10)]
        results = await asyncio.gather(*proposals, return_exceptions=True)
        rejected = [item for item in results if isinstance(item, LogBusyError)]
        assert len(rejected) == 10
        assert len(await cluster.wait_for_agreement()) == MAX_PENDING_PROPOSALS
        await leader.propose(b"room again")


class RaisingMachine(RecordingMachine):
    """A state machine that violates its contract by raising from `apply`."""

    def apply(self, index: int, command: bytes) -> object:
        if command == b"bad":
            raise ZeroDivisionError
        return super().apply(index, command)


async def test_exception_in_raft_thread_is_fatal_to_replica(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 1)
    replica = RaftReplica(cluster.settings("node-1"), RaisingMachine())
    await replica.start()
    await wait_until(lambda: replica.is_leader, "a leader")
    await replica.propose(b"good")
    with pytest.raises(OutcomeUnknownError):
        await replica.propose(b"bad")
    with pytest.raises(ZeroDivisionError):
        await replica.fatal
    assert not replica.is_leader
    with pytest.raises(LogFailedError):
        await replica.propose(b"good")
    await replica.stop()


async def test_cancellation_coinciding_with_result_is_not_lost(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_leader()
        task = asyncio.create_task(leader.propose(b"x"))
        # Cancel in the same call that delivers the result, as happens when leadership is lost.
        leader.add_applied_callback(lambda _index: task.cancel())
        with pytest.raises(asyncio.CancelledError):
            await task
