"""Rejoining after a lost disk, recovering from a lost quorum, and reopening the log.

A voter that lost its disk rejoins under its old name and restores its log from its peers. It must
not vote with an empty log: it may have voted in a term it has forgotten, and acknowledged entries
it no longer has. So it abstains until it has caught up:

1. It requests the term of ALL other members and ignores every other message. Any node it ever voted
   for or acknowledged an entry to had stored that term, so the highest response is at least as high
   as any term in which it made a promise. "All members" means those of the newest configuration
   known to any node (including this node's `members` file), plus the members that those know, since
   one may lag. Learners are included: one may be a voter without the others knowing, and may have
   stood for election. The node then enters the next term with its vote used. This makes the current
   leader step down; it would otherwise count the lost acknowledgements and never resend those
   entries.

2. It follows leaders of that term or later, but neither votes nor stands. It has every entry up to
   the one it acknowledges, so its acknowledgements count. Each of these leaders was elected without
   its vote, by a majority of nodes that lost nothing, and so has every committed entry.

3. Once an entry of the current leader's term is committed and stored here, so are all earlier ones
   (Raft, 5.4.2), and the node is a voter again.

A node whose disk is an older copy does the same, once a leader has reminded it of an entry that it
lacks. If no member has a later term than that leader, no election is needed: the node stays in that
term with its vote used, the leader discards its acknowledgements, and step 3 also waits for the
entry of the reminder, which is the last one that the leader had counted. If no leader remembers its
log, the node may find out from the cluster's state instead (`node/restored_disk.py`).

A marker file exists from before the old files are moved aside until step 3, so a crash in between
restarts at step 1. The node waits while another member is unreachable or has also lost its disk (a
member that will not return can be removed). Replace one disk at a time: if a majority is lost, so
is the data.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING, assert_never

import msgspec

from reconciler.raft import journal, settings_and_members, snapshot
from reconciler.raft.disk import Disk, OsDisk, replace_file_atomically
from reconciler.raft.errors import DiskFailedError, LogFailedError
from reconciler.raft.journal import (
    NO_OP,
    RESERVE_BYTES,
    Journal,
    RaftEntry,
    check_no_gap_after_snapshot,
)
from reconciler.raft.messages import (
    AppendEntries,
    AppendResponse,
    HigherTermNotice,
    PreVote,
    PreVoteReply,
    RaftMessage,
    RequestVote,
    SnapshotChunk,
    TermRequest,
    TermResponse,
    TimeoutNow,
    VoteGranted,
)
from reconciler.raft.pysyncobj_adapter import RaftPeer, pysyncobj_monotonic_time
from reconciler.raft.settings_and_members import Membership, RaftMember
from reconciler.raft.snapshot import SnapshotStore
from reconciler.versioned_structs import DECODE_ERRORS

if TYPE_CHECKING:
    from reconciler.raft.consensus import RaftNode


REJOIN_MARKER_FILE = "rejoin"
OLD_DISK_MARKER_FILE = "old-disk"
"""Exists once the log was found to lack entries that this node had acknowledged."""
TERM_REQUEST_INTERVAL_S = 0.3

_log = logging.getLogger(__name__)


def prepare_rejoin(directory: Path, known_members: tuple[RaftMember, ...] = ()) -> list[str]:
    """Prepare a stopped node to restore its Raft log from its peers at the next start, by moving
    its log files aside. Return their new paths.

    `known_members` is the caller's last known membership, used if the log has not stored one.
    Idempotent. Raises LogFailedError if the node is running, or DiskFailedError.
    """
    disk = OsDisk(directory)
    try:
        if known_members and load_membership(disk) is None:
            store_membership(disk, Membership(known_members))
        return move_log_aside(disk)
    except OSError as error:
        raise DiskFailedError(
            "cannot rename the damaged Raft log files before rejoining", error, str(directory)
        ) from error
    finally:
        disk.close()


def move_log_aside(disk: Disk) -> list[str]:
    """Rename the Raft journal and snapshot to `*.damaged-N`, and return their new paths.

    First write the marker file that keeps the node from voting until it has caught up. Raises
    OSError.
    """
    replace_file_atomically(
        disk, REJOIN_MARKER_FILE, (b"1",)
    )  # first, because an empty log without the marker would vote
    moved = []
    for name in (snapshot.SNAPSHOT_FILE, journal.JOURNAL_FILE):
        if disk.read(name) is not None:
            number = 1
            while disk.read(f"{name}.damaged-{number}") is not None:
                number += 1
            disk.rename(name, f"{name}.damaged-{number}")
            moved.append(disk.full_path_of(f"{name}.damaged-{number}"))
    disk.sync_directory()
    return moved


def mark_log_as_outdated(disk: Disk) -> None:
    """Keep a node whose disk is an older copy from voting until it has caught up. Its entries are
    valid, but it has forgotten later entries and votes. Raises DiskFailedError.
    """
    for name in (REJOIN_MARKER_FILE, OLD_DISK_MARKER_FILE):
        try:
            replace_file_atomically(disk, name, (b"1",))
        except OSError as error:
            path = disk.full_path_of(name)
            raise DiskFailedError("cannot write to the Raft log directory", error, path) from error


def read_stored_voters(directory: Path) -> tuple[str, ...]:
    """Return the voters that a stopped node last knew, or () if it has stored no membership."""
    disk = OsDisk(directory)
    try:
        membership = load_membership(disk)
    finally:
        disk.close()
    return tuple(member.name for member in membership.voters) if membership else ()


def has_raft_log(directory: Path) -> bool:
    """Return True if `directory` contains a Raft log or a rejoin marker. Needs no lock."""
    return any(
        (directory / name).exists()
        for name in (REJOIN_MARKER_FILE, journal.JOURNAL_FILE, snapshot.SNAPSHOT_FILE)
    )


def is_rejoining(disk: Disk) -> bool:
    """Return True if the node is rejoining and must not vote yet. Raises DiskFailedError."""
    try:
        return disk.read(REJOIN_MARKER_FILE) is not None
    except OSError as error:
        raise DiskFailedError(
            "cannot read the Raft log", error, disk.full_path_of(REJOIN_MARKER_FILE)
        ) from error


class RejoinProtocol:
    """The protocol by which a node that lost its Raft log catches up safely: it filters incoming
    messages until the node may vote again.

    Use it only in the Raft thread.
    """

    def __init__(self, raft: RaftNode, disk: Disk) -> None:
        if {member.name for member in raft.members.last_committed.all_members} == {raft.members.me}:
            raise LogFailedError(
                "cannot rejoin: no other node has a copy of the Raft log",
                at=disk.full_path_of(REJOIN_MARKER_FILE),
                hint="rename the *.damaged-N files to their original names, and delete this marker "
                "file",
            )
        self._raft = raft
        self._disk = disk
        self._request_number = int(
            pysyncobj_monotonic_time() * 1e6
        )  # ignore responses meant for a previous process
        self._responses: dict[str, TermResponse] = {}
        self._term_adopted = False  # the highest term is known and the next one was entered
        self.reminder: LogPosition | None = None
        """The term of the leader whose reminder started this, and the last entry that it named."""
        self._requested_at = float("-inf")
        _log.warning("log_rejoins path=%s", disk.full_path_of(REJOIN_MARKER_FILE))

    def may_process_message(self, peer: RaftPeer, message: RaftMessage) -> bool:
        """Return True if a node that is rejoining after losing its Raft log may process `message`.

        Responses to its term requests are handled here, and return False.
        """
        match message:
            case TermResponse(_, number, membership):
                self._raft.members.learn_membership_from_peer(membership)
                if number == self._request_number and not self._term_adopted:
                    self._responses[str(peer.id)] = message
                    self._try_adopt_term()
                return False
            case AppendEntries() | SnapshotChunk() | HigherTermNotice() | TermRequest():
                return self._term_adopted
            case (
                RequestVote()
                | VoteGranted()
                | PreVote()
                | PreVoteReply()
                | TimeoutNow()
                | AppendResponse()
            ):
                return False
            case _:
                assert_never(message)

    def tick(self) -> bool:
        """Take the next step of catching up after the loss of this node's Raft log. Return True
        once the node may vote again.
        """
        if not self._term_adopted:
            self._request_terms()
            return False
        raft = self._raft
        entry = raft.journal.get_entry(raft.commit_index)
        if entry is None or entry.term != raft.term:
            return False
        if self.reminder and self.reminder.term == raft.term and entry.index < self.reminder.index:
            return False
        raft.journal.sync()
        try:
            self._disk.remove(REJOIN_MARKER_FILE)
            self._disk.sync_directory()
        except OSError as error:
            path = self._disk.full_path_of(REJOIN_MARKER_FILE)
            raise DiskFailedError("cannot write to the Raft log directory", error, path) from error
        _log.warning("log_rejoined index=%d term=%d", entry.index, raft.term)
        return True

    def _request_terms(self) -> None:
        raft = self._raft
        now = pysyncobj_monotonic_time()
        if now - self._requested_at < TERM_REQUEST_INTERVAL_S:
            return
        self._requested_at = now
        for peer in sorted(raft.connected_peers, key=lambda item: str(item.id)):
            raft.transport.transmit(peer, TermRequest(raft.term, self._request_number))

    def _try_adopt_term(self) -> None:
        raft = self._raft
        if self._responses.keys() >= self._required_responders():
            highest = max(raft.term, *(item.term for item in self._responses.values()))
            if self.reminder is not None and self.reminder.term >= highest:
                raft.adopt_term_without_voting(self.reminder.term)
            else:
                raft.adopt_term_without_voting(highest + 1)
            self._term_adopted = True

    def _required_responders(self) -> set[str]:
        """Return the nodes that must report their Raft term before this node can rejoin: the newest
        configuration's members, and the members that those know.
        """
        memberships = [self._raft.members.last_committed]
        memberships += [item.membership for item in self._responses.values()]
        newest = max(memberships, key=lambda item: item.index)
        members = {item.name for item in newest.all_members}
        for name in members & self._responses.keys():
            members |= {item.name for item in self._responses[name].membership.all_members}
        return members - {self._raft.members.me}


# The last committed membership is stored next to the log, so that the node knows whom to ask if the
# log is lost.


MEMBERS_FILE = "members"


def store_membership(disk: Disk, membership: Membership) -> None:
    """Store a committed membership, replacing the previous one. Raises DiskFailedError."""
    try:
        replace_file_atomically(
            disk, MEMBERS_FILE, (settings_and_members.encode_membership(membership),)
        )
    except OSError as error:
        raise DiskFailedError(
            "cannot write the Raft member list", error, disk.full_path_of(MEMBERS_FILE)
        ) from error


def load_membership(disk: Disk) -> Membership | None:
    """Return the stored membership, or None if the file is missing or invalid."""
    try:
        data = disk.read(MEMBERS_FILE)
    except OSError as error:
        raise DiskFailedError(
            "cannot read the Raft member list", error, disk.full_path_of(MEMBERS_FILE)
        ) from error
    try:
        return None if data is None else settings_and_members.decode_membership(data)
    except DECODE_ERRORS:
        return None


# Recovery from a lost quorum: one node continues on its own, with the log it has.
#
# This is outside Raft's guarantees. Entries that only the lost nodes acknowledged are gone, and if
# those nodes return they form a second cluster with a diverging log. So an operator does this
# manually on one node, and the others join again with empty directories.
#
# A configuration entry in a new term makes this node the only voter. At its next start it leads
# immediately and commits its entire log, including entries that never reached a majority.


class LogPosition(msgspec.Struct, frozen=True):
    """The index and term of a log's last entry.

    Recover the surviving node with the greatest (term, index): its log is the most up to date.
    """

    index: int
    term: int


def read_last_log_position(directory: Path) -> LogPosition:
    """Return the index and term of the last entry in a stopped node's Raft log, without changing
    any entry.

    Raises LogFailedError if there is no log, or the node is running or waiting to rejoin. Also
    raises LogCorruptError and DiskFailedError.
    """
    disk = OsDisk(directory)
    try:
        log = _open_for_recovery(disk)
        try:
            return LogPosition(log.last_entry.index, log.last_entry.term)
        finally:
            log.close()
    finally:
        disk.close()


def force_single_member_cluster(directory: Path, me: RaftMember) -> LogPosition:
    """Make `me` the only member of a stopped node's log, and return the log's previous last
    position.

    Safe to repeat. Raises LogFailedError if there is no log, or the node is running or waiting to
    rejoin. Also raises LogCorruptError and DiskFailedError.
    """
    disk = OsDisk(directory)
    try:
        return force_single_member_on_disk(disk, me)
    finally:
        disk.close()


def force_single_member_on_disk(disk: Disk, me: RaftMember) -> LogPosition:
    """Make `me` the only Raft member, to recover from a lost quorum, on a disk that is already
    open. Return the log's previous last position.
    """
    log = _open_for_recovery(disk)
    last = log.last_entry
    term = max(log.term, last.term) + 1
    log.store_term_and_vote(term, me.name)
    log.append(
        settings_and_members.make_membership_log_entry(Membership((me,)), last.index + 1, term)
    )
    log.close()
    return LogPosition(last.index, last.term)


def _open_for_recovery(disk: Disk) -> Journal:
    if is_rejoining(disk):
        raise LogFailedError(
            "cannot recover the cluster from this node: its damaged Raft log was moved aside, and "
            "it is waiting to rejoin",
            at=disk.full_path_of(REJOIN_MARKER_FILE),
            hint="recover another node, or rename the *.damaged-N files to their original names "
            "and delete this marker file",
        )
    if disk.read(journal.JOURNAL_FILE) is None:
        raise LogFailedError(
            "Raft log not found",
            at=disk.full_path_of(journal.JOURNAL_FILE),
            hint="run the recovery on a node that was a voter, with that node's data directory",
        )
    log = open_verified_journal(disk)
    stored = SnapshotStore(disk).load()
    check_no_gap_after_snapshot(
        log, 1 if stored is None else stored.index, disk.full_path_of(journal.JOURNAL_FILE)
    )
    if stored is not None and not log.has_entry(stored.index, stored.term):
        # Killed between storing a leader's snapshot and resetting the journal.
        log.reset(RaftEntry(NO_OP, stored.index, stored.term))
    if not len(log):
        raise LogFailedError(
            "cannot recover the cluster from this node: the Raft log is empty",
            at=disk.full_path_of(journal.JOURNAL_FILE),
            hint="recover another node",
        )
    return log


# Opening a log, at startup or once the disk accepts writes again after a failure.
#
# The disk's contents are unknown at that point. A killed process's last writes may be only in the
# page cache. A page whose sync failed may look written in the cache while the disk has the old
# data, and no later sync writes it (fsync(2); Rebello et al., "Can Applications Recover from fsync
# Failures?", 2020). The same applies to directory entries. So the files are verified from the first
# byte and copied to new files. Nothing that depends on the old files is acknowledged until all the
# new ones are in place.


PROBE_FILE = "probe"
_PROBE_BYTES = 64 << 10


def open_verified_journal(disk: Disk) -> Journal:
    """Verify and durably rewrite the snapshot and the journal, and return the journal.

    Raises DiskFailedError if the disk still fails, or LogCorruptError if a file is corrupt. Safe to
    retry.
    """
    check_disk_writable(disk)
    # Snapshot first: the journal may start where it ends, and its name may not be durable yet.
    SnapshotStore(disk).verify_and_rewrite()
    return Journal(disk)


def check_disk_writable(disk: Disk) -> None:
    """Check that the disk is writable by syncing and deleting a file the size of one journal growth
    step.
    """
    try:
        file = disk.create(PROBE_FILE)
        try:
            file.preallocate(0, RESERVE_BYTES)
            file.write_at(0, bytes(_PROBE_BYTES))
            file.sync()
        finally:
            file.close()
            disk.remove(PROBE_FILE)
    except OSError as error:
        raise DiskFailedError(
            "cannot write a test file in the Raft log directory",
            error,
            disk.full_path_of(PROBE_FILE),
        ) from error
