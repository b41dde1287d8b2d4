"""A Raft node that uses pysyncobj for elections and commit counting, and replaces the rest.

Kept from pysyncobj: the tick, terms, votes, election timeouts, the leader's commit rule, stepping
down without a quorum, and leadership transfer. Replaced: the journal, snapshots, replication and
reads (`replication.py`), applying entries, proposals and the transport. Added: pre-vote. Everything
runs in one thread, driven by `doTick`; if that raises, the node must stop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Any, NoReturn

import msgspec
from pysyncobj.config import SyncObjConf
from pysyncobj.syncobj import _RAFT_STATE

from reconciler.errors import MillError
from reconciler.raft import messages, snapshot
from reconciler.raft.disk import Disk
from reconciler.raft.disk_and_quorum_recovery import (
    LogPosition,
    RejoinProtocol,
    is_rejoining,
    mark_log_as_outdated,
)
from reconciler.raft.errors import (
    LogFailedError,
    MembershipChangeInProgressError,
    NotLeaderError,
    OutcomeUnknownError,
)
from reconciler.raft.history_archive import CompactedLogArchive
from reconciler.raft.journal import COMMAND, NO_OP, Journal, RaftEntry, check_no_gap_after_snapshot
from reconciler.raft.membership import LeadershipTransfer, MembershipManager, TransferCallback
from reconciler.raft.messages import PreVote, PreVoteReply, TermRequest
from reconciler.raft.pysyncobj_adapter import (
    NoOpPoller,
    PeerTransport,
    Poller,
    RaftListener,
    RaftPeer,
    SyncObjAdapter,
    SyncObjJournal,
    pysyncobj_monotonic_time,
)
from reconciler.raft.replication import LogReplication, RaftProtocolError, ReadIndexTracker
from reconciler.raft.settings_and_members import (
    RaftMember,
    RaftSettings,
    RaftStateMachine,
    RaftTimings,
)
from reconciler.raft.snapshot import RaftSnapshot, SnapshotStore

MAX_APPLIED_PER_TICK = 2048  # so that a long replay does not delay heartbeats
MAX_PROPOSED_BYTES_PER_TICK = 4 << 20  # for the same reason
OUTCOME_TIMEOUT_S = 5.0  # the next leader commits something by then, even on a busy machine

ProposalCallback = Callable[[int, object, "MillError | None"], None]


class RaftNodeDependencies(msgspec.Struct, frozen=True):
    """The components that a Raft node is built from."""

    journal: Journal
    snapshots: SnapshotStore
    machine: RaftStateMachine
    transport: PeerTransport
    poller: Poller
    listener: RaftListener
    disk: Disk
    archive: CompactedLogArchive | None = None  # None if the disk is simulated


class RaftNode(SyncObjAdapter):
    """The Raft consensus logic of one cluster member, which runs elections, replicates the log and
    applies committed entries.

    Other threads may only call `propose`, `transfer_leadership`, `find_missed_indexes`,
    `reads.request`, `members.request_change` and `members.progress`.
    """

    def __init__(
        self,
        me: str,
        bootstrap_members: tuple[RaftMember, ...],
        components: RaftNodeDependencies,
        timing: RaftTimings,
        snapshot_bytes: int,
        snapshot_entries: int = RaftSettings.snapshot_entries,
    ) -> None:
        self.journal = components.journal
        self.snapshots = components.snapshots
        self.machine = components.machine
        self.listener = components.listener
        self._archive = components.archive
        self._disk = components.disk
        self.transport = components.transport
        self._io_poller = components.poller
        self.timing = timing
        self.elections, self.reads = PreVoteElectionGuard(self), ReadIndexTracker(self)
        self.replication = LogReplication(self)
        self.members = MembershipManager(self, me, bootstrap_members, components.disk)
        self.rejoin: RejoinProtocol | None = None
        self.is_rejoin_requested = False
        """Set by any thread that has found this node's disk to be an older copy."""
        self.transfer: LeadershipTransfer | None = None
        self._queued_transfers: deque[tuple[str | None, TransferCallback]] = deque()
        self._queued_proposals: deque[tuple[bytes, ProposalCallback]] = deque()
        self._pending: dict[int, tuple[int, ProposalCallback]] = {}  # index -> term, callback
        self._orphaned: dict[
            tuple[int, int], ProposalCallback
        ] = {}  # by (index, term), after leadership was lost
        self._orphaned_deadline_s = 0.0
        self._votes: tuple[int, set[str]] = (0, set())
        self._leadership_announced = False
        self._compaction = CompactionPolicy(components.journal, snapshot_bytes, snapshot_entries)
        self.transport.raft = self
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            useFork=False,
            fullDumpFile=None,
            dynamicMembershipChange=False,
            commandsWaitLeader=False,
            raftMinTimeout=timing.election_min_s,
            raftMaxTimeout=timing.election_max_s,
            appendEntriesPeriod=timing.heartbeat_s,
            leaderFallbackTimeout=timing.step_down_s,
            connectionTimeout=timing.silence_s,
            connectionRetryTime=timing.redial_s,
            journalFile=SyncObjJournal(components.journal),
            pollerType=NoOpPoller(),
        )
        super().__init__(RaftPeer(me), [], conf, nodeClass=RaftPeer, transport=components.transport)
        if is_rejoining(components.disk):
            self.rejoin = RejoinProtocol(self, components.disk)
        self._load()
        self.members.apply_latest_membership()
        self.journal.sync()
        is_empty = self.rejoin is not None or self.journal.last_entry.index <= 1
        self._last_index_at_open = None if is_empty else self.journal.last_entry.index
        self.reset_election_timer(FAST_ELECTION_FRACTION if self.voters else 0.0)

    @property
    def voters(self) -> list[RaftPeer]:
        return self.members.voters

    @property
    def has_pending_proposals(self) -> bool:
        """True if any entry proposed on this node is not applied yet."""
        return bool(self._pending)

    # Called by the components.

    def follow_leader(self, peer: RaftPeer, term: int) -> None:
        """Accept `peer` as the Raft leader of this or a later term, and reset the
        election timer.
        """
        self.elections.on_leader_message()
        heartbeat = {"type": "append_entries", "term": term, "commit_index": self.commit_index}
        self._onMessage(peer, heartbeat)

    def rejoin_with_outdated_log(self, missing: LogPosition) -> bool:
        """Start to rejoin, because a leader of that term has named an entry that the log lacks.

        Return True if this node now abstains from elections.
        """
        if self.rejoin is None and len(self.members.last_committed.all_members) > 1:
            mark_log_as_outdated(self._disk)
            self.rejoin = RejoinProtocol(self, self._disk)
            self.rejoin.reminder = missing
        return self.rejoin is not None

    def send_heartbeat(self) -> None:
        self._SyncObj__sendAppendEntries()

    def peers_with_active_traffic(self) -> Collection[RaftPeer]:
        """Return the peers with which this node exchanges Raft messages now.

        While there is a leader, followers send each other nothing.
        """
        leader = self.elections.responsive_leader
        if leader is None or leader == self.members.me:
            return self.connected_peers
        return {RaftPeer(leader)}

    # Called from other threads.

    def find_missed_indexes(self) -> range | None:
        """Return the committed indexes that the log lacked when it was opened, or None if no leader
        has said yet. A log that was new, or known to be incomplete, has missed none.
        """
        if self._last_index_at_open is None:
            return range(0)
        commit = self.replication.first_leader_commit
        return None if commit is None else range(self._last_index_at_open + 1, commit + 1)

    def propose(self, command: bytes, done: ProposalCallback) -> None:
        """Queue a command for appending to the Raft log.

        `done(index, result, error)` is called in the Raft thread once the command is applied or has
        failed.
        """
        self._queued_proposals.append((command, done))

    def transfer_leadership(self, to: str | None, done: TransferCallback) -> None:
        """Queue a leadership transfer to `to`, or to any caught-up voter. Calls `done(error or
        None)`.
        """
        self._queued_transfers.append((to, done))

    # The raft thread.

    def doTick(self, timeToWait: float = 0.0) -> None:
        """Run one iteration of the Raft loop: hold elections, commit and apply entries, append
        proposals, and exchange messages with peers.

        Waits up to `timeToWait` seconds for a message, or until the next deadline.
        """
        if self.is_rejoin_requested:
            self.is_rejoin_requested = False
            self.rejoin_with_outdated_log(LogPosition(self.commit_index, self.term))
        self.elections.check_election_timer()
        self.reads.start_queued_reads()
        self.journal.sync()  # the leader counts its own copy, so it must be durable first
        self.update_commit_index()
        super().doTick(0.0)
        self._io_poller.poll(min(timeToWait, self._time_to_next_deadline_s()))
        self.journal.sync()
        self.replication.send_deferred_acks()
        self.reads.complete_confirmed_reads()
        if self.rejoin is not None and self.rejoin.tick():
            self.rejoin = None
        if self._orphaned and pysyncobj_monotonic_time() > self._orphaned_deadline_s:
            self._fail_orphaned(
                OutcomeUnknownError("this node lost its leadership before the commit")
            )
        self._start_transfers()
        if self.transfer is not None and self.transfer.tick():
            self.transfer = None
        self.members.tick()
        self.listener.publish_updates_to_event_loop()

    def _time_to_next_deadline_s(self) -> float:
        """Return how long the Raft thread may sleep unless a message or request arrives."""
        now = pysyncobj_monotonic_time()
        if self.is_raft_leader:
            deadline = min(self.next_heartbeat_time(), self.replication.next_deadline())
        else:
            deadline = self.elections.next_deadline()
        if not self._is_idle():
            deadline = min(deadline, now + self.timing.tick_s)
        return max(0.0, min(deadline, self.transport.next_deadline()) - now)

    def _is_idle(self) -> bool:
        """Return True if the leader is active and nothing with a timeout of its own is pending."""
        return (
            self.elections.has_active_leader
            and self.applied_index == self.journal.last_entry.index
            and self.rejoin is None
            and self.transfer is None
            and not self._orphaned
        )

    def append_as_leader(self, entry: RaftEntry, done: ProposalCallback) -> None:
        """Append an entry as the leader, and call `done` once it is committed and applied."""
        self.journal.append(entry)
        self.members.record_membership_entries([entry])
        self._pending[entry.index] = (self.term, done)

    def fail_pending_requests(self) -> None:
        """Fail all pending proposals, changes and transfers, because the node is stopping."""
        self._orphan_pending()
        self._fail_orphaned(OutcomeUnknownError("this node's Raft log stopped"))
        self._SyncObj__raftState = _RAFT_STATE.FOLLOWER
        self._reject_proposals()
        self.members.start_queued_changes()
        self._start_transfers()
        if self.transfer is not None:
            self.transfer.fail(NotLeaderError(self.leader_to_redirect_to))

    def receive(self, peer: RaftPeer, message: messages.RaftMessage) -> None:
        """Handle one message from a peer."""
        if self.rejoin is not None and not self.rejoin.may_process_message(peer, message):
            return
        if self.members.is_removed_peer(peer) and not isinstance(message, messages.AppendResponse):
            return  # the peer was removed but does not know it yet
        if isinstance(message, PreVote | messages.RequestVote) and self.members.is_joining:
            return  # the candidate may take this node for a removed voter of the same name
        match message:
            case messages.AppendEntries():
                self.replication.on_append_entries(peer, message)
            case messages.AppendResponse():
                self.replication.on_follower_ack(peer, message)
            case messages.SnapshotChunk():
                self.replication.on_snapshot_chunk(peer, message)
            case messages.PreVote():
                self.elections.on_pre_vote(peer, message)
            case messages.PreVoteReply():
                self.elections.on_pre_vote_reply(peer, message)
            case messages.HigherTermNotice(term):
                if term > self.term:
                    self.adopt_term(term)
            case messages.RequestVote(term, last_index, last_term):
                request = {"type": "request_vote", "term": term}
                self._onMessage(
                    peer, request | {"last_log_index": last_index, "last_log_term": last_term}
                )
            case messages.VoteGranted(term):
                self._on_vote(peer, term)
            case messages.TimeoutNow(term):
                if self.members.is_voter:
                    self._onMessage(peer, {"type": "timeout_now", "term": term})
            case messages.TermRequest(_, number):
                response = messages.TermResponse(self.term, number, self.members.current_membership)
                self.transport.transmit(peer, response)
            case messages.TermResponse(_, _, membership):
                self.members.learn_membership_from_peer(membership)
            case other:
                raise RaftProtocolError(f"{type(other).__name__} is not a valid Raft message")

    def install_snapshot(self, received: RaftSnapshot, data: bytes) -> None:
        """Replace the state and the journal with a verified snapshot from the leader."""
        self._archive_current_files()
        self.snapshots.store(data)
        self.machine.load_snapshot(received.state)
        self.journal.reset(RaftEntry(NO_OP, received.index, received.term))
        self.members.reset(received.members, [])
        self.replication.forget_logs_except(())  # the snapshot may hide a removal
        self.members.apply_latest_membership()
        self._resume_from_snapshot(received.index)
        self._fail_orphaned(
            OutcomeUnknownError(
                "this node caught up from a snapshot, which does not record individual results"
            ),
            lambda index, _: index <= received.index,
        )

    def _onMessage(self, peer: RaftPeer, message: dict[str, Any]) -> None:
        self._SyncObj__onMessageReceived(peer, message)

    def _on_vote(self, peer: RaftPeer, term: int) -> None:
        if term != self.term:
            return  # a vote from an old election must not reset the count of this one
        if self._votes[0] != term:
            self._votes = (term, set())
        # pysyncobj counts messages, without checking for duplicates or non-voters.
        if peer in self.voters and peer.id not in self._votes[1]:
            self._votes[1].add(peer.id)
            self._onMessage(peer, {"type": "response_vote", "term": term})

    def _load(self) -> None:
        self.machine.reset()
        stored = self.snapshots.load()
        first = self.journal[0]
        if stored is None:
            check_no_gap_after_snapshot(self.journal, 1, self.snapshots.path)
            self.members.record_membership_entries(self.journal.copy_entries())
            self._compaction.on_snapshot(0)
            return
        check_no_gap_after_snapshot(self.journal, stored.index, self.snapshots.path)
        self.machine.load_snapshot(stored.state)
        if not self.journal.has_entry(stored.index, stored.term):
            # Killed between storing a leader's snapshot and resetting the journal.
            assert first.index <= stored.index
            self.journal.reset(RaftEntry(NO_OP, stored.index, stored.term))
        self.members.reset(stored.members, self.journal.copy_entries())
        self._resume_from_snapshot(stored.index)

    def _archive_current_files(self) -> None:
        """Archive the snapshot and the journal before the snapshot is replaced."""
        if self._archive is not None:
            self.journal.sync()
            self._archive.archive_snapshot_and_journal(self._compaction.index, self.applied_index)

    def _resume_from_snapshot(self, index: int) -> None:
        self._compaction.on_snapshot(index)
        self._SyncObj__raftLastApplied = index
        self.advance_commit_index(index)

    def _start_transfers(self) -> None:
        while self._queued_transfers:
            to, done = self._queued_transfers.popleft()
            try:
                if self.transfer is not None:
                    raise MembershipChangeInProgressError(
                        "another Raft leadership transfer is in progress"
                    )
                self.transfer = LeadershipTransfer(self, to, done)
            except MillError as error:
                done(error)

    def _reject_proposals(self) -> None:
        while self._queued_proposals:
            self._queued_proposals.popleft()[1](0, None, NotLeaderError(self.leader_to_redirect_to))

    # Orphaned proposals were appended by this node as leader, but not committed before it lost
    # leadership. The log shows their outcome as soon as the next leader commits anything.

    def _orphan_pending(self) -> None:
        waiting = self._pending
        self._pending = {}
        self._orphaned |= {(index, term): done for index, (term, done) in waiting.items()}
        self._orphaned_deadline_s = pysyncobj_monotonic_time() + OUTCOME_TIMEOUT_S

    def _resolve_orphaned(self, entry: RaftEntry, result: object) -> None:
        """Resolve the proposals that were still pending when this node lost leadership, if applying
        `entry` shows their outcome.

        A log that contains `entry` has no other entry at its index and none of an earlier term
        after it, so such proposals were never committed.
        """
        done = self._orphaned.pop((entry.index, entry.term), None)
        if done is not None:
            done(entry.index, result, None)
        self._fail_orphaned(
            NotLeaderError(self.leader_to_redirect_to), lambda _, term: term < entry.term
        )

    def _fail_orphaned(
        self, error: MillError, predicate: Callable[[int, int], bool] = lambda _index, _term: True
    ) -> None:
        for key in [key for key in self._orphaned if predicate(*key)]:
            self._orphaned.pop(key)(0, None, error)

    # Overrides of pysyncobj's methods (listed in `OVERRIDDEN_METHODS`).

    def _SyncObj__setState(self, newState: int) -> None:
        was_leader = self.is_raft_leader
        super()._SyncObj__setState(newState)
        if was_leader and not self.is_raft_leader:
            self.replication.remember_follower_logs()
            if self._SyncObj__raftLeader is self.selfNode:
                self._SyncObj__raftLeader = None
            self._orphan_pending()
            if self._leadership_announced:
                self._leadership_announced = False
                self.listener.on_leadership_change(False, self.term)

    def _SyncObj__onNodeDisconnected(self, node: RaftPeer) -> None:
        super()._SyncObj__onNodeDisconnected(node)
        self.elections.on_disconnect(node)

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Return True if an election may start. pysyncobj calls this just before it starts one."""
        return self.elections.can_start_election

    def _SyncObj__onBecomeLeader(self) -> None:
        self.match_index.clear()
        for peer in self.members.followers:  # pysyncobj only knows the voters
            self.replication.add_follower(peer)
        super()._SyncObj__onBecomeLeader()
        self.last_response_times.update(
            {peer: pysyncobj_monotonic_time() for peer in self.members.followers}
        )
        self.journal.sync()

    def _SyncObj__sendAppendEntries(self) -> None:
        self._SyncObj__newAppendEntriesTime = (
            pysyncobj_monotonic_time() + self.conf.appendEntriesPeriod
        )
        self.replication.send_entries_to_voters()

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries. Return False, so that pysyncobj does not send messages of its
        own.
        """
        start = self.applied_index
        end = min(self.commit_index, start + MAX_APPLIED_PER_TICK)
        if end <= start:
            return False
        for entry in self.journal.entries_between(start, end):
            self._apply(entry)
        if self.applied_index < self.commit_index:
            self.transport.skip_next_poll_wait()
        if self.is_leader_with_applied_log and not self._leadership_announced:
            self._leadership_announced = True
            self.listener.on_leadership_change(True, self.term)
        self.replication.on_commit_advanced()
        return False

    def _apply(self, entry: RaftEntry) -> None:
        match entry.command[:1]:
            case b"\0":
                result = self.machine.apply(entry.index, entry.command[1:])
            case b"\1":  # a no-op
                result = None
            case b"\2":  # a configuration, in effect since it was appended
                members = self.members.membership_at(entry.index).all_members
                self.replication.forget_logs_except({member.name for member in members})
                result = None
            case kind:
                raise LogFailedError(
                    f"Raft log entry {entry.index} has kind {kind!r}, which this version does not "
                    "support",
                    hint="run the version of mill that the other nodes run",
                )
        self._SyncObj__raftLastApplied = entry.index
        waiting = self._pending.pop(entry.index, None)
        if waiting is not None:
            term, done = waiting
            assert term == entry.term, "only who leads has somebody waiting here"
            done(entry.index, result, None)
        if self._orphaned:
            self._resolve_orphaned(entry, result)

    def _checkCommandsToApply(self) -> None:
        """Append the queued proposals to the Raft journal, send them to the followers, and sync the
        journal while the followers sync theirs.

        Results of applied entries are delivered first, before any sending.
        """
        self.listener.publish_updates_to_event_loop()
        self.members.start_queued_changes()
        if not self.is_raft_leader:
            self._reject_proposals()
            return
        self.replication.update_learners_if_due()
        if self.transfer is not None:
            self.replication.announce_commit_if_due()
            return  # proposals wait until the transfer ends
        appended_bytes = 0
        while self._queued_proposals and appended_bytes < MAX_PROPOSED_BYTES_PER_TICK:
            command, done = self._queued_proposals.popleft()
            index = self.journal.last_entry.index + 1
            self.journal.append(RaftEntry(COMMAND + command, index, self.term))
            self._pending[index] = (self.term, done)
            appended_bytes += len(command)
        if self._queued_proposals or (appended_bytes and not self.voters):
            self.transport.skip_next_poll_wait()
        if appended_bytes:
            self._SyncObj__sendAppendEntries()
            self.journal.sync()
        else:
            self.replication.announce_commit_if_due()

    def _SyncObj__tryLogCompaction(self) -> None:
        journal = self.journal
        if not self._compaction.is_snapshot_due(self.applied_index):
            return
        entry = journal.get_entry(self.applied_index)
        assert entry is not None, "the entry applied last is held"
        members = self.members.membership_at(entry.index)
        state = RaftSnapshot(entry.index, entry.term, self.machine.serialize_snapshot(), members)
        self._archive_current_files()
        self.snapshots.store(snapshot.encode_snapshot(state))
        self.replication.cancel_snapshot_transfers()
        journal.compact(self._compaction.first_retained_index(entry.index))
        self._compaction.on_snapshot(entry.index)
        self.members.prune_before(entry.index)

    def _applyCommand(self, *_arguments: object) -> NoReturn:
        raise AssertionError(
            "internal error: the Raft library's own method for submitting commands was called "
            "instead of `propose`"
        )

    def _SyncObj__doApplyCommand(self, *_arguments: object) -> NoReturn:
        raise AssertionError(
            "internal error: the Raft library's own method for applying entries "
            "was called instead of mill's"
        )

    def _SyncObj__loadDumpFile(self, *_arguments: object) -> NoReturn:
        raise AssertionError(
            "internal error: the Raft library's own method for loading snapshots was called "
            "instead of mill's"
        )

    def _SyncObj__parseChangeClusterRequest(self, *_arguments: object) -> NoReturn:
        raise AssertionError(
            "internal error: the Raft library's own method for changing members was called instead "
            "of mill's"
        )


