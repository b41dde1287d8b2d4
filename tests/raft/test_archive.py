"""The Raft archive keeps past states readable within age and size limits, and never blocks
the log.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import msgspec
import pytest

from reconciler.errors import Unprocessable
from reconciler.raft import history_archive, journal
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.history_archive import (
    CompactedLogArchive,
    IndexNotRetainedError,
    SnapshotAndEntriesToReplay,
)
from tests.raft.cluster import ReplicaCluster, running_cluster
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data

SMALL_SNAPSHOT_BYTES = 4 << 10
"""Triggers a snapshot about every hundred commands."""


def archived_files(directory: Path, kind: str) -> list[Path]:
    paths = directory.joinpath(history_archive.ARCHIVE_DIR).glob(f"{kind}-*")
    return sorted(paths, key=lambda path: int(path.name.split("-")[1]))


def replay_items(past: SnapshotAndEntriesToReplay) -> list[tuple[int, bytes]]:
    """Return the test machine's items after replaying `past`."""
    items = msgspec.msgpack.decode(past.base, type=list[tuple[int, bytes]]) if past.base else []
    return items + past.commands


async def write_commands(replica: RaftReplica, count: int) -> list[tuple[int, bytes]]:
    """Propose `count` commands and return them with their indexes."""
    items = []
    for start in range(0, count, 50):
        commands = [b"%d" % n + b"." * 20 for n in range(start, min(start + 50, count))]
        results = await asyncio.gather(*(replica.propose(command) for command in commands))
        items += [(result[0], command) for result, command in zip(results, commands, strict=True)]
    return items


async def write_commands_in_step(cluster: ReplicaCluster, count: int) -> list[tuple[int, bytes]]:
    """Propose commands in small batches, waiting for all replicas after each.

    A follower that falls further behind gets a snapshot, and has no history before it.
    """
    leader, items = await cluster.wait_for_leader(), []
    while len(items) < count:
        items += await write_commands(leader, 10)
        await wait_until(
            lambda last=items[-1][0]: all(
                replica.applied_index >= last for replica in cluster.replicas.values()
            ),
            "all is applied",
        )
    return items


async def write_until_snapshots(
    cluster: ReplicaCluster,
) -> tuple[RaftReplica, Path, list[tuple[int, bytes]]]:
    leader = await cluster.wait_for_leader()
    name = cluster.name_of(leader)
    items = await write_commands(leader, 1000)
    directory = cluster.directory / name
    assert len(archived_files(directory, "snapshot")) >= 3
    return leader, directory, items


async def test_history_at_any_index_matches_commands_up_to_it(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3, SMALL_SNAPSHOT_BYTES) as cluster:
        leader, _, items = await write_until_snapshots(cluster)
        for index in (*range(1, leader.applied_index, 7), leader.applied_index):
            past = await leader.read_replay_input_for_index(index)
            assert replay_items(past) == [item for item in items if item[0] <= index]
            assert sum(len(command) for _, command in past.commands) <= 2 * SMALL_SNAPSHOT_BYTES


async def test_history_survives_restart_and_leader_change(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3, SMALL_SNAPSHOT_BYTES) as cluster:
        items = await write_commands_in_step(cluster, 1000)
        assert all(
            len(archived_files(tmp_path / name, "snapshot")) >= 3 for name in cluster.replicas
        )
        await cluster.stop()
        await cluster.start()
        items += await write_commands_in_step(cluster, 300)
        for replica in cluster.replicas.values():
            for index in (1, 2, items[40][0], items[700][0], items[1200][0]):
                past = await replica.read_replay_input_for_index(index)
                assert replay_items(past) == [item for item in items if item[0] <= index]
        for name in cluster.replicas:
            # Each archived journal starts at an archived snapshot, even the first after a restart.
            snapshot_indexes = {
                int(path.name.split("-")[1]) for path in archived_files(tmp_path / name, "snapshot")
            }
            journal_starts = [
                int(path.name.split("-")[1]) for path in archived_files(tmp_path / name, "journal")
            ]
            assert set(journal_starts[1:]) <= snapshot_indexes
            assert journal_starts[0] == 0


