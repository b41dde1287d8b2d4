"""Each acknowledged write to a real directory survives the loss of all data that was not synced."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from reconciler.raft.async_replica import RaftReplica, RaftSettings
from reconciler.raft.disk import OsDisk
from reconciler.raft.journal import Journal
from reconciler.raft.snapshot import RaftSnapshot, SnapshotStore, encode_snapshot
from tests.raft.cluster import ReplicaCluster
from tests.raft.helpers import make_entry
from tests.raft.member import RecordingMachine
from tests.raft.power_cut import SyncedFiles, recording_syncs
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data


@pytest.fixture
def synced(tmp_path: Path) -> Iterator[SyncedFiles]:
    with recording_syncs(tmp_path / "node-1") as files:
        yield files


@contextlib.contextmanager
def open_journal(directory: Path) -> Iterator[Journal]:
    with (
        contextlib.closing(OsDisk(directory)) as disk,
        contextlib.closing(Journal(disk)) as journal,
    ):
        yield journal


@contextlib.asynccontextmanager
async def leading_replica(
    settings: RaftSettings, machine: RecordingMachine
) -> AsyncIterator[RaftReplica]:
    replica = RaftReplica(settings, machine)
    await replica.start()
    try:
        await wait_until(lambda: replica.is_leader, "a leader")
        yield replica
    finally:
        await replica.stop()


def test_synced_entries_survive_a_power_cut(tmp_path: Path, synced: SyncedFiles) -> None:
    def read_survivors(cut: str) -> list[tuple[int, int]]:
        with open_journal(synced.copy_survivors(tmp_path / cut)) as survivor:
            return [(entry.index, entry.term) for entry in survivor.copy_entries()]

    with open_journal(tmp_path / "node-1") as journal:
        for index in (1, 2, 3):
            journal.append(make_entry(index))
        journal.sync()
        assert read_survivors("appended") == [(1, 1), (2, 1), (3, 1)]
        journal.truncate_from(3)
        journal.append(make_entry(3, term=2))
        journal.sync()
        assert read_survivors("replaced") == [(1, 1), (2, 1), (3, 2)]
        journal.compact(2)
        journal.append(make_entry(4, term=2))
        journal.sync()
        assert read_survivors("compacted") == [(2, 1), (3, 2), (4, 2)]


def test_stored_term_and_vote_survive_a_power_cut(tmp_path: Path, synced: SyncedFiles) -> None:
    with open_journal(tmp_path / "node-1") as journal:
        for number, vote in enumerate([(1, "node-2"), (2, None), (2, "node-3")]):
            journal.store_term_and_vote(*vote)
            with open_journal(synced.copy_survivors(tmp_path / f"cut-{number}")) as survivor:
                assert (survivor.term, survivor.voted_for) == vote


def test_stored_snapshot_survives_a_power_cut(tmp_path: Path, synced: SyncedFiles) -> None:
    with contextlib.closing(OsDisk(tmp_path / "node-1")) as disk:
        for index in (10, 20):
            snapshot = RaftSnapshot(index, 1, b"state at %d" % index)
            SnapshotStore(disk).store(encode_snapshot(snapshot))
            survivors = synced.copy_survivors(tmp_path / f"cut-{index}")
            with contextlib.closing(OsDisk(survivors)) as survivor:
                assert SnapshotStore(survivor).load() == snapshot


async def test_acknowledged_commands_survive_a_power_cut_before_and_after_snapshots(
    tmp_path: Path, synced: SyncedFiles
) -> None:
    settings = ReplicaCluster(tmp_path, 1, snapshot_bytes=2_000).settings("node-1")
    acknowledged: list[bytes] = []
    cuts: dict[Path, list[bytes]] = {}
    async with leading_replica(settings, RecordingMachine()) as replica:
        for number in range(1, 41):
            command = b"%0200d" % number
            await replica.propose(command)
            acknowledged.append(command)
            if number in (2, 20, 40):
                cuts[synced.copy_survivors(tmp_path / f"cut-{number}")] = list(acknowledged)
        await wait_until((tmp_path / "node-1" / "snapshot").exists, "a snapshot")
    cuts[synced.copy_survivors(tmp_path / "stopped")] = acknowledged
    for directory, commands in cuts.items():
        machine = RecordingMachine()
        async with leading_replica(dataclasses.replace(settings, directory=directory), machine):
            assert machine.commands == commands
