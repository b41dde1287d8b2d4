"""One node's view of the Raft membership, membership changes and leadership transfer.

The membership determines who counts toward a quorum (`voters`), whom a leader replicates to
(`followers`) and whom the transport accepts. Changes run one at a time: the next starts only after
the current configuration and the leader's first entry of its term are committed. Otherwise two
changes in different terms could differ by two voters (Ongaro, raft-dev, 2015-07-10).

A node grants its vote to any candidate with an up-to-date log, regardless of its own configuration:
it may lack the entry that made it, or the candidate, a voter. The candidate's configuration decides
which votes count.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, assert_never

import msgspec

from reconciler.errors import MillError
from reconciler.raft import disk_and_quorum_recovery, settings_and_members
from reconciler.raft.disk import Disk
from reconciler.raft.errors import (
    LeadershipTransferError,
    LearnerNotCaughtUpError,
    MembershipChangeInProgressError,
    NotLeaderError,
)
from reconciler.raft.messages import TimeoutNow
from reconciler.raft.pysyncobj_adapter import RaftPeer, pysyncobj_monotonic_time
from reconciler.raft.settings_and_members import (
    AddLearner,
    DemoteVoter,
    FollowerProgress,
    Membership,
    MembershipChange,
    MembershipHistory,
    PromoteLearner,
    RaftMember,
    RemoveMember,
)

if TYPE_CHECKING:
    from reconciler.raft.consensus import RaftNode
    from reconciler.raft.journal import RaftEntry


REMOVAL_GRACE_S = 5.0  # keep replicating to a removed node this long, so it learns of its removal
MAX_PROMOTION_LAG_ENTRIES = 256  # a learner this far behind catches up with one message

ChangeCallback = Callable[[int, object, "MillError | None"], None]


class _LeavingMember(msgspec.Struct, frozen=True):
    member: RaftMember
    index: int  # of the entry that removes the member
    deadline_s: float


class MembershipManager:
    """Tracks and changes the Raft membership. Only `request_change`, `progress` and `has_quorum`
    are thread-safe.
    """

    def __init__(
        self, raft: RaftNode, me: str, bootstrap_members: tuple[RaftMember, ...], disk: Disk
    ) -> None:
        self._raft = raft
        self.me = me
        self._bootstrap_members = bootstrap_members
        self._disk = disk
        self.last_committed = disk_and_quorum_recovery.load_membership(disk) or Membership(
            bootstrap_members
        )
        self._history = MembershipHistory(Membership(bootstrap_members))
        self._queued_changes: deque[tuple[MembershipChange, ChangeCallback]] = deque()
        self._leaving: dict[str, _LeavingMember] = {}
        self._advertised: Membership | None = None
        self._applied: Membership | None = None
        self._is_uncommitted = False  # the current configuration may still be truncated
        self.voters: list[RaftPeer] = []
        self.followers: list[RaftPeer] = []
        self.non_voters: list[RaftPeer] = []  # learners, and members that are leaving

    @property
    def current_membership(self) -> Membership:
        """The membership in effect on this node, committed or not."""
        return self._history.current_membership

    @property
    def is_voter(self) -> bool:
        """True if this node may stand for election."""
        return self.current_membership.is_voter(self.me)

    @property
    def is_joining(self) -> bool:
        """True if this node is no bootstrap voter and has not received any entry yet.

        No leader promotes such a node, so no election needs its vote. It must not vote: a voter
        that missed the removal of an earlier node with this name would count the vote. That is
        still possible while this node has only the start of the log, so a machine that joins while
        a voter is unreachable needs a new name.
        """
        return not self.is_voter and self._raft.journal.last_entry.index == 1

    def membership_at(self, index: int) -> Membership:
        """Return the membership to store in a snapshot at `index`."""
        return self._history.membership_at(index)

    # Called when the log changes. Call `apply_latest_membership` afterwards.

    def reset(self, base: Membership | None, entries: list[RaftEntry]) -> None:
        """Rebuild the membership history from a snapshot and the entries after it."""
        self._history.reset(base)
        self._history.record_membership_entries(entries)

    def record_membership_entries(self, entries: list[RaftEntry]) -> None:
        """Record any membership changes among newly appended Raft log entries."""
        self._history.record_membership_entries(entries)

    def truncate_from(self, index: int) -> None:
        """Drop the configurations at `index` and later, after the log was truncated."""
        self._history.truncate_from(index)

    def prune_before(self, index: int) -> None:
        """Drop the configurations that a snapshot at `index` supersedes."""
        self._history.prune_before(index)

    def apply_latest_membership(self) -> None:
        """Put the newest Raft membership into effect, by updating the voters, followers and peer
        connections.
        """
        latest = self.current_membership
        previous = self._applied
        if latest is previous:
            return
        self._applied = latest
        raft = self._raft
        names = {member.name for member in latest.all_members}
        if previous is not None and raft.is_raft_leader:
            deadline_s = pysyncobj_monotonic_time() + REMOVAL_GRACE_S
            for member in previous.all_members:
                if member.name not in names and member.name != self.me:
                    self._leaving[member.name] = _LeavingMember(member, latest.index, deadline_s)
        for name in names:
            self._leaving.pop(name, None)
        if self._advertised is not None and self._advertised.index <= latest.index:
            self._advertised = None
        self._update_peers()
        if raft.is_raft_leader:
            previous_names = (
                {member.name for member in previous.all_members} if previous is not None else set()
            )
            for peer in self.followers:
                if peer.id in names - previous_names:
                    raft.replication.add_follower(peer)

    # External requests.

    def request_change(self, change: MembershipChange, done: ChangeCallback) -> None:
        """Queue a membership change from any thread. `done(index, None, error)` is called once it
        commits or fails.
        """
        self._queued_changes.append((change, done))

    def start_queued_changes(self) -> None:
        """Start the queued changes, reporting an error for each that cannot start."""
        while self._queued_changes:
            change, done = self._queued_changes.popleft()
            try:
                self._start_change(change, done)
            except MillError as error:
                done(0, None, error)

    def follower_progress(self) -> dict[str, FollowerProgress]:
        """Return each follower's progress, or an empty dict if this node is not the leader.
        Thread-safe.
        """
        raft = self._raft
        now = pysyncobj_monotonic_time()
        if not raft.is_raft_leader:
            return {}
        return {
            str(peer.id): FollowerProgress(
                raft.match_index.get(peer, 0),
                max(0.0, now - raft.last_response_times.get(peer, now)),
                peer in raft.connected_peers,
            )
            for peer in self.followers
        }

    def has_quorum(self) -> bool:
        """Return True if this node leads and a majority of voters responded within the step-down
        timeout.

        The leader counts itself. Thread-safe and based on the clock, so a process that was paused
        gets the right answer before the Raft thread runs again.
        """
        raft = self._raft
        if not raft.is_raft_leader:
            return False
        since = pysyncobj_monotonic_time() - raft.conf.leaderFallbackTimeout
        responsive = sum(raft.last_response_times.get(peer, since) > since for peer in self.voters)
        return raft.is_majority(1 + responsive)

    def learn_membership_from_peer(self, membership: Membership) -> None:
        """Accept connections from the members of a newer configuration reported by a peer, before
        it is in the log.
        """
        newest = max(
            self.current_membership.index, self._advertised.index if self._advertised else 0
        )
        if membership.index > newest:
            self._advertised = membership
            self._update_peers()

    def tick(self) -> None:
        """Do the periodic membership upkeep: stop replicating to removed nodes, and save a newly
        committed membership to disk.

        A removed node is dropped once it knows of its removal, or after a timeout.
        """
        raft = self._raft
        expired = [
            name
            for name, leaving in self._leaving.items()
            if not raft.is_raft_leader
            or pysyncobj_monotonic_time() > leaving.deadline_s
            or raft.match_index.get(RaftPeer(name), 0) >= leaving.index <= raft.commit_index
        ]
        for name in expired:
            del self._leaving[name]
        # Never store an older one: a rejoining node starts from the bootstrap configuration and may
        # crash before it learns more.
        if self.last_committed.index < self.current_membership.index <= raft.commit_index:
            disk_and_quorum_recovery.store_membership(self._disk, self.current_membership)
            self.last_committed = self.current_membership
        if expired or (self._is_uncommitted and self.current_membership.index <= raft.commit_index):
            self._update_peers()

    def last_index_to_send_to_peer(self, peer: RaftPeer) -> int:
        """Return the highest index that may be sent to `peer`.

        A node that loses its vote does not receive that entry until it is committed. Otherwise, if
        the leader then failed permanently, the node with the longest log could not stand and the
        others could not win.
        """
        raft = self._raft
        latest = self.current_membership
        last = raft.journal.last_entry.index
        if latest.index <= raft.commit_index or latest.is_voter(str(peer.id)):
            return last
        loses_vote = self._history.membership_at(latest.index - 1).is_voter(str(peer.id))
        return latest.index - 1 if loses_vote else last

    def is_removed_peer(self, peer: RaftPeer) -> bool:
        """Return True if `peer` was removed and only receives entries to learn of its removal."""
        return peer.id in self._leaving

    def _start_change(self, change: MembershipChange, done: ChangeCallback) -> None:
        raft = self._raft
        current = self.current_membership
        if not raft.is_raft_leader or raft.transfer is not None:
            raise NotLeaderError(raft.leader_to_redirect_to)
        if not raft.is_leader_with_applied_log:
            raise MembershipChangeInProgressError(
                "the Raft leader was only just elected and cannot add or remove nodes yet"
            )
        if current.index > raft.commit_index:
            raise MembershipChangeInProgressError(
                f"the previous change to the cluster's members (Raft log entry {current.index}) is "
                "not committed yet"
            )
        proposed = settings_and_members.apply_membership_change(current, change)
        if proposed is current:
            done(current.index, None, None)
            return
        if not proposed.is_voter(self.me):
            raise LeadershipTransferError(
                "this node is the Raft leader and must hand over "
                "leadership before it is removed or demoted"
            )
        self._check_change(change, proposed)
        entry = settings_and_members.make_membership_log_entry(
            proposed, raft.journal.last_entry.index + 1, raft.term
        )
        raft.append_as_leader(entry, done)
        self.apply_latest_membership()
        # Other entries may be sent before they are synced here, but not this one. If it were lost
        # here and kept elsewhere, the nodes that have it might not be voters, and the voters' logs
        # might be too short to win.
        raft.journal.sync()
        raft.send_heartbeat()

    def _check_change(self, change: MembershipChange, proposed: Membership) -> None:
        match change:
            case AddLearner():
                return
            case PromoteLearner(name):
                self._check_caught_up(name)
            case DemoteVoter() | RemoveMember():
                pass
            case _:
                assert_never(change)
        responsive = sum(
            member.name == self.me or self._is_responsive(member.name) for member in proposed.voters
        )
        if 2 * responsive <= len(proposed.voters):
            raise MembershipChangeInProgressError(
                f"only {responsive} of the {len(proposed.voters)} resulting voters are responding, "
                "so removing or demoting the node would lose the Raft quorum"
            )

    def _check_caught_up(self, name: str) -> None:
        raft = self._raft
        if not self._is_responsive(name):
            raise LearnerNotCaughtUpError(name, "it is not responding")
        matched = raft.match_index.get(RaftPeer(name), 0)
        if matched + MAX_PROMOTION_LAG_ENTRIES < raft.commit_index or matched == 0:
            raise LearnerNotCaughtUpError(
                name, f"it has replicated {matched} of {raft.commit_index} entries"
            )

    def _is_responsive(self, name: str) -> bool:
        raft = self._raft
        peer = RaftPeer(name)
        since = pysyncobj_monotonic_time() - raft.conf.leaderFallbackTimeout
        if peer not in self.voters:
            since -= raft.timing.learner_grace_s
        return peer in raft.connected_peers and raft.last_response_times.get(peer, since) > since

    def _update_peers(self) -> None:
        """Update pysyncobj's voter set and the transport's peer list."""
        raft = self._raft
        latest = self.current_membership
        self.voters = _sorted_peers(
            member.name for member in latest.voters if member.name != self.me
        )
        others = {member.name for member in latest.all_members if member.name != self.me}
        self.followers = _sorted_peers(others | self._leaving.keys())
        if raft.is_raft_leader:
            # A learner's last response may be older than the step-down timeout allows for a voter.
            for promoted in set(self.non_voters).intersection(self.voters):
                raft.last_response_times[promoted] = pysyncobj_monotonic_time()
        self.non_voters = [peer for peer in self.followers if peer not in self.voters]
        raft.set_voters(self.voters)
        for by_peer in (raft.next_index, raft.match_index, raft.last_response_times):
            for peer in by_peer.keys() - set(self.followers):
                del by_peer[peer]
        self._is_uncommitted = latest.index > raft.commit_index
        raft.transport.set_members(self._members_to_connect())

    def _members_to_connect(self) -> dict[str, RaftMember]:
        latest = self.current_membership
        members = {name: leaving.member for name, leaving in self._leaving.items()}
        if latest.index == 0 or latest.get(self.me) is None:
            # A joining node talks to the members it discovered until the log includes it.
            members |= {member.name: member for member in self._bootstrap_members}
            members |= {member.name: member for member in self.last_committed.all_members}
        # A node removed by an uncommitted change may lead a later term and revert that change.
        for entry in self._history.memberships_since_index(self._raft.commit_index):
            members |= {member.name: member for member in entry.all_members}
        if self._advertised is not None:
            members |= {member.name: member for member in self._advertised.all_members}
        members.pop(self.me, None)
        return members


def _sorted_peers(names: Iterable[str]) -> list[RaftPeer]:
    return [RaftPeer(name) for name in sorted(names)]


# Leadership transfer without failed writes (Ongaro's thesis, 3.10).
#
# The leader holds back new proposals, lets pending ones commit, and tells a fully caught-up voter
# to start an election immediately. The held proposals then fail with the new leader's name; none
# was written. If no voter takes over before the timeout, the leader processes them itself.


TRANSFER_TIMEOUT_S = 2.0  # enough for an election and its first commit

TransferCallback = Callable[["MillError | None"], None]


class LeadershipTransfer:
    """One attempt to transfer leadership. Raft thread only.

    Raises NotLeaderError, or LeadershipTransferError if there is no reachable candidate.
    """

    def __init__(self, raft: RaftNode, to: str | None, done: TransferCallback) -> None:
        if not raft.is_raft_leader:
            raise NotLeaderError(raft.leader_to_redirect_to)
        self._raft = raft
        self._target = to
        self._done = done
        self._deadline_s = pysyncobj_monotonic_time() + TRANSFER_TIMEOUT_S
        self._notified_at = float("-inf")
        if not self._candidates():
            raise LeadershipTransferError(
                f"{to} is not a reachable voter" if to else "no other voter is reachable"
            )

    def tick(self) -> bool:
        """Advance the transfer. Return True once it has succeeded or failed."""
        raft = self._raft
        if not raft.is_raft_leader:
            self._done(None)
            return True
        now = pysyncobj_monotonic_time()
        if now > self._deadline_s:
            self._done(
                LeadershipTransferError(f"no voter took over within {TRANSFER_TIMEOUT_S:g} s")
            )
            return True
        if not raft.has_pending_proposals and now - self._notified_at > raft.conf.raftMinTimeout:
            last = raft.journal.last_entry.index
            ready = [peer for peer in self._candidates() if raft.match_index.get(peer, 0) == last]
            if ready:
                self._notified_at = now
                raft.transport.transmit(ready[0], TimeoutNow(raft.term))
        return False

    def fail(self, error: MillError) -> None:
        self._done(error)

    def _candidates(self) -> list[RaftPeer]:
        raft = self._raft
        return [
            peer
            for peer in raft.voters
            if peer in raft.connected_peers and self._target in (None, peer.id)
        ]
