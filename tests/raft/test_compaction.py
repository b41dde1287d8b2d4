"""When a snapshot is taken, and which journal entries are retained."""

from __future__ import annotations

import dataclasses
import functools
from pathlib import Path

import pytest

from reconciler.raft import snapshot
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.consensus import CompactionPolicy
from reconciler.raft.journal import Journal, RaftEntry
from tests.raft.cluster import ReplicaCluster
from tests.raft.member import RecordingMachine
from tests.sim.disk import SimDisk
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data


def filled_journal(last: int, size: int = 10) -> tuple[SimDisk, Journal]:
    disk = SimDisk("node-1")
    journal = Journal(disk)
    for index in range(1, last + 1):
        journal.append(RaftEntry(bytes(size), index, 1))
    journal.sync()
    return disk, journal


def test_snapshot_is_due_by_entry_count() -> None:
    journal = filled_journal(1)[1]
    compaction = CompactionPolicy(journal, snapshot_bytes=1 << 20, snapshot_entries=100)
    compaction.on_snapshot(0)
    for index in range(2, 121):
        journal.append(RaftEntry(b"x", index, 1))
    assert not compaction.is_snapshot_due(99)
    assert compaction.is_snapshot_due(100)
    compaction.on_snapshot(100)
    assert not compaction.is_snapshot_due(120)


def test_snapshot_is_due_by_journal_size() -> None:
    journal = filled_journal(1)[1]
    compaction = CompactionPolicy(journal, snapshot_bytes=10_000, snapshot_entries=100)
    compaction.on_snapshot(0)
    for index in range(2, 12):
        journal.append(RaftEntry(bytes(1000), index, 1))
    journal.sync()
    assert compaction.is_snapshot_due(11)


def test_restart_does_not_postpone_next_snapshot() -> None:
    for snapshot_bytes, snapshot_entries in ((10_000, 1_000_000), (1 << 30, 90)):
        disk, journal = filled_journal(120, 100)
        journal.compact(20)
        journal.close_without_sync()
        compaction = CompactionPolicy(Journal(disk), snapshot_bytes, snapshot_entries)
        compaction.on_snapshot(20)
        assert compaction.is_snapshot_due(120)
        compaction.on_snapshot(110)
        assert not compaction.is_snapshot_due(120)


def test_no_snapshot_is_taken_during_startup_replay() -> None:
    journal = filled_journal(1000)[1]
    compaction = CompactionPolicy(journal, snapshot_bytes=1000, snapshot_entries=100)
    compaction.on_snapshot(0)
    assert not any(map(compaction.is_snapshot_due, range(1, 1000)))
    assert compaction.is_snapshot_due(1000)


def test_compaction_retains_a_quarter_of_size_limit_for_followers() -> None:
    journal = filled_journal(1000, 64)[1]
    compaction = CompactionPolicy(journal, snapshot_bytes=40_000, snapshot_entries=1 << 20)
    compaction.on_snapshot(0)
    retained = 901 - compaction.first_retained_index(900)
    assert 90 <= retained <= 110, "entries of 96 bytes in 10,000"


class CountingMachine(RecordingMachine):
    """A state machine that counts applied commands, excluding those loaded from a snapshot."""

    count = 0

    def apply(self, index: int, command: bytes) -> object:
        self.count += 1
        return super().apply(index, command)


async def test_startup_replay_is_bounded_by_snapshot_entries(tmp_path: Path) -> None:
    bound = 50
    settings = dataclasses.replace(
        ReplicaCluster(tmp_path, 1).settings("node-1"), snapshot_entries=bound
    )
    written_count = 0
    for _ in range(4):  # each run writes fewer than the bound; the total must count
        machine = CountingMachine()
        replica = RaftReplica(settings, machine)
        await replica.start()
        try:
            await wait_until(functools.partial(getattr, replica, "is_leader"), "a leader")
            assert machine.count <= bound
            assert machine.commands == [b"%d" % number for number in range(written_count)]
            for _ in range(bound - 10):
                await replica.propose(b"%d" % written_count)
                written_count += 1
        finally:
            await replica.stop()
    stored = snapshot.decode_snapshot(
        (tmp_path / "node-1" / snapshot.SNAPSHOT_FILE).read_bytes(), "x"
    )
    assert stored.index > written_count - bound