# Pre-vote (Ongaro's thesis, 9.6): a node raises its term only if a majority would vote for it.
#
# A node returning from a partition or pause asks first. The others decline while they hear from a
# leader, so that leader is not disrupted.
#
# A killed process closes its connections immediately, so a node that loses its connection to the
# leader need not wait a full timeout. It asks early, and an election follows only if a majority has
# also lost the leader or hears nothing from it.


# The fraction of an election timeout that a node waits if it has seen no leader since it started,
# lost its connection to the leader, or has only just reached a majority. Pre-vote protects the
# leader of a running cluster.
FAST_ELECTION_FRACTION = 0.25
# A silent leader is still reported for this multiple of the longest election timeout. By then
# another node would have been elected, if that were possible.
LEADER_LOST_FACTOR = 2.0


class PreVoteElectionGuard:
    """Runs a pre-vote before pysyncobj's own election, which starts when the election timer
    expires.
    """

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self._granted_term = 0  # the term for which a majority granted the pre-vote
        self._granted_by: set[str] = set()
        self._last_request: tuple[int, float] = (
            0,
            0.0,
        )  # term and time of this node's last pre-vote request
        self._leader_alive_at = float(
            "-inf"
        )  # last message from the current leader; reset on disconnect
        self._leader_message_at = float("-inf")  # the same, but not reset on disconnect

    @property
    def can_start_election(self) -> bool:
        """True if this node may start an election. pysyncobj checks this when the timer has
        expired.
        """
        raft = self._raft
        if raft.rejoin is not None or not raft.members.is_voter:
            return False
        if not raft.voters or raft.transfer_in_progress:
            return True
        return self._granted_term == raft.term + 1

    def on_leader_message(self) -> None:
        """Record that a message from the current leader arrived."""
        self._leader_alive_at = self._leader_message_at = pysyncobj_monotonic_time()

    def on_disconnect(self, peer: RaftPeer) -> None:
        """Bring the election forward if the lost connection was to the leader."""
        raft = self._raft
        if peer.id == raft.leader and not raft.is_raft_leader:
            self._leader_alive_at = float("-inf")
            raft.shorten_election_timeout(FAST_ELECTION_FRACTION)

    @property
    def responsive_leader(self) -> str | None:
        """The current leader, or None if it has been unresponsive for too long.

        Without a quorum no successor is elected, so the old leader would otherwise be reported
        indefinitely.
        """
        raft = self._raft
        if (
            raft.is_raft_leader
            or pysyncobj_monotonic_time() - self._leader_message_at
            <= LEADER_LOST_FACTOR * raft.conf.raftMaxTimeout + self._grace_s
        ):
            return raft.leader
        return None

    @property
    def has_active_leader(self) -> bool:
        """True if this node leads, or the leader sent a message within the election timeout."""
        raft = self._raft
        return raft.is_raft_leader or (
            pysyncobj_monotonic_time() - self._leader_alive_at
            <= raft.conf.raftMinTimeout + self._grace_s
        )

    @property
    def _grace_s(self) -> float:
        raft = self._raft
        return 0.0 if raft.members.is_voter else raft.timing.learner_grace_s

    def next_deadline(self) -> float:
        """Return the monotonic time at which this follower starts to look for a new leader."""
        raft = self._raft
        if raft.members.is_voter:
            return raft.election_deadline
        overdue_at = self._leader_alive_at + raft.timing.election_min_s + self._grace_s
        return max(raft.election_deadline, overdue_at)

    def check_election_timer(self) -> None:
        """Start a pre-vote if the election timer has expired. Called before each tick."""
        raft = self._raft
        if (
            raft.is_raft_leader
            or self.can_start_election
            or pysyncobj_monotonic_time() <= self.next_deadline()
        ):
            return
        raft.reset_election_timer()
        self._granted_term, self._granted_by = 0, set()
        # Ask for the membership too: the new leader may be a node that this one does not know and
        # therefore rejects.
        for peer in sorted(raft.connected_peers, key=lambda node: str(node.id)):
            raft.transport.transmit(peer, TermRequest(raft.term, 0))
        if raft.members.is_voter and raft.rejoin is None:
            self._request_pre_votes()

    def _request_pre_votes(self) -> None:
        raft = self._raft
        if not raft.is_majority(1 + sum(peer in raft.connected_peers for peer in raft.voters)):
            raft.reset_election_timer(FAST_ELECTION_FRACTION)
            return
        last = raft.journal.last_entry
        self._last_request = (raft.term + 1, pysyncobj_monotonic_time())
        for peer in raft.voters:
            raft.transport.transmit(peer, PreVote(raft.term + 1, last.index, last.term))

    def on_pre_vote(self, peer: RaftPeer, request: PreVote) -> None:
        """Reply whether this node would vote for `peer`, without changing its term or vote."""
        raft = self._raft
        has_no_leader = not self.has_active_leader
        last = raft.journal.last_entry
        is_up_to_date = (request.last_term, request.last_index) >= (last.term, last.index)
        granted = (
            has_no_leader
            and is_up_to_date
            and request.term > raft.term
            and not self._wins_tie_break(peer, request)
        )
        if granted and raft.members.is_voter:
            # The peer is about to stand. Competing with it would split the vote.
            self._last_request = (0, 0.0)
            self._granted_term = 0
            raft.delay_election(FAST_ELECTION_FRACTION)
        current = raft.term if has_no_leader else 0
        raft.transport.transmit(peer, PreVoteReply(request.term, granted, current))

    def on_pre_vote_reply(self, peer: RaftPeer, reply: PreVoteReply) -> None:
        """Count a granted pre-vote, or adopt a higher term from a rejection."""
        raft = self._raft
        if raft.is_raft_leader:
            return
        if not reply.granted:
            if reply.current > raft.term:
                raft.adopt_term(reply.current)
            return
        if (
            reply.term != raft.term + 1
            or reply.term != self._last_request[0]
            or peer not in raft.voters
        ):
            return
        self._granted_by.add(peer.id)
        if raft.is_majority(1 + len(self._granted_by)):
            self._granted_term = reply.term
            raft.start_election_now()

    def _wins_tie_break(self, peer: RaftPeer, request: PreVote) -> bool:
        """Return True if this node has priority over `peer` in simultaneous pre-votes.

        One of the two must wait, or neither would win.
        """
        raft = self._raft
        (term, at_s) = self._last_request
        if (
            term != request.term
            or pysyncobj_monotonic_time() - at_s > FAST_ELECTION_FRACTION * raft.conf.raftMinTimeout
        ):
            return False
        last = raft.journal.last_entry
        own_rank = (last.term, last.index, raft.members.me)
        return self._granted_term == term or own_rank > (
            request.last_term,
            request.last_index,
            peer.id,
        )


