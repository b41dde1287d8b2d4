"""Invariants that must hold after every simulation step (Raft, figure 3)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from reconciler.raft import settings_and_members as configuration
from reconciler.raft.journal import CONFIGURATION, Journal, RaftEntry
from reconciler.raft.messages import PreVote, RaftMessage, RequestVote, VoteGranted
from reconciler.raft.settings_and_members import Membership


class InvariantViolationError(AssertionError):
    """A Raft invariant was violated."""


class ObservedNode(Protocol):
    """The parts of a running node that the invariants inspect."""

    name: str

    @property
    def journal(self) -> Journal: ...
    @property
    def term(self) -> int: ...
    @property
    def leads(self) -> bool: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def membership(self) -> Membership: ...
    def membership_at(self, index: int) -> Membership: ...


HasEntry = Callable[[str, RaftEntry], bool]


class RaftInvariants:
    def __init__(self) -> None:
        self._leaders: dict[int, str] = {}  # term -> the one leader it may have
        self._history: dict[int, bytes] = {}  # index -> the command applied there
        self._command_indexes: dict[bytes, int] = {}  # command -> the index at which it was applied
        self._refused: set[bytes] = set()  # commands reported as not written
        self.acked: dict[int, bytes] = {}
        self._acked_in: dict[int, int] = {}  # index -> the term whose leader acknowledged it
        self.highest_acked = 0
        self._last_checked: dict[str, tuple[int, int, int]] = {}
        self._votes: dict[tuple[int, str], set[str]] = {}  # (term, candidate) -> voters
        self._committed: dict[int, RaftEntry] = {}
        self._commit_index: dict[str, int] = {}
        self.highest_committed = 0
        self.previous_membership: dict[str, Membership] = {}  # by node, at the end of the last step
        self._members: list[Membership] = []  # committed, in order

    @property
    def members(self) -> Membership | None:
        """The newest committed configuration, or None before the first change."""
        return self._members[-1] if self._members else None

    def on_applied(self, name: str, index: int, command: bytes) -> None:
        """Check state machine safety, and that each command is applied at only one index."""
        if self._history.setdefault(index, command) != command:
            raise InvariantViolationError(
                f"{name} diverges: {command!r} at {index}, not {self._history[index]!r}"
            )
        if self._command_indexes.setdefault(command, index) != index:
            raise InvariantViolationError(
                f"{command!r} applied at {index} and at {self._command_indexes[command]}"
            )
        if command in self._refused:
            raise InvariantViolationError(
                f"{name} applies {command!r}, which was told not to be written"
            )

    def on_snapshot_loaded(self, name: str, items: Iterable[tuple[int, bytes]]) -> None:
        """Check that a snapshot contains only applied commands."""
        for index, command in items:
            if self._history.get(index) != command:
                raise InvariantViolationError(
                    f"{name} loads {command!r} at {index}, which nobody applied"
                )

    def on_acknowledged(self, name: str, term: int, index: int, command: bytes) -> None:
        if self._history.get(index) != command:
            raise InvariantViolationError(
                f"{name} acknowledges {command!r} at {index} before applying it"
            )
        self.acked[index], self._acked_in[index] = command, term
        self.highest_acked = max(self.highest_acked, index)

    def on_rejected(self, name: str, command: bytes) -> None:
        """Check that a rejected command is never applied, because the client will resend it."""
        if command in self._command_indexes:
            raise InvariantViolationError(f"{name} says that {command!r} is not written, and it is")
        self._refused.add(command)

    def on_read(self, name: str, acked_before: int, index: int) -> None:
        """Check that a read sees every write acknowledged before the read was requested."""
        if index < acked_before:
            raise InvariantViolationError(
                f"{name} reads at {index} after {acked_before} was acknowledged"
            )

    def on_message_sent(self, node: ObservedNode, target: str, message: RaftMessage) -> None:
        """Record votes, and check that only voters stand for election."""
        match message:
            case VoteGranted(term):
                self._votes.setdefault((term, target), set()).add(node.name)
            case RequestVote() | PreVote() if not node.membership.is_voter(node.name):
                raise InvariantViolationError(
                    f"{node.name}, no voter, stands in term {message.term}"
                )

    def check(self, nodes: list[ObservedNode], has_entry: HasEntry) -> None:
        """Check election safety, leader completeness, log matching and membership."""
        changed = []
        for node in nodes:
            last = node.journal.last_entry
            position = (node.term, last.index, last.term)
            if self._last_checked.get(node.name) != position:
                self._last_checked[node.name] = position
                changed.append(node)
            if node.leads and node.term not in self._leaders:
                self._check_elected(node)
            if node.leads and self._leaders.setdefault(node.term, node.name) != node.name:
                raise InvariantViolationError(
                    f"two leaders in term {node.term}: {node.name}, {self._leaders[node.term]}"
                )
            if self._commit_index.get(node.name) != node.commit_index:
                self._check_committed(node, has_entry)
        for node in nodes:
            self.previous_membership[node.name] = node.membership
        for node in changed:
            self._check_members(node)
            if node.leads:
                self._check_complete(node)
            for other in nodes:
                if other is not node:
                    _check_matching(node, other)

    def _check_elected(self, node: ObservedNode) -> None:
        """Check that a majority of the voters in the winner's log voted for it."""
        before = max(
            (entry.index for entry in node.journal.copy_entries() if entry.term < node.term),
            default=node.journal.first_index,
        )
        voters = {each.name for each in node.membership_at(before).voters}
        given = (self._votes.get((node.term, node.name), set()) | {node.name}) & voters
        if 2 * len(given) <= len(voters):
            raise InvariantViolationError(
                f"{node.name} leads term {node.term} by {sorted(given)} of {sorted(voters)}"
            )

    def _check_committed(self, node: ObservedNode, has_entry: HasEntry) -> None:
        """Check that committed entries never change, and that a majority of voters held them."""
        previous = self._commit_index.get(node.name, 0)
        journal, index = node.journal, node.commit_index
        self._commit_index[node.name] = index
        if journal.first_index > previous:  # committed and compacted in one step
            base = node.membership_at(journal.first_index)
            if base.index > max(previous, self._members[-1].index if self._members else 0):
                self._members.append(base)
        for at in range(max(previous + 1, journal.first_index + 1), index + 1):
            entry = journal.get_entry(at)
            if entry is None:
                break  # the commit index arrived before the entry
            if self._committed.setdefault(at, entry) != entry:
                raise InvariantViolationError(
                    f"{node.name} commits {entry} at {at}: {self._committed[at]} was"
                )
            if at > self.highest_committed and entry.command[:1] == CONFIGURATION:
                self._members.append(configuration.decode_membership(entry.command[1:]))
        entry = journal.get_entry(index)
        if index > self.highest_committed and entry is not None:
            if node.leads:
                # A change may have begun in this very step, after the commit.
                possible = [
                    node.membership,
                    self.previous_membership.get(node.name, node.membership),
                ]
                if not any(_majority_holds(each, entry, has_entry) for each in possible):
                    voters = [each.name for each in node.membership.voters]
                    raise InvariantViolationError(
                        f"{node.name} commits {index} of term {entry.term}, which"
                        f" {[name for name in voters if has_entry(name, entry)]} of {voters} hold"
                    )
            self.highest_committed = index

    def _check_members(self, node: ObservedNode) -> None:
        """Check that the active membership matches the log, with one pending change of one voter at
        most.
        """
        open_changes = 0
        previous: Membership | None = None
        for entry in node.journal.copy_entries():
            if entry.command[:1] != CONFIGURATION:
                continue
            members = configuration.decode_membership(entry.command[1:])
            open_changes += entry.index > self.highest_committed
            if previous is not None:
                _check_step(node, previous, members)
            previous = members
        if open_changes > 1:
            raise InvariantViolationError(
                f"{node.name} has {open_changes} changes at once in its log"
            )
        if previous is not None and node.membership != previous:
            raise InvariantViolationError(
                f"{node.name} acts on {node.membership}, its log says {previous}"
            )
        applied_members = [each for each in self._members if each.index <= node.applied_index]
        if (
            applied_members
            and node.membership_at(node.applied_index).index != applied_members[-1].index
        ):
            raise InvariantViolationError(
                f"{node.name} at {node.applied_index} knows the members of "
                f"{node.membership_at(node.applied_index).index}, not of "
                f"{applied_members[-1].index}"
            )

    def _check_complete(self, leader: ObservedNode) -> None:
        held, term, acked_in = leader.journal.copy_entries(), leader.term, self._acked_in
        first = held[0].index
        for index in sorted(self.acked, reverse=True):
            if index < first:
                break  # in its snapshot, which `on_snapshot_loaded` and `on_applied` check
            if acked_in[index] > term:
                continue  # a stale leader, paused or partitioned, cannot have the entry
            at = index - first
            if at >= len(held) or held[at].command[1:] not in (self.acked[index], b""):
                raise InvariantViolationError(
                    f"{leader.name} leads term {term} without entry {index}"
                )


