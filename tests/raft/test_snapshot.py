"""A snapshot is either read back intact or rejected."""

from __future__ import annotations

import random
import struct
import zlib
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.raft import snapshot
from reconciler.raft.errors import LogCorruptError, LogFailedError
from reconciler.raft.settings_and_members import Membership
from reconciler.raft.snapshot import SNAPSHOT_FILE, RaftSnapshot, SnapshotStore
from tests.raft.cluster import running_cluster
from tests.sim.disk import SimDisk

pytestmark = pytest.mark.stored_data


@given(st.integers(0, 1 << 62), st.integers(0, 1 << 62), st.binary(max_size=300))
def test_snapshot_round_trips(index: int, term: int, state: bytes) -> None:
    original = RaftSnapshot(index, term, state)
    assert snapshot.decode_snapshot(snapshot.encode_snapshot(original), "x") == original


def test_corrupt_or_truncated_snapshot_is_rejected() -> None:
    data = snapshot.encode_snapshot(RaftSnapshot(41, 3, b"state" * 20))
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 0x40
        with pytest.raises(LogCorruptError):
            snapshot.decode_snapshot(bytes(damaged), "node-1/snapshot")
        with pytest.raises(LogCorruptError, match="node-1/snapshot"):
            snapshot.decode_snapshot(data[:position], "node-1/snapshot")


def test_stored_snapshot_survives_power_cut() -> None:
    disk = SimDisk("node-1")
    SnapshotStore(disk).store(snapshot.encode_snapshot(RaftSnapshot(5, 1, b"five")))
    disk.crash(random.Random(3))
    assert SnapshotStore(disk).load() == RaftSnapshot(5, 1, b"five")


@pytest.mark.parametrize("fault", ["full", "broken"])
def test_previous_snapshot_remains_if_next_cannot_be_written(fault: str) -> None:
    disk = SimDisk("node-1")
    snapshots = SnapshotStore(disk)
    snapshots.store(snapshot.encode_snapshot(RaftSnapshot(5, 1, b"five")))
    setattr(disk, fault, True)
    with pytest.raises(LogFailedError):
        snapshots.store(snapshot.encode_snapshot(RaftSnapshot(9, 1, b"nine")))
    setattr(disk, fault, False)
    for seed in range(10):
        disk.crash(random.Random(seed))
        assert SnapshotStore(disk).load() == RaftSnapshot(5, 1, b"five")
    assert disk.read(SNAPSHOT_FILE) is not None


async def test_version_1_snapshot_uses_membership_from_settings(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 1, snapshot_bytes=1000) as cluster:
        for number in range(30):
            await (await cluster.wait_for_leader()).propose(b"%d" % number + bytes(100))
    file = tmp_path / "node-1" / snapshot.SNAPSHOT_FILE
    stored = snapshot.decode_snapshot(file.read_bytes(), "x")
    assert stored.members == Membership(cluster.members)
    header = struct.pack("<QQQ", stored.index, stored.term, len(stored.state))
    crc = struct.pack("<I", zlib.crc32(stored.state, zlib.crc32(header)))
    file.write_bytes(b"mill snapshot 1\n" + header + crc + stored.state)
    await cluster.start()
    try:
        await (await cluster.wait_for_leader()).propose(b"goes on")
        assert cluster.replicas["node-1"].membership == Membership(cluster.members)
        assert len(await cluster.wait_for_agreement()) == 31
    finally:
        await cluster.stop()