# When to take a snapshot and which entries to retain. This determines the startup time.


RETAINED_BYTES_DIVISOR = 4  # retain 1/4 of the bytes for followers that are slightly behind


class CompactionPolicy:
    """Decides when to take a snapshot, based on how much a restart would replay. Raft thread only.

    It counts from the last snapshot, not from process start. Otherwise a node that restarts often
    would never take one, and would replay more each time.
    """

    def __init__(self, journal: Journal, snapshot_bytes: int, snapshot_entries: int) -> None:
        self._journal = journal
        self._max_bytes = snapshot_bytes
        self._max_entries = snapshot_entries
        self.index = 0  # of the snapshot; 0 if there is none

    def on_snapshot(self, index: int) -> None:
        """Record a snapshot at `index` (0 for none), and count journal growth toward the next
        snapshot from there.

        The journal may have later entries.
        """
        journal = self._journal
        self.index = index
        self._due_at_bytes = (
            journal.size_bytes - journal.size_of_entries_after(index) + self._max_bytes
        )
        # Do not take repeated snapshots of intermediate states while these entries are replayed.
        self._min_index = journal.last_entry.index

    def is_snapshot_due(self, applied: int) -> bool:
        """Return True if a snapshot should be taken after the entry `applied`."""
        journal = self._journal
        over_limit = (
            journal.size_bytes >= self._due_at_bytes or applied - self.index >= self._max_entries
        )
        return over_limit and applied >= self._min_index and applied > journal.first_index

    def first_retained_index(self, index: int) -> int:
        """Return the first index to keep in the journal after a snapshot at `index`."""
        return self._journal.first_index_within_size_limit(
            index, self._max_bytes // RETAINED_BYTES_DIVISOR
        )