async def test_history_is_readable_during_compaction(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES) as cluster:
        leader, _, items = await write_until_snapshots(cluster)
        before = len(items)
        writing = asyncio.create_task(write_commands(leader, 1500))
        number = 0
        while not writing.done():
            index = items[number * 37 % before][0]
            past = await leader.read_replay_input_for_index(index)
            assert replay_items(past) == [item for item in items if item[0] <= index]
            number += 1
        await writing
        assert number > 5


async def test_history_is_correct_after_crash_during_compaction(tmp_path: Path) -> None:
    """The journal is linked into the archive, but the log still uses it and keeps appending."""
    async with running_cluster(tmp_path, 1) as cluster:
        items = await write_commands(await cluster.wait_for_leader(), 60)
    cluster = ReplicaCluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES)
    CompactedLogArchive(tmp_path / "node-1", time.time).archive_snapshot_and_journal(
        0, items[50][0]
    )
    try:
        await cluster.start()
        leader = await cluster.wait_for_leader()
        items += await write_commands(leader, 600)
        assert len(archived_files(tmp_path / "node-1", "journal")) > 3
        for index, _ in items[::11]:
            past = await leader.read_replay_input_for_index(index)
            assert replay_items(past) == [item for item in items if item[0] <= index]
    finally:
        await cluster.stop()


