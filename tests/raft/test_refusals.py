"""Raft rejects messages, files and membership changes that would damage its log."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.errors import Conflict, Unprocessable
from reconciler.raft import async_replica, journal, pysyncobj_adapter, snapshot
from reconciler.raft.async_replica import LogBusyError
from reconciler.raft.consensus import RaftNode
from reconciler.raft.disk_and_quorum_recovery import force_single_member_on_disk
from reconciler.raft.errors import LogCorruptError, LogFailedError
from reconciler.raft.journal import Journal, RaftEntry
from reconciler.raft.messages import AppendEntries, AppendResponse, SnapshotChunk
from reconciler.raft.pysyncobj_adapter import RaftPeer
from reconciler.raft.replication import RaftProtocolError
from reconciler.raft.settings_and_members import (
    MAX_MEMBERS,
    AddLearner,
    DemoteVoter,
    Membership,
    RemoveMember,
    apply_membership_change,
)
from tests.raft.cluster import running_cluster
from tests.sim.disk import SimDisk
from tests.sim.world import SimRaftCluster, member

pytestmark = pytest.mark.stored_data

LATE_MESSAGE_NUMBER = 1 << 40


@pytest.fixture
def cluster() -> Iterator[SimRaftCluster]:
    """Yield two voters that have both committed their leader's first entry."""
    cluster = SimRaftCluster(random.Random(0), 2, unreliable=False, slow_s=0.0)
    while not all(node.raft.applied_index > 1 for node in cluster.live):
        cluster.step()
    yield cluster
    pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


@pytest.fixture
def leader(cluster: SimRaftCluster) -> RaftNode:
    return next(node.raft for node in cluster.live if node.leads)


@pytest.fixture
def follower(cluster: SimRaftCluster) -> RaftNode:
    return next(node.raft for node in cluster.live if not node.leads)


def test_acknowledgement_of_an_unsent_entry_is_rejected(
    leader: RaftNode, follower: RaftNode
) -> None:
    last = leader.journal.last_entry.index
    ack = AppendResponse(leader.term, LATE_MESSAGE_NUMBER, last + 2, success=True, reset=False)
    with pytest.raises(RaftProtocolError, match=f"entry {last + 1}, which was never sent"):
        leader.receive(RaftPeer(follower.members.me), ack)
    assert leader.commit_index == last


def test_committed_entry_is_not_overwritten(leader: RaftNode, follower: RaftNode) -> None:
    previous, last = follower.journal.slice_entries_by_position(slice(None))[-2:]
    rival = RaftEntry(b"\0rival", last.index, last.term + 1)
    message = AppendEntries(rival.term, 1, last.index, previous.index, previous.term, [rival])
    with pytest.raises(LogFailedError, match="conflicting entry for committed index"):
        follower.receive(RaftPeer(leader.members.me), message)
    assert follower.journal.last_entry == last


@pytest.mark.parametrize(
    ("size", "reason"),
    [(3, "invalid size"), (snapshot.MAX_SNAPSHOT_BYTES + 1, "invalid size"), (4, "Raft snapshot")],
)
def test_damaged_snapshot_is_not_installed(
    leader: RaftNode, follower: RaftNode, size: int, reason: str
) -> None:
    before = (follower.journal.last_entry, follower.snapshots.read())
    chunk = SnapshotChunk(leader.term, LATE_MESSAGE_NUMBER, 99, leader.term, size, 0, b"junk")
    with pytest.raises(RaftProtocolError, match=reason):
        follower.receive(RaftPeer(leader.members.me), chunk)
    assert (follower.journal.last_entry, follower.snapshots.read()) == before


def test_entry_of_an_unknown_kind_is_not_skipped(leader: RaftNode, follower: RaftNode) -> None:
    last = follower.journal.last_entry
    entry = RaftEntry(b"\x7f", last.index + 1, last.term)
    message = AppendEntries(
        last.term, LATE_MESSAGE_NUMBER, entry.index, last.index, last.term, [entry]
    )
    follower.receive(RaftPeer(leader.members.me), message)
    with pytest.raises(LogFailedError, match="which this version does not support"):
        follower.doTick()
    assert follower.applied_index == last.index


def test_leader_does_not_remove_itself(leader: RaftNode) -> None:
    before = leader.members.current_membership
    errors = []
    leader.members.request_change(
        RemoveMember(leader.members.me), lambda _index, _result, error: errors.append(error)
    )
    leader.doTick()
    assert "must hand over leadership" in str(errors[0])
    assert leader.members.current_membership == before


def test_last_voter_stays_and_members_are_limited() -> None:
    voter, *learners = (member(f"n{number}") for number in range(MAX_MEMBERS))
    full = Membership((voter,), tuple(learners))
    for change in (RemoveMember(voter.name), DemoteVoter(voter.name)):
        with pytest.raises(Conflict, match="n0 is the last voter"):
            apply_membership_change(full, change)
    with pytest.raises(Unprocessable, match=f"limit of {MAX_MEMBERS} Raft members"):
        apply_membership_change(full, AddLearner(member("extra")))


def test_cluster_is_not_recovered_from_an_empty_log() -> None:
    disk = SimDisk("n0")
    Journal(disk).store_term_and_vote(1, "n0")
    with pytest.raises(LogFailedError, match="the Raft log is empty"):
        force_single_member_on_disk(disk, member("n0"))
    assert not len(Journal(disk))


def test_journal_whose_term_decreases_is_rejected() -> None:
    data = journal.MAGIC
    for term in (2, 1):
        data += journal.encode_record(journal.VOTE_RECORD, len(data), 0, term, b"")
    with pytest.raises(LogCorruptError, match="term in the Raft journal decreases"):
        journal.recover_journal_contents(data, "journal")


def test_snapshot_with_an_invalid_member_list_is_rejected() -> None:
    data = snapshot.encode_snapshot(snapshot.RaftSnapshot(5, 1, b"", Membership((member(7),))))
    with pytest.raises(LogCorruptError, match="invalid member list"):
        snapshot.decode_snapshot(data, "snapshot")


async def test_reads_beyond_the_pending_limit_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_replica, "MAX_PENDING_READS", 2)
    async with running_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_leader()
        reads = [leader.read_index() for _ in range(3)]
        results = await asyncio.gather(*reads, return_exceptions=True)
        assert sum(isinstance(result, LogBusyError) for result in results) == 1
        assert await leader.read_index()
