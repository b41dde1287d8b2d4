"""A node that lost its log rejoins under its old name and never votes twice."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from reconciler.raft import disk_and_quorum_recovery, journal, snapshot
from reconciler.raft.async_replica import LogCorruptError, LogFailedError, Membership, RaftReplica
from reconciler.raft.disk import OsDisk
from reconciler.raft.journal import Journal
from tests.raft.cluster import ReplicaCluster, free_members, running_cluster
from tests.raft.member import RecordingMachine
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data


async def _write_range(cluster: ReplicaCluster, first: int, end: int) -> None:
    for number in range(first, end):
        await (await cluster.wait_for_leader()).propose(b"%d" % number + bytes(200))


@pytest.mark.parametrize("snapshot_bytes", [8 << 20, 2000], ids=["entries", "snapshot"])
async def test_node_with_corrupt_log_rejoins_from_peers(
    tmp_path: Path, snapshot_bytes: int
) -> None:
    async with running_cluster(tmp_path, 3, snapshot_bytes=snapshot_bytes) as cluster:
        await _write_range(cluster, 0, 30)
        name = cluster.name_of(cluster.followers()[0])
        await cluster.stop(name)
        file = tmp_path / name / journal.JOURNAL_FILE
        data = file.read_bytes()
        file.write_bytes(data[:40] + bytes([data[40] ^ 1]) + data[41:])
        with pytest.raises(LogCorruptError) as caught:
            await RaftReplica(cluster.settings(name), RecordingMachine()).start()
        assert "--rejoin" in caught.value.hint
        moved = disk_and_quorum_recovery.prepare_rejoin(tmp_path / name)
        assert str(file) + ".damaged-1" in moved
        assert not (tmp_path / name / snapshot.SNAPSHOT_FILE).exists()
        await cluster.start(name)
        await wait_until(
            lambda: not (tmp_path / name / disk_and_quorum_recovery.REJOIN_MARKER_FILE).exists(),
            "it has rejoined",
        )
        await _write_range(cluster, 30, 40)
        assert len(await cluster.wait_for_agreement()) == 40
        # The node counts again: with another node stopped, commits need its acknowledgement.
        leader = cluster.name_of(await cluster.wait_for_leader())
        await cluster.stop(next(n for n in cluster.replicas if n not in (name, leader)))
        await _write_range(cluster, 40, 45)
        assert len(await cluster.wait_for_agreement()) == 45


async def test_rejoining_node_waits_for_term_of_every_other_member(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        await _write_range(cluster, 0, 5)
        lost, stopped = (cluster.name_of(item) for item in cluster.followers())
        await cluster.stop(lost, stopped)
        disk_and_quorum_recovery.prepare_rejoin(tmp_path / lost)
        await cluster.start(lost)
        leader = next(item for name, item in cluster.replicas.items() if name != lost)
        await wait_until(lambda: not leader.is_leader, "its leader finds no majority")
        # Its vote would complete a majority, but it may already have voted for the stopped node.
        timing = cluster.settings(lost).timing
        term = leader.term
        with pytest.raises(TimeoutError):
            await _wait_for_election(cluster, 4 * timing.election_max_s)
        assert leader.term == term
        assert (tmp_path / lost / disk_and_quorum_recovery.REJOIN_MARKER_FILE).exists()
        await cluster.start(stopped)
        await wait_until(
            lambda: not (tmp_path / lost / disk_and_quorum_recovery.REJOIN_MARKER_FILE).exists(),
            "it has rejoined",
        )
        await _write_range(cluster, 5, 8)
        assert len(await cluster.wait_for_agreement()) == 8


@pytest.mark.parametrize("snapshot_bytes", [8 << 20, 2000], ids=["entries", "snapshot"])
async def test_node_on_an_older_copy_of_its_disk_rejoins_before_it_votes(
    tmp_path: Path, snapshot_bytes: int
) -> None:
    async with running_cluster(tmp_path, 5, snapshot_bytes=snapshot_bytes) as cluster:
        await _write_range(cluster, 0, 3)
        name, absent, *_ = map(cluster.name_of, cluster.followers())
        rejoin, old_disk = (
            tmp_path / name / file
            for file in (
                disk_and_quorum_recovery.REJOIN_MARKER_FILE,
                disk_and_quorum_recovery.OLD_DISK_MARKER_FILE,
            )
        )
        await cluster.stop(name)
        shutil.copytree(tmp_path / name, tmp_path / "copy")
        await cluster.start(name)
        await _write_range(cluster, 3, 30)
        await cluster.wait_for_agreement()
        assert not old_disk.exists(), "an ordinary start"
        await cluster.stop(name, absent)
        await _write_range(cluster, 30, 50)
        shutil.rmtree(tmp_path / name)
        (tmp_path / "copy").rename(tmp_path / name)
        await cluster.start(name)
        await wait_until(old_disk.exists, "it has noticed")
        await _write_range(cluster, 50, 52)
        assert rejoin.exists(), "it may have voted for the absent node"
        await cluster.start(absent)
        await wait_until(lambda: not rejoin.exists(), "it has rejoined")
        assert len(await cluster.wait_for_agreement()) == 52


@pytest.mark.parametrize(
    ("was_leader", "transfers"),
    [(True, 0), (True, 1), (False, 2)],
    ids=["successor", "second-successor", "re-elected"],
)
@pytest.mark.parametrize("is_replaced", [True, False], ids=["older-disk", "same-disk"])
async def test_later_leader_remembers_what_a_node_had_stored(
    tmp_path: Path, was_leader: bool, transfers: int, is_replaced: bool
) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        await _write_range(cluster, 0, 3)
        name = cluster.name_of(
            await cluster.wait_for_leader() if was_leader else cluster.followers()[0]
        )
        shutil.copytree(tmp_path / name, tmp_path / "copy")
        await _write_range(cluster, 3, 10)
        await cluster.wait_for_agreement()
        await cluster.stop(name)
        await _write_range(cluster, 10, 12)
        for _ in range(transfers):
            await (await cluster.wait_for_leader()).transfer_leadership()
        if is_replaced:
            shutil.rmtree(tmp_path / name)
            (tmp_path / "copy").rename(tmp_path / name)
        await cluster.start(name)
        assert len(await cluster.wait_for_agreement()) == 12
        marker = tmp_path / name / disk_and_quorum_recovery.OLD_DISK_MARKER_FILE
        assert marker.exists() == is_replaced


async def _wait_for_election(cluster: ReplicaCluster, timeout_s: float) -> None:
    async with asyncio.timeout(timeout_s):
        await cluster.wait_for_leader()


async def test_only_member_cannot_rejoin(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        await _write_range(cluster, 0, 3)
    disk_and_quorum_recovery.prepare_rejoin(tmp_path / "node-1")
    with pytest.raises(LogFailedError, match="no other node"):
        await RaftReplica(cluster.settings("node-1"), RecordingMachine()).start()


async def test_running_log_is_not_moved_aside(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        await _write_range(cluster, 0, 3)
        with pytest.raises(LogFailedError, match="another process"):
            disk_and_quorum_recovery.prepare_rejoin(tmp_path / "node-1")
        await _write_range(cluster, 3, 5)


def test_second_rejoin_keeps_files_moved_aside_by_first(tmp_path: Path) -> None:
    for _ in range(2):
        disk = OsDisk(tmp_path)
        Journal(disk).close()
        disk.close()
        disk_and_quorum_recovery.prepare_rejoin(tmp_path)
    names = {item.name for item in tmp_path.iterdir()}
    assert {
        "journal.damaged-1",
        "journal.damaged-2",
        disk_and_quorum_recovery.REJOIN_MARKER_FILE,
    } < names
    assert journal.JOURNAL_FILE not in names


def test_corrupt_stored_membership_is_ignored(tmp_path: Path) -> None:
    disk = OsDisk(tmp_path)
    assert disk_and_quorum_recovery.load_membership(disk) is None
    membership = Membership(free_members(2), index=7)
    disk_and_quorum_recovery.store_membership(disk, membership)
    assert disk_and_quorum_recovery.load_membership(disk) == membership
    (tmp_path / disk_and_quorum_recovery.MEMBERS_FILE).write_bytes(b"\x93rot")
    assert disk_and_quorum_recovery.load_membership(disk) is None
    disk.close()