def _majority_holds(members: Membership, entry: RaftEntry, has_entry: HasEntry) -> bool:
    count = sum(has_entry(each.name, entry) for each in members.voters)
    return 2 * count > len(members.voters)


def _check_step(node: ObservedNode, previous: Membership, members: Membership) -> None:
    first_side, other = ({each.name for each in side.voters} for side in (previous, members))
    if len(first_side ^ other) > 1:
        raise InvariantViolationError(
            f"{node.name}: from {sorted(first_side)} to {sorted(other)} in one step"
        )


def _check_matching(node: ObservedNode, other: ObservedNode) -> None:
    """Check that two logs that agree at an index agree at all lower indexes."""
    low = max(node.journal.first_index, other.journal.first_index) + 1
    high = min(node.journal.last_entry.index, other.journal.last_entry.index)
    entries, other_entries = _slice(node.journal, low, high), _slice(other.journal, low, high)
    if entries == other_entries:
        return
    agreed = False
    for entry, other_entry in zip(reversed(entries), reversed(other_entries), strict=True):
        agreed = agreed or entry.term == other_entry.term
        if agreed and entry != other_entry:
            raise InvariantViolationError(f"{node.name} and {other.name} disagree at {entry.index}")


def _slice(journal: Journal, low: int, high: int) -> list[RaftEntry]:
    return journal.slice_entries_by_position(
        slice(low - journal.first_index, max(0, high - journal.first_index + 1))
    )
