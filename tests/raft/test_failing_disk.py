"""A Raft log's behaviour when each of its disk operations fails in turn."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import os
from pathlib import Path

import pytest

from reconciler.errors import MillError
from reconciler.raft import journal, snapshot
from reconciler.raft.async_replica import (
    LogClosedError,
    LogCorruptError,
    RaftReplica,
    RaftSettings,
    RaftTimings,
)
from tests.raft.cluster import ReplicaCluster
from tests.raft.faulty_disk import DiskFaults, FaultyDisk
from tests.raft.member import RecordingMachine
from tests.support.fault_points import sample_points
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data

COMMANDS = [b"%d" % number + bytes(300) for number in range(12)]
FAST_REOPEN = RaftTimings(reopen_s=0.02)


def single_voter_settings(directory: Path) -> RaftSettings:
    """Return settings for a single voter that takes a snapshot every few commands."""
    settings = ReplicaCluster(directory, 1, snapshot_bytes=1200).settings("node-1")
    return dataclasses.replace(settings, timing=FAST_REOPEN)


class ObservedReplica:
    """A replica on a faulty disk, with a record of its acknowledged writes and callbacks."""

    def __init__(self, settings: RaftSettings, faults: DiskFaults) -> None:
        self.machine = RecordingMachine()
        self.replica = RaftReplica(
            settings, self.machine, lambda directory: FaultyDisk(directory, faults)
        )
        self.acked: list[bytes] = []
        self.leadership_changes: list[bool] = []
        self.closed_reasons: list[str] = []
        self.replica.add_leadership_callback(
            lambda leading, _term: self.leadership_changes.append(leading)
        )
        self.replica.add_log_closed_callback(self.closed_reasons.append)

    async def write_until_failure(self) -> None:
        """Propose the commands until one fails."""
        replica = self.replica
        await wait_until(
            lambda: replica.is_leader or replica.disk_failure_reason, "it leads, or is closed"
        )
        for command in COMMANDS:
            try:
                await replica.propose(command)
            except MillError:
                return
            self.acked.append(command)


async def _record_disk_operations(directory: Path) -> list[str]:
    """Return the disk operations of a fault-free run, in order, excluding shutdown."""
    faults = DiskFaults()
    observed = ObservedReplica(single_voter_settings(directory), faults)
    await observed.replica.start()
    await observed.write_until_failure()
    assert observed.acked == COMMANDS
    operations = list(faults.operations)
    await observed.replica.stop()
    return operations


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO], ids=["ENOSPC", "EIO"])
async def test_log_closes_and_reopens_without_loss_after_fault_at_any_operation(
    tmp_path: Path, code: int
) -> None:
    (tmp_path / "whole").mkdir()
    operations = await _record_disk_operations(tmp_path / "whole")
    assert set(operations) == {"create", "write", "reserve", "sync", "rename", "sync_directory"}
    offset = (errno.ENOSPC, errno.EIO).index(code)
    for number, name in sample_points(list(enumerate(operations)), 2, offset):
        directory = tmp_path / str(number)
        directory.mkdir()
        await _fail_and_repair(
            single_voter_settings(directory), number, code, f"{name}, operation {number}"
        )


async def _fail_and_repair(settings: RaftSettings, number: int, code: int, label: str) -> None:
    faults = DiskFaults()
    faults.fail_from(number, code)
    observed = ObservedReplica(settings, faults)
    replica = observed.replica
    await replica.start()
    await observed.write_until_failure()
    await wait_until(lambda: replica.disk_failure_reason, f"closed: {label}")
    assert replica.disk_failure_reason == f"{os.strerror(code)} ({settings.directory})"
    assert not replica.is_leader
    assert observed.leadership_changes in ([], [True, False])
    for call in (replica.propose(b"refused"), replica.read_index()):
        with pytest.raises(LogClosedError, match=os.strerror(code)):
            await call
    failed = len(faults.operations)
    await wait_until(lambda: len(faults.operations) > failed + 1, "it tries again")
    assert replica.disk_failure_reason
    faults.repair()
    await wait_until(
        lambda: replica.is_leader and not replica.disk_failure_reason, f"back: {label}"
    )
    assert observed.closed_reasons == [f"{os.strerror(code)} ({settings.directory})", ""]
    await replica.propose(b"after")
    _check_commands(observed.machine.commands, observed.acked, label)
    assert not replica.fatal.done()
    await replica.stop()
    await _check_restart(settings, observed.acked, label)


def _check_commands(commands: list[bytes], acked: list[bytes], label: str) -> None:
    assert commands[-1] == b"after", label
    # The failed command may be present too: it was neither acknowledged nor rejected.
    assert commands[: len(acked)] == acked, label
    assert len(commands) <= len(acked) + 2, label
    assert b"refused" not in commands
    assert len(commands) == len(set(commands)), label


async def _check_restart(settings: RaftSettings, acked: list[bytes], label: str) -> None:
    machine = RecordingMachine()
    replica = RaftReplica(settings, machine)
    await replica.start()
    await wait_until(lambda: replica.is_leader, "it leads")
    _check_commands(machine.commands, acked, label)
    await replica.stop()


async def test_cluster_continues_while_one_nodes_disk_fails(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 3)
    faults = {member.name: DiskFaults() for member in cluster.members}
    observed = {}
    for name, node_faults in faults.items():
        settings = dataclasses.replace(cluster.settings(name), timing=FAST_REOPEN)
        observed[name] = ObservedReplica(settings, node_faults)
        cluster.replicas[name], cluster.machines[name] = (
            observed[name].replica,
            observed[name].machine,
        )
    await asyncio.gather(*(item.start() for item in cluster.replicas.values()))
    acked = []
    try:
        for number in range(3):
            leader = await cluster.wait_for_leader()
            name = cluster.name_of(leader)
            await leader.propose(b"before %d" % number)
            faults[name].fail_from(0, errno.EIO)
            with pytest.raises(MillError):
                await leader.propose(b"failing %d" % number)
            await wait_until(lambda leader=leader: leader.disk_failure_reason, "closed")
            await (await cluster.wait_for_leader()).propose(b"without %d" % number)
            acked += [b"before %d" % number, b"without %d" % number]
            faults[name].repair()
            await wait_until(lambda leader=leader: not leader.disk_failure_reason, "open again")
        await (await cluster.wait_for_leader()).propose(b"last")
        commands = await cluster.wait_for_agreement()
        assert [item for item in commands if not item.startswith(b"failing")] == [*acked, b"last"]
        assert len(commands) == len(set(commands))
    finally:
        await cluster.stop()


async def test_closed_log_stops_immediately(tmp_path: Path) -> None:
    faults = DiskFaults()
    faults.fail_from(0, errno.ENOSPC)
    settings = dataclasses.replace(single_voter_settings(tmp_path), timing=RaftTimings())
    replica = RaftReplica(
        settings, RecordingMachine(), lambda directory: FaultyDisk(directory, faults)
    )
    await replica.start()
    assert replica.disk_failure_reason
    await replica.stop()
    await _check_restarts_empty(settings)


async def _check_restarts_empty(settings: RaftSettings) -> None:
    """Check that the directory lock was released, by starting a new replica."""
    replica = RaftReplica(settings, RecordingMachine())
    await replica.start()
    await wait_until(lambda: replica.is_leader, "it leads")
    await replica.stop()


@pytest.mark.parametrize("name", [journal.JOURNAL_FILE, snapshot.SNAPSHOT_FILE])
async def test_corruption_found_on_reopen_keeps_log_closed_and_is_reported(
    tmp_path: Path, name: str
) -> None:
    faults = DiskFaults()
    settings = single_voter_settings(tmp_path)
    observed = ObservedReplica(settings, faults)
    replica = observed.replica
    await replica.start()
    await observed.write_until_failure()
    faults.fail_from(0, errno.EIO)
    with pytest.raises(MillError):
        await replica.propose(b"failing")
    await wait_until(lambda: replica.disk_failure_reason, "closed")
    file = settings.directory / name
    content = file.read_bytes()
    file.write_bytes(content[:40] + bytes([content[40] ^ 1]) + content[41:])
    faults.repair()
    await wait_until(lambda: str(file) in replica.disk_failure_reason, "the damaged file is named")
    assert "byte" in replica.disk_failure_reason
    with pytest.raises(LogClosedError, match="byte"):
        await replica.propose(b"refused")
    assert not replica.fatal.done()
    file.write_bytes(content)
    await wait_until(lambda: replica.is_leader, "it leads again")
    assert observed.machine.commands[: len(COMMANDS)] == COMMANDS
    await replica.stop()
    file.write_bytes(content[:40] + bytes([content[40] ^ 1]) + content[41:])
    with pytest.raises(LogCorruptError, match=r"corrupt \(at|checksum|missing"):
        await RaftReplica(settings, RecordingMachine()).start()


async def test_closed_log_leaves_no_partial_file_on_full_disk(tmp_path: Path) -> None:
    faults = DiskFaults()
    settings = single_voter_settings(tmp_path)
    observed = ObservedReplica(settings, faults)
    await observed.replica.start()
    await observed.write_until_failure()
    number = len(faults.operations)
    faults.fail_from(number, errno.ENOSPC)
    with pytest.raises(MillError):
        await observed.replica.propose(bytes(400))
    await wait_until(lambda: len(faults.operations) > number + 2, "it tries again")
    await observed.replica.stop()
    remaining = {item.name for item in settings.directory.iterdir()}
    assert remaining - {"archive"} == {"lock", journal.JOURNAL_FILE, snapshot.SNAPSHOT_FILE}
