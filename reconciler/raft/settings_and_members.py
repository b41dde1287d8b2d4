"""Raft settings, cluster membership and membership changes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from typing import Protocol, assert_never

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.raft.journal import CONFIGURATION, RaftEntry


class RaftStateMachine(Protocol):
    """The state machine that Raft drives. Its methods are only called in the Raft thread."""

    def apply(self, index: int, command: bytes) -> object:
        """Apply the command of the committed Raft log entry at `index` to the state.

        It must handle any command without raising. The result is returned only to the proposer on
        this node, if there is one.
        """
        ...

    def serialize_snapshot(self) -> bytes:
        """Serialize the complete state.

        Loading the result must give the same state on every node.
        """
        ...

    def load_snapshot(self, snapshot: bytes) -> None:
        """Replace the current state with a snapshot."""
        ...

    def reset(self) -> None:
        """Reset the state machine to the empty state, at startup and whenever the Raft log is
        reopened.

        A snapshot, or all entries from the first one, will follow.
        """
        ...


class RaftMember(msgspec.Struct, frozen=True):
    """A Raft node: its name (which is also in its certificate) and its listen address."""

    name: str
    host: str
    port: int


_member_name = attrgetter("name")


class Membership(msgspec.Struct, frozen=True):
    """The members of the Raft cluster. Voters elect and acknowledge; learners only replicate.

    `index` is the index of the configuration entry, or 0 for the bootstrap configuration.
    """

    voters: tuple[RaftMember, ...]
    learners: tuple[RaftMember, ...] = ()
    index: int = 0

    @property
    def all_members(self) -> tuple[RaftMember, ...]:
        return (*self.voters, *self.learners)

    def get(self, name: str) -> RaftMember | None:
        return next((member for member in self.all_members if member.name == name), None)

    def is_voter(self, name: str) -> bool:
        return name in map(_member_name, self.voters)  # runs several times in each tick


class RaftTimings(msgspec.Struct, frozen=True):
    """Raft intervals and timeouts. Each election timeout is drawn from [election_min_s,
    election_max_s].
    """

    election_min_s: float = 0.7
    election_max_s: float = 1.2
    heartbeat_s: float = 0.2
    step_down_s: float = 1.0  # a leader steps down after this long without a quorum's response
    redial_s: float = 0.3
    silence_s: float = 2.0  # an unresponsive connection or handshake is closed after this long
    voter_ping_s: float = 5.0  # how long a connection between two following voters may be idle
    learner_ping_s: float = 60.0  # the same between a learner and a follower; no election needs it
    tick_s: float = 0.05  # the Raft thread's longest wait while any work is in progress
    reopen_s: float = 5.0  # between attempts to reopen the log after a disk failure

    @property
    def learner_heartbeat_s(self) -> float:
        """The interval between heartbeats to a learner, which starts no election."""
        return 5 * self.heartbeat_s

    @property
    def learner_grace_s(self) -> float:
        """The time added to each timeout between the leader and a learner, so that a heartbeat may
        be as late for a learner as for a voter.
        """
        return self.learner_heartbeat_s - self.heartbeat_s


@dataclass(frozen=True)
class RaftSettings:
    """The configuration of one Raft node.

    `members` are the bootstrap voters or, for a joining node, the voters it discovered.
    Configuration entries in the log override them. If `me` is not among them, the node neither
    votes nor leads until the log adds it. The three files are PEM: the cluster CA, this node's
    certificate (with its name as a DNS subject alternative name) and its key.
    """

    directory: Path
    me: RaftMember
    members: tuple[RaftMember, ...]
    ca_file: Path
    cert_file: Path
    key_file: Path
    snapshot_bytes: int = 8 << 20  # take a snapshot after this many journal bytes, or
    snapshot_entries: int = 20_000  # this many entries; bounds the replay at startup
    timing: RaftTimings = field(default=RaftTimings())

    def __post_init__(self) -> None:
        names = [member.name for member in self.members]
        assert self.members, "somebody founded the log"
        assert len(set(names)) == len(names), "members have different names"


# Membership changes as log entries. Pure.
#
# A configuration entry contains the complete new membership and takes effect as soon as it is in a
# node's log, committed or not. If it is truncated, the previous one applies again (Ongaro's thesis,
# 4.1). Consecutive configurations differ by at most one voter, so their majorities always overlap.
# `membership.py` enforces the preconditions for a change.


MAX_MEMBERS = 256
"""Limit on voters plus learners. It exceeds the number of nodes that may join (see
`net/addresses.py`), because a node that is not a member never receives the log.
"""


class AddLearner(msgspec.Struct, frozen=True):
    """A change that adds `member` as a learner. An existing member keeps its role and gets the new
    address.
    """

    member: RaftMember


class PromoteLearner(msgspec.Struct, frozen=True):
    """A change that makes a learner a voter, once it has nearly caught up with the leader."""

    name: str


class DemoteVoter(msgspec.Struct, frozen=True):
    """A change that makes a voter a learner."""

    name: str


class RemoveMember(msgspec.Struct, frozen=True):
    """A change that removes a voter or learner from the cluster."""

    name: str


MembershipChange = AddLearner | PromoteLearner | DemoteVoter | RemoveMember


class FollowerProgress(msgspec.Struct, frozen=True):
    """The leader's view of one follower's replication progress.

    `match_index`: the highest index known to be replicated; 0 until the first response.
    `last_response_age_s`: seconds since the follower last responded to this leader.
    """

    match_index: int
    last_response_age_s: float
    connected: bool


def apply_membership_change(current: Membership, change: MembershipChange) -> Membership:
    """Return the membership after `change`, with index 0, or `current` itself if nothing changes.

    Raises NotFound when promoting or demoting a non-member, Conflict if no voter would remain, and
    Unprocessable if there would be too many members. Does not check whether the change is safe
    right now.
    """
    match change:
        case AddLearner(member):
            return _add_or_update_member(current, member)
        case PromoteLearner(name):
            member = _require_member(current, name)
            if current.is_voter(name):
                return current
            return Membership((*current.voters, member), _exclude_member(current.learners, name))
        case DemoteVoter(name):
            member = _require_member(current, name)
            if not current.is_voter(name):
                return current
            return Membership(_exclude_voter(current, name), (*current.learners, member))
        case RemoveMember(name):
            if current.get(name) is None:
                return current
            return Membership(
                _exclude_voter(current, name), _exclude_member(current.learners, name)
            )
        case _:
            assert_never(change)


def encode_membership(membership: Membership) -> bytes:
    """Serialize a membership for a log entry or snapshot."""
    return msgspec.msgpack.encode(membership)


def decode_membership(data: bytes) -> Membership:
    return msgspec.msgpack.decode(data, type=Membership)


def make_membership_log_entry(membership: Membership, index: int, term: int) -> RaftEntry:
    """Return the configuration entry that puts `membership` into effect at `index`."""
    return RaftEntry(
        CONFIGURATION + encode_membership(replace(membership, index=index)), index, term
    )


class MembershipHistory:
    """The configurations in one node's log, oldest first. The last one is in effect."""

    def __init__(self, bootstrap: Membership) -> None:
        self._bootstrap = bootstrap
        self._memberships = [bootstrap]

    @property
    def current_membership(self) -> Membership:
        return self._memberships[-1]

    def membership_at(self, index: int) -> Membership:
        """Return the Raft membership that was in effect at log index `index`.

        The index must not precede the oldest retained membership.
        """
        return next(
            (membership for membership in reversed(self._memberships) if membership.index <= index),
            self._memberships[0],
        )

    def memberships_since_index(self, index: int) -> list[Membership]:
        """Return the Raft membership in effect at log index `index`, followed by all later
        memberships.

        Any of them may still apply.
        """
        base = self.membership_at(index)
        return [
            base,
            *(membership for membership in self._memberships if membership.index > base.index),
        ]

    def record_membership_entries(self, entries: Iterable[RaftEntry]) -> None:
        """Add the membership changes found among newly appended Raft log entries to the history."""
        for entry in entries:
            if entry.command[:1] == CONFIGURATION and entry.index > self.current_membership.index:
                self._memberships.append(decode_membership(entry.command[1:]))

    def truncate_from(self, index: int) -> None:
        """Drop the configurations at `index` and later, after the log was truncated."""
        while len(self._memberships) > 1 and self.current_membership.index >= index:
            self._memberships.pop()

    def reset(self, base: Membership | None) -> None:
        """Restart the history from a snapshot's membership, or from the bootstrap configuration."""
        self._memberships = [base or self._bootstrap]

    def prune_before(self, index: int) -> None:
        """Drop the memberships that a newer one had already replaced at log index `index`.

        They cannot apply again, because the Raft log is never truncated below that index.
        """
        self._memberships = self.memberships_since_index(index)


def _add_or_update_member(current: Membership, member: RaftMember) -> Membership:
    existing = current.get(member.name)
    if existing == member:
        return current
    if existing is not None:  # at a new address
        return Membership(
            tuple(member if other == existing else other for other in current.voters),
            tuple(member if other == existing else other for other in current.learners),
        )
    if len(current.all_members) >= MAX_MEMBERS:
        raise Unprocessable(
            f"the cluster has reached the limit of {MAX_MEMBERS} Raft members",
            hint="remove lost nodes with: mill remove NODE",
        )
    return Membership(current.voters, (*current.learners, member))


def _require_member(current: Membership, name: str) -> RaftMember:
    member = current.get(name)
    if member is None:
        raise NotFound(f"{name} is not a Raft member", hint="list nodes with: mill nodes")
    return member


def _exclude_voter(current: Membership, name: str) -> tuple[RaftMember, ...]:
    voters = _exclude_member(current.voters, name)
    if not voters:
        raise Conflict(
            f"cannot remove or demote the node: {name} is the last voter of the cluster",
            hint="make another node a voter first",
        )
    return voters


def _exclude_member(members: tuple[RaftMember, ...], name: str) -> tuple[RaftMember, ...]:
    return tuple(member for member in members if member.name != name)
