"""Log replication (Raft, figure 2), for both the leader and the followers.

This replaces pysyncobj's implementation, which truncates committed entries without a conflict,
commits on an unverified snapshot chunk and accepts acknowledgements from any term. Acknowledgements
are deferred until the journal is synced, so that one sync covers many entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

import msgspec

from reconciler.raft import snapshot
from reconciler.raft.disk_and_quorum_recovery import LogPosition
from reconciler.raft.errors import LogCorruptError, LogFailedError, NotLeaderError
from reconciler.raft.messages import (
    MAX_BATCH_BYTES,
    SNAPSHOT_CHUNK_BYTES,
    AppendEntries,
    AppendResponse,
    HigherTermNotice,
    RaftMessage,
    SnapshotChunk,
)
from reconciler.raft.pysyncobj_adapter import pysyncobj_monotonic_time

if TYPE_CHECKING:
    from reconciler.errors import MillError
    from reconciler.raft.consensus import RaftNode
    from reconciler.raft.journal import RaftEntry
    from reconciler.raft.pysyncobj_adapter import RaftPeer
    from reconciler.raft.snapshot import RaftSnapshot


class RaftProtocolError(ValueError):
    """A peer violated the Raft protocol; its connection is closed."""


COMMIT_NOTICE_DELAY_S = 0.002
"""How long a commit notice waits for new entries to piggyback on. A client's next write needs about
1 ms to arrive through the API; a separate notice would wake every node just then."""
LEARNER_BATCH_INTERVAL_S = 0.05
"""The minimum interval between commit notices to learners. No commit waits for a learner, so a
burst of entries costs each of them one message, one sync and one update of its edge."""


_REMINDER_TERM = 0
"""With this `prev_term`, which no entry after the first has, `prev_index` reminds a follower of the
last entry that it has acknowledged in this term, or of a committed entry that it had before. Its
log cannot end before that, unless its disk was replaced by an older copy. An older version takes
the message for an ordinary mismatch.
"""


def is_reminder(message: RaftMessage) -> bool:
    """Return True if a message only names the last entry that its recipient has acknowledged."""
    return (
        isinstance(message, AppendEntries)
        and message.prev_term == _REMINDER_TERM
        and message.prev_index > 1
    )


class _SnapshotTransfer:
    """A snapshot that is being sent to one follower."""

    def __init__(self, data: bytes, index: int, term: int) -> None:
        self.data = data
        self.index = index
        self.term = term
        self.offset = 0


class LogReplication:
    """Sends entries to followers, or accepts them from the leader. Raft thread only."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self.chunk_bytes = SNAPSHOT_CHUNK_BYTES
        self.next_number = 1  # sequence number of the next message that needs a response
        self._deferred_acks: list[tuple[RaftPeer, AppendResponse]] = []
        self._stale_rejections_until: dict[
            str, int
        ] = {}  # peer -> ignore rejections up to this number
        self._probe_index: dict[str, int] = {}  # peer -> index suggested by its last rejection
        self._transfers: dict[str, _SnapshotTransfer] = {}
        self._announce_at = float("inf")  # when to send a separate commit notice
        self._learners_due_at = float("-inf")  # when to send learners entries or a heartbeat
        self._learners_notified_at = float("-inf")
        self._learners_commit_index = 0  # the last commit index that learners were sent
        self._first_valid_number: dict[
            str, int
        ] = {}  # peer -> lower numbers predate its (re)addition
        self._stored_index: dict[str, int] = {}
        """Maps each peer to the highest committed index that it is known to have stored. Unlike
        `match_index`, this outlasts the term, so a new leader can detect a peer's older disk.
        """
        self.first_leader_commit: int | None = None
        """The first commit index of a leader's own term since the log was opened. Until then, a
        leader that has just started does not know what is committed.
        """
        self._incoming_snapshot = bytearray()
        self._incoming_from: tuple[str, int, int, int] | None = None  # peer, term, index, size

    # Leader side.

    def add_follower(self, peer: RaftPeer) -> None:
        """Start tracking a follower whose log is unknown to this leader.

        It may have the name of a removed member whose responses are still in flight.
        """
        raft = self._raft
        raft.next_index[peer] = raft.journal.last_entry.index + 1
        raft.match_index[peer] = 0
        raft.last_response_times[peer] = pysyncobj_monotonic_time()
        self._first_valid_number[peer.id] = self.next_number
        self._learners_due_at = float("-inf")
        self._probe_index.pop(peer.id, None)
        self._transfers.pop(peer.id, None)

    def remember_follower_logs(self) -> None:
        """Note at the end of a term as leader which committed entries each follower has."""
        raft = self._raft
        for peer in raft.members.followers:
            self._remember_stored(peer, min(raft.match_index.get(peer, 0), raft.commit_index))

    def _remember_stored(self, peer: RaftPeer, index: int) -> None:
        self._stored_index[peer.id] = max(self._stored_index.get(peer.id, 0), index)

    def forget_logs_except(self, members: Collection[str]) -> None:
        """Forget the logs of all other peers, because a new node may take a removed one's name."""
        self._stored_index = {
            name: index for name, index in self._stored_index.items() if name in members
        }

    def send_entries_to_voters(self) -> None:
        """Send every voter a heartbeat with the entries it lacks."""
        self._announce_at = float("inf")
        self._send_to_connected(self._raft.voters)

    def update_learners_if_due(self) -> None:
        """Send every learner a heartbeat with the entries it lacks, after a commit or a pause."""
        raft = self._raft
        now = pysyncobj_monotonic_time()
        if now < self._learners_due_at:
            return
        self._learners_due_at = now + raft.timing.learner_heartbeat_s
        if raft.commit_index != self._learners_commit_index:
            self._learners_commit_index = raft.commit_index
            self._learners_notified_at = now
        self._send_to_connected(raft.members.non_voters)

    def _send_to_connected(self, peers: list[RaftPeer]) -> None:
        for peer in peers:
            if peer in self._raft.connected_peers:
                self.send(peer)
            else:
                self._transfers.pop(peer.id, None)

    def on_commit_advanced(self) -> None:
        """Schedule a message that tells the followers the leader's new commit index.

        It is delayed briefly, because a client that just got its response often sends new entries
        that can carry it.
        """
        if not self._raft.is_raft_leader:
            return
        due_at = pysyncobj_monotonic_time() + COMMIT_NOTICE_DELAY_S
        if self._raft.voters:
            self._announce_at = min(self._announce_at, due_at)
        batch_at = max(due_at, self._learners_notified_at + LEARNER_BATCH_INTERVAL_S)
        self._learners_due_at = min(self._learners_due_at, batch_at)

    def next_deadline(self) -> float:
        """Return the monotonic time of the leader's next commit notice or message to learners."""
        has_learners = bool(self._raft.members.non_voters)
        return min(self._announce_at, self._learners_due_at) if has_learners else self._announce_at

    def announce_commit_if_due(self) -> None:
        """Send the commit index to the voters if no entries have carried it. No response is
        requested.
        """
        if pysyncobj_monotonic_time() < self._announce_at:
            return
        self._announce_at = float("inf")
        raft = self._raft
        last = self._raft.journal.last_entry
        notice = AppendEntries(raft.term, 0, raft.commit_index, last.index, last.term, [])
        for peer in raft.voters:
            if peer in raft.connected_peers:
                if raft.next_index[peer] == last.index + 1:
                    raft.transport.transmit(peer, notice)
                else:
                    self.send(peer)

    def send(self, peer: RaftPeer) -> None:
        """Send a follower the Raft log entries that it lacks, as far as buffer space allows, or a
        heartbeat if it lacks none.
        """
        raft = self._raft
        journal = self._raft.journal
        while raft.transport.has_buffer_space(peer):
            last = raft.members.last_index_to_send_to_peer(peer)
            next_index = min(raft.next_index[peer], last + 1)
            if next_index <= journal.first_index:
                self._send_snapshot(peer)
                return
            previous = journal.get_entry(next_index - 1)
            assert previous is not None, "the entry before the next one is held"
            entries = [
                entry
                for entry in journal.read_entry_batch(next_index, MAX_BATCH_BYTES)
                if entry.index <= last
            ]
            message = AppendEntries(
                raft.term,
                self._next_sequence_number(),
                raft.commit_index,
                previous.index,
                previous.term,
                entries,
            )
            raft.next_index[peer] = next_index + len(entries)
            if not raft.transport.transmit(peer, message) or next_index + len(entries) > last:
                return

    def on_follower_ack(self, peer: RaftPeer, ack: AppendResponse) -> None:
        """Handle a follower's response. Responses from other terms are ignored."""
        raft = self._raft
        if not raft.is_raft_leader or ack.term != raft.term or peer not in raft.next_index:
            return
        if not (ack.number or ack.success or ack.reset):  # it has lost entries, and is rejoining
            self._stored_index.pop(peer.id, None)
            self.add_follower(peer)
            return
        if ack.number < self._first_valid_number.get(peer.id, 0):
            return
        raft.last_response_times[peer] = pysyncobj_monotonic_time()
        raft.reads.on_ack(peer.id, ack.number)
        if ack.success:
            matched = ack.next_index - 1
            if matched > raft.journal.last_entry.index:
                raise RaftProtocolError(
                    f"Raft protocol violation: {peer.id} acknowledged entry {matched}, which was "
                    "never sent"
                )
            # Never move back: later entries are in flight and would be sent again.
            raft.match_index[peer] = max(raft.match_index[peer], matched)
            raft.next_index[peer] = max(raft.next_index[peer], matched + 1)
            self._probe_index.pop(peer.id, None)
        elif ack.reset and ack.number > self._stale_rejections_until.get(peer.id, 0):
            # Back up once for a whole pipeline of rejections, not once for each.
            self._stale_rejections_until[peer.id] = self.next_number - 1
            self._transfers.pop(peer.id, None)
            if ack.next_index <= self._find_durable_index(peer):
                self._remind_of_acknowledged_entries(peer)
            probe = max(ack.next_index, raft.match_index[peer] + 1)
            raft.next_index[peer] = probe
            if self._probe_index.get(peer.id) != probe:
                self._probe_index[peer.id] = probe
                self.send(peer)
            # After the same rejection twice, wait for the heartbeat; otherwise both nodes would
            # spin.
            return
        due_index = raft.members.last_index_to_send_to_peer(peer)
        if peer not in raft.voters:  # later entries wait for the next batch
            due_index = min(due_index, self._learners_commit_index)
        if raft.next_index[peer] <= due_index or peer.id in self._transfers:
            self.send(peer)

    def _find_durable_index(self, peer: RaftPeer) -> int:
        """Return the last index that a follower is known to have stored."""
        return max(self._raft.match_index.get(peer, 0), self._stored_index.get(peer.id, 0))

    def _remind_of_acknowledged_entries(self, peer: RaftPeer) -> None:
        raft = self._raft
        if (matched := self._find_durable_index(peer)) > 1:
            reminder = AppendEntries(raft.term, 0, 0, matched, _REMINDER_TERM, [])
            raft.transport.transmit(peer, reminder)

    def cancel_snapshot_transfers(self) -> None:
        """Cancel all snapshot transfers, because a newer snapshot replaced the one being sent."""
        self._transfers.clear()

    def _send_snapshot(self, peer: RaftPeer) -> None:
        raft = self._raft
        transfer = self._transfers.get(peer.id)
        if transfer is None:
            self._remind_of_acknowledged_entries(peer)  # the snapshot would hide a loss
            data = raft.snapshots.read()
            if data is None:
                raise LogFailedError(
                    "cannot bring a follower up to date: Raft log entries are missing, and no "
                    "snapshot covers them"
                )
            decoded = snapshot.decode_snapshot(data, raft.snapshots.path)
            transfer = self._transfers[peer.id] = _SnapshotTransfer(
                data, decoded.index, decoded.term
            )
        while raft.transport.has_buffer_space(peer):
            part = transfer.data[transfer.offset : transfer.offset + self.chunk_bytes]
            chunk = SnapshotChunk(
                raft.term,
                self._next_sequence_number(),
                transfer.index,
                transfer.term,
                len(transfer.data),
                transfer.offset,
                part,
            )
            transfer.offset += len(part)
            if transfer.offset >= len(transfer.data):
                del self._transfers[peer.id]
                raft.next_index[peer] = transfer.index + 1
                raft.transport.transmit(peer, chunk)
                return
            if not raft.transport.transmit(peer, chunk):
                return

    def _next_sequence_number(self) -> int:
        number = self.next_number
        self.next_number += 1
        return number

    # Follower side.

    def on_append_entries(self, peer: RaftPeer, message: AppendEntries) -> None:
        """Append the leader's entries if the logs match, or reply with the index to retry from."""
        _check_entries(message)
        raft = self._raft
        if is_reminder(message):
            self._on_reminder(peer, message)
            return
        if not self._accept_leader(peer, message.term):
            return
        self._remember_stored(peer, message.commit)
        journal = raft.journal
        start = message.prev_index
        if start >= journal.first_index and not journal.has_entry(start, message.prev_term):
            hint = self._next_index_hint(start)
            self._defer_ack(
                peer, AppendResponse(raft.term, message.number, hint, success=False, reset=True)
            )
            return
        # Indexes below the journal's first are in the snapshot, so they are committed and match.
        self._append_entries(message.entries)
        matched = start + len(message.entries)
        if self.first_leader_commit is None and journal.has_entry(message.commit, message.term):
            self.first_leader_commit = message.commit
        raft.advance_commit_index(min(message.commit, matched))
        if message.number:
            self._defer_ack(
                peer,
                AppendResponse(raft.term, message.number, matched + 1, success=True, reset=False),
            )

    def _on_reminder(self, peer: RaftPeer, reminder: AppendEntries) -> None:
        """Rejoin if the log has become shorter, and then ask the leader to send it again."""
        raft = self._raft
        if (
            reminder.term >= raft.term  # the leader of a later term may have truncated the log
            and raft.journal.last_entry.index < reminder.prev_index
            and raft.rejoin_with_outdated_log(LogPosition(reminder.prev_index, reminder.term))
        ):
            self._defer_ack(peer, AppendResponse(reminder.term, 0, 0, success=False, reset=False))

    def on_snapshot_chunk(self, peer: RaftPeer, chunk: SnapshotChunk) -> None:
        """Add a chunk to the incoming snapshot. Once it is complete, verify and install it."""
        raft = self._raft
        if not self._accept_leader(peer, chunk.term):
            return
        if not self._add_chunk(peer, chunk):
            self._defer_ack(
                peer, AppendResponse(raft.term, chunk.number, 0, success=False, reset=False)
            )
            return
        data = bytes(self._incoming_snapshot)
        self._incoming_snapshot = bytearray()
        self._incoming_from = None
        try:
            received = snapshot.decode_snapshot(data, f"snapshot from {peer.id}")
        except LogCorruptError as error:
            raise RaftProtocolError(str(error)) from error
        if not self._is_snapshot_redundant(received):
            raft.install_snapshot(received, data)
        self._defer_ack(
            peer,
            AppendResponse(raft.term, chunk.number, received.index + 1, success=True, reset=False),
        )

    def send_deferred_acks(self) -> None:
        """Send the deferred acknowledgements. Call only after the journal is synced."""
        deferred = self._deferred_acks
        self._deferred_acks = []
        for peer, ack in deferred:
            self._raft.transport.transmit(peer, ack)

    def _accept_leader(self, peer: RaftPeer, term: int) -> bool:
        """Follow a leader of this or a later term and return True; notify a stale leader and return
        False.
        """
        raft = self._raft
        if term < raft.term:
            raft.transport.transmit(peer, HigherTermNotice(raft.term))
            return False
        if raft.is_raft_leader and term == raft.term:
            raise LogFailedError(
                f"Raft protocol violation: two leaders in term {term}: this node and {peer.id}"
            )
        raft.follow_leader(peer, term)
        return True

    def _is_snapshot_redundant(self, received: RaftSnapshot) -> bool:
        """Return True if this node already has everything in the snapshot, which must then not be
        installed.
        """
        raft = self._raft
        return received.index <= raft.applied_index or raft.journal.has_entry(
            received.index, received.term
        )

    def _append_entries(self, entries: list[RaftEntry]) -> None:
        raft = self._raft
        journal = self._raft.journal
        appended: list[RaftEntry] = []
        for entry in entries:
            if entry.index < journal.first_index or journal.has_entry(entry.index, entry.term):
                continue
            if entry.index <= journal.last_entry.index:
                if entry.index <= raft.commit_index or entry.index <= raft.applied_index:
                    raise LogFailedError(
                        "Raft protocol violation: received a conflicting entry for committed "
                        f"index {entry.index}"
                    )
                journal.truncate_from(entry.index)
                raft.members.truncate_from(entry.index)
            journal.append(entry)
            appended.append(entry)
        raft.members.record_membership_entries(appended)
        raft.members.apply_latest_membership()

    def _next_index_hint(self, index: int) -> int:
        """Return the index the leader should try next: just past the log's end, or the start of the
        conflicting term.
        """
        raft = self._raft
        journal = self._raft.journal
        local_entry = journal.get_entry(index)
        if local_entry is None:
            return journal.last_entry.index + 1
        lowest = max(journal.first_index, raft.commit_index) + 1
        while index > lowest and journal.has_entry(index - 1, local_entry.term):
            index -= 1
        return index

    def _add_chunk(self, peer: RaftPeer, chunk: SnapshotChunk) -> bool:
        """Append a chunk and return True if the snapshot is complete. Chunks of other transfers are
        dropped.
        """
        if chunk.size > snapshot.MAX_SNAPSHOT_BYTES or chunk.offset + len(chunk.data) > chunk.size:
            raise RaftProtocolError(
                f"{peer.id} sent a Raft snapshot with an invalid size of {chunk.size} bytes"
            )
        source = (peer.id, chunk.term, chunk.index, chunk.size)
        if chunk.offset == 0:
            self._incoming_snapshot = bytearray()
            self._incoming_from = source
        if self._incoming_from != source or chunk.offset != len(self._incoming_snapshot):
            return False
        self._incoming_snapshot += chunk.data
        return len(self._incoming_snapshot) == chunk.size

    def _defer_ack(self, peer: RaftPeer, ack: AppendResponse) -> None:
        self._deferred_acks.append((peer, ack))