async def test_history_of_unapplied_index_is_rejected(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose(b"x")
        with pytest.raises(Unprocessable, match="is not available"):
            await leader.read_replay_input_for_index(leader.applied_index + 1)


async def test_history_falls_back_to_older_snapshot_if_one_is_corrupt(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES) as cluster:
        leader, directory, items = await write_until_snapshots(cluster)
        second = archived_files(directory, "snapshot")[1]
        index = int(second.name.partition("-")[2]) + 3
        second.write_bytes(second.read_bytes()[:-1] + b"~")
        past = await leader.read_replay_input_for_index(index)
        assert past.base_index == int(
            archived_files(directory, "snapshot")[0].name.partition("-")[2]
        )
        assert replay_items(past) == [item for item in items if item[0] <= index]


async def test_archived_snapshot_with_wrong_index_is_ignored(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES) as cluster:
        leader, directory, items = await write_until_snapshots(cluster)
        second, third = archived_files(directory, "snapshot")[1:3]
        index = int(second.name.partition("-")[2]) + 3
        second.unlink()
        second.write_bytes(third.read_bytes())
        past = await leader.read_replay_input_for_index(index)
        assert replay_items(past) == [item for item in items if item[0] <= index]


async def test_corrupt_or_missing_history_reports_next_available_index(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES) as cluster:
        leader, directory, items = await write_until_snapshots(cluster)
        first, second = archived_files(directory, "snapshot")[:2]
        start_index = int(first.name.partition("-")[2])
        damaged = archived_files(directory, "journal")[0]
        content = bytearray(damaged.read_bytes())
        content[200] ^= 0x10
        damaged.write_bytes(content)
        with pytest.raises(IndexNotRetainedError) as caught:
            await leader.read_replay_input_for_index(start_index - 1)
        assert caught.value.oldest == start_index
        assert replay_items(await leader.read_replay_input_for_index(start_index)) == [
            i for i in items if i[0] <= start_index
        ]
        first.unlink()
        with pytest.raises(IndexNotRetainedError) as caught:
            await leader.read_replay_input_for_index(start_index)
        oldest = caught.value.oldest
        assert oldest == int(second.name.partition("-")[2])
        assert replay_items(await leader.read_replay_input_for_index(oldest)) == [
            i for i in items if i[0] <= oldest
        ]


async def test_log_continues_if_archive_cannot_be_created(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, SMALL_SNAPSHOT_BYTES) as cluster:
        leader = await cluster.wait_for_leader()
        # A file in place of the directory makes archiving fail.
        (tmp_path / "node-1" / history_archive.ARCHIVE_DIR).write_bytes(b"in the way")
        items = await write_commands(leader, 600)
        with pytest.raises(IndexNotRetainedError) as caught:
            await leader.read_replay_input_for_index(2)
        oldest = caught.value.oldest
        assert oldest <= leader.applied_index
        assert replay_items(await leader.read_replay_input_for_index(oldest)) == [
            i for i in items if i[0] <= oldest
        ]
        assert not leader.fatal.done()


async def test_follower_restored_from_snapshot_reports_oldest_index(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3, SMALL_SNAPSHOT_BYTES) as cluster:
        leader = await cluster.wait_for_leader()
        follower = next(name for name, peer in cluster.replicas.items() if peer is not leader)
        await cluster.stop(follower)
        items = await write_commands(leader, 1000)
        await cluster.start(follower)
        await cluster.wait_for_agreement()
        replica = cluster.replicas[follower]
        with pytest.raises(IndexNotRetainedError) as caught:
            await replica.read_replay_input_for_index(items[100][0])
        oldest = caught.value.oldest
        assert items[100][0] < oldest <= replica.applied_index
        assert replay_items(await replica.read_replay_input_for_index(oldest)) == [
            i for i in items if i[0] <= oldest
        ]


def populate_archive(directory: Path, count: int) -> None:
    """Create a fake archive with one snapshot and one journal per hundred entries."""
    for number in range(1, count + 1):
        base = number * 100
        for name in (f"snapshot-{base}", f"journal-{base}-{base + 100}"):
            path = directory / history_archive.ARCHIVE_DIR / name
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(bytes(1000))
            os.utime(path, (base, base))


def archived_names(directory: Path) -> list[str]:
    return [
        path.name
        for path in archived_files(directory, "snapshot") + archived_files(directory, "journal")
    ]


def test_expired_snapshot_is_pruned_together_with_its_journal(tmp_path: Path) -> None:
    (tmp_path / "snapshot").write_bytes(bytes(1000))
    (tmp_path / journal.JOURNAL_FILE).write_bytes(b"")
    populate_archive(tmp_path, 5)
    os.utime(tmp_path / history_archive.ARCHIVE_DIR / "journal-300-400", (410, 410))
    os.utime(tmp_path / journal.JOURNAL_FILE, (900, 900))
    CompactedLogArchive(tmp_path, lambda: 1000.0, max_age_s=600.0).archive_snapshot_and_journal(
        600, 700
    )
    # The snapshot at 300 is too old by itself, but the last entry that needs it is not.
    assert archived_names(tmp_path) == [
        "snapshot-300",
        "snapshot-400",
        "snapshot-500",
        "snapshot-600",
        "journal-300-400",
        "journal-400-500",
        "journal-500-600",
        "journal-600-700",
    ]


def test_archive_size_is_limited_to_free_disk_space(tmp_path: Path) -> None:
    (tmp_path / "snapshot").write_bytes(bytes(1000))
    (tmp_path / journal.JOURNAL_FILE).write_bytes(bytes(1000))
    populate_archive(tmp_path, 5)
    CompactedLogArchive(
        tmp_path, lambda: 1000.0, free_bytes=lambda _directory: 4500
    ).archive_snapshot_and_journal(600, 700)
    assert archived_names(tmp_path) == [
        "snapshot-500",
        "snapshot-600",
        "journal-500-600",
        "journal-600-700",
    ]
    CompactedLogArchive(
        tmp_path, lambda: 1000.0, free_bytes=lambda _directory: 0
    ).archive_snapshot_and_journal(700, 800)
    assert archived_names(tmp_path) == []


def test_oversized_archive_is_pruned_oldest_first(tmp_path: Path) -> None:
    (tmp_path / "snapshot").write_bytes(bytes(1000))
    (tmp_path / journal.JOURNAL_FILE).write_bytes(bytes(1000))
    populate_archive(tmp_path, 5)
    CompactedLogArchive(tmp_path, lambda: 1000.0, max_bytes=5000).archive_snapshot_and_journal(
        600, 700
    )
    assert archived_names(tmp_path) == [
        "snapshot-500",
        "snapshot-600",
        "journal-500-600",
        "journal-600-700",
    ]