def _check_entries(message: AppendEntries) -> None:
    index = message.prev_index
    term = message.prev_term
    for entry in message.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term or not entry.command:
            raise RaftProtocolError(
                f"cannot append to the Raft log: entry {entry.index} of term {entry.term} is out "
                "of order"
            )
        term = entry.term


# Read index (Ongaro's thesis, 6.4): linearizable reads without writing to the log.
#
# A read records the commit index, then waits for a majority to acknowledge, in this term, a
# heartbeat sent AFTER the read was requested. That proves no other leader had committed anything by
# then, even if this process was paused in between. All reads of one tick share a heartbeat.


ReadCallback = Callable[[int, "MillError | None"], None]


class _PendingRead(msgspec.Struct, frozen=True):
    term: int
    index: int
    number: int
    done: ReadCallback


class ReadIndexTracker:
    """Tracks pending linearizable reads. `request` is thread-safe; the rest runs in the Raft
    thread.
    """

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self._queued: deque[ReadCallback] = deque()
        self._pending: list[_PendingRead] = []
        self._acked_number: dict[str, int] = {}  # peer -> newest heartbeat it acknowledged

    def queue_linearizable_read(self, done: ReadCallback) -> None:
        """Queue a linearizable read. `done(index, None)` is called once it is safe to read the
        state at that log index, or with an error.
        """
        self._queued.append(done)

    def on_ack(self, peer_id: str, number: int) -> None:
        """Record that a peer acknowledged heartbeat `number` in the current term."""
        self._acked_number[peer_id] = max(self._acked_number.get(peer_id, 0), number)

    def start_queued_reads(self) -> None:
        """Start the queued linearizable reads by sending the voters one heartbeat, which
        confirms this node's leadership for all of them.
        """
        if not self._queued:
            return
        raft = self._raft
        batch = [self._queued.popleft() for _ in range(len(self._queued))]
        if not raft.is_leader_with_applied_log:
            for done in batch:
                done(0, NotLeaderError(raft.leader_to_redirect_to))
            return
        index = raft.commit_index
        number = raft.replication.next_number
        raft.send_heartbeat()
        self._pending += [_PendingRead(raft.term, index, number, done) for done in batch]
        if not raft.voters:
            self.complete_confirmed_reads()

    def complete_confirmed_reads(self) -> None:
        """Complete the reads that a majority has confirmed and whose index is applied."""
        raft = self._raft
        pending = self._pending
        self._pending = []
        for read in pending:
            if not raft.is_leader_with_applied_log or read.term != raft.term:
                read.done(0, NotLeaderError(raft.leader_to_redirect_to))
            elif raft.applied_index >= read.index and self._is_confirmed(read.number):
                read.done(read.index, None)
            else:
                self._pending.append(read)

    def _is_confirmed(self, number: int) -> bool:
        acks = sum(self._acked_number.get(peer.id, 0) >= number for peer in self._raft.voters)
        return self._raft.is_majority(1 + acks)
