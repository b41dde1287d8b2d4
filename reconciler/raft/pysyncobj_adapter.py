"""A typed adapter around pysyncobj's private state, transport and journal interfaces.

`SyncObjAdapter` exposes what the other modules need; the node in `consensus.py` builds on it.
"""

from __future__ import annotations

import random
import time
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, Protocol, Self

import pysyncobj.journal
import pysyncobj.pickle
import pysyncobj.serializer
import pysyncobj.syncobj
import pysyncobj.tcp_connection
import pysyncobj.version
from pysyncobj.node import Node
from pysyncobj.syncobj import _RAFT_STATE, SyncObj
from pysyncobj.transport import Transport

from reconciler.raft import messages
from reconciler.raft.journal import Journal, RaftEntry
from reconciler.raft.settings_and_members import RaftMember

if TYPE_CHECKING:
    from reconciler.raft.consensus import RaftNode


class RaftPeer(Node):  # type: ignore[misc]  # pysyncobj has no types
    """A Raft member as a pysyncobj node, whose id is the member's name.

    Instances are interned: each message causes several dict lookups, which are faster for identical
    objects. Only members' names are ever interned.
    """

    _instances: ClassVar[dict[str, RaftPeer]] = {}

    def __new__(cls, name: str) -> Self:
        """Return the interned instance for `name`."""
        return cls._instances.setdefault(name, super().__new__(cls))

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        """Return a hash that is the same in every process, so that seeded simulations are
        reproducible.
        """
        return self._hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RaftPeer) and bool(self.id == other.id)


class RaftListener(Protocol):
    """The interface that receives leadership changes from a Raft node and publishes its results.

    Its methods run in the Raft thread, and must not block or raise.
    """

    def on_leadership_change(self, leading: bool, term: int) -> None:
        """Handle gaining leadership (once the term's first entry is applied) or losing it."""
        ...

    def publish_updates_to_event_loop(self) -> None:
        """Deliver the Raft results and leadership changes collected so far to their consumers."""
        ...


class Poller(Protocol):
    """The source of the Raft thread's I/O events."""

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for events, and handle them."""
        ...


class NoOpPoller:
    """The poller that pysyncobj gets. `RaftNode` polls by itself, because it knows how long it may
    wait only after pysyncobj's part of the tick.
    """

    def poll(self, timeout_s: float) -> None:
        """Return immediately."""


class PeerTransport(Transport):  # type: ignore[misc]  # pysyncobj has no types
    """Base class of Raft transports: converts between pysyncobj's dicts and typed messages.

    Subclasses implement `transmit`, `has_buffer_space`, `skip_next_wait` and `set_members`. They
    call `receive` and the inherited `_onNodeConnected` and `_onNodeDisconnected`.
    """

    def __init__(self) -> None:
        Transport.__init__(self, None, None, ())
        self.raft: RaftNode

    def transmit(self, peer: RaftPeer, message: messages.RaftMessage) -> bool:
        """Queue a message. Return False if it was dropped."""
        raise NotImplementedError

    def has_buffer_space(self, peer: RaftPeer) -> bool:
        """Return True if bulk data may be queued for `peer` now."""
        raise NotImplementedError

    def skip_next_poll_wait(self) -> None:
        """Make the next poll return without blocking."""
        raise NotImplementedError

    def set_members(self, members: dict[str, RaftMember]) -> None:
        """Connect to these members and reject all others. A member's address may have changed."""
        raise NotImplementedError

    def next_deadline(self) -> float:
        """Return the monotonic time by which the transport needs the next tick."""
        return float("inf")

    def send(self, node: RaftPeer, message: dict[str, Any]) -> bool:
        """Convert and send the only messages that pysyncobj still creates: vote requests
        and votes.
        """
        match message["type"]:
            case "request_vote":
                # The log position that a candidate advertises must be durable.
                self.raft.journal.sync()
                request = messages.RequestVote(
                    message["term"], message["last_log_index"], message["last_log_term"]
                )
                return self.transmit(node, request)
            case "response_vote":
                return self.transmit(node, messages.VoteGranted(message["term"]))
            case other:
                raise AssertionError(f"pysyncobj sent an unsupported message: {other}")

    def receive(self, peer: RaftPeer, message: messages.RaftMessage) -> None:
        """Handle a verified message. On RaftProtocolError the caller must close the connection."""
        self.raft.receive(peer, message)


class SyncObjAdapter(SyncObj):  # type: ignore[misc]  # pysyncobj has no types
    """Typed access to pysyncobj's private state and to the few transitions that other
    modules need.
    """

    journal: Journal

    @property
    def voters(self) -> list[RaftPeer]:
        raise NotImplementedError

    @property
    def term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def is_raft_leader(self) -> bool:
        """True if this node is the elected Raft leader, even if it has not yet applied enough
        entries to serve requests.
        """
        return bool(self._SyncObj__raftState == _RAFT_STATE.LEADER)

    @property
    def is_leader_with_applied_log(self) -> bool:
        """True if this node leads and has applied its term's first entry, and so all committed
        entries.
        """
        return self.is_raft_leader and self.applied_index >= (self._SyncObj__noopIDx or 0)

    @property
    def leader(self) -> str | None:
        """The last known leader's name."""
        node = self._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def leader_to_redirect_to(self) -> str | None:
        """The leader to redirect to, or None if it is unknown or this node."""
        return None if self.leader == self.selfNode.id else self.leader

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    @property
    def applied_index(self) -> int:
        """The highest index that the state machine has applied."""
        return int(self._SyncObj__raftLastApplied)

    @property
    def connected_peers(self) -> set[RaftPeer]:
        """The peers that are currently connected."""
        return self._SyncObj__connectedNodes  # type: ignore[no-any-return]  # untyped base

    @property
    def next_index(self) -> dict[RaftPeer, int]:
        """The leader's estimate of the next index to send to each follower."""
        return self._SyncObj__raftNextIndex  # type: ignore[no-any-return]  # untyped base

    @property
    def match_index(self) -> dict[RaftPeer, int]:
        """The highest index known to be replicated on each follower."""
        return self._SyncObj__raftMatchIndex  # type: ignore[no-any-return]  # untyped base

    @property
    def last_response_times(self) -> dict[RaftPeer, float]:
        """The monotonic time of each follower's last response."""
        return self._SyncObj__lastResponseTime  # type: ignore[no-any-return]  # untyped base

    @property
    def election_deadline(self) -> float:
        """The monotonic time at which the election timer expires."""
        return float(self._SyncObj__raftElectionDeadline)

    def next_heartbeat_time(self) -> float:
        """Return the monotonic time at which the leader sends its next heartbeat."""
        return float(self._SyncObj__newAppendEntriesTime)

    @property
    def transfer_in_progress(self) -> bool:
        """True if the Raft leader has asked this node to take over leadership."""
        return bool(self._SyncObj__transferInProgress)

    def is_majority(self, count: int) -> bool:
        """Return True if `count` voters, including this node, form a majority."""
        return 2 * count > len(self.voters) + 1

    def set_voters(self, others: list[RaftPeer]) -> None:
        """Set the other voters that pysyncobj counts for elections, commits and the leader's
        quorum.
        """
        self._SyncObj__otherNodes = set(others)

    def reset_election_timer(self, fraction: float = 1.0) -> None:
        """Set the election deadline to `fraction` of a new random timeout from now."""
        wait_s = fraction * self._SyncObj__generateRaftTimeout()
        self._SyncObj__raftElectionDeadline = pysyncobj_monotonic_time() + wait_s

    def shorten_election_timeout(self, fraction: float) -> None:
        """Move the election deadline to at most `fraction` of a random timeout from now."""
        before = self.election_deadline
        self.reset_election_timer(fraction)
        self._SyncObj__raftElectionDeadline = min(before, self.election_deadline)

    def delay_election(self, fraction: float) -> None:
        """Move the election deadline to at least `fraction` of a random timeout from now."""
        before = self.election_deadline
        self.reset_election_timer(fraction)
        self._SyncObj__raftElectionDeadline = max(before, self.election_deadline)

    def start_election_now(self) -> None:
        """Make the next tick start an election."""
        self._SyncObj__raftElectionDeadline = 0.0

    def adopt_term(self, term: int) -> None:
        """Become a follower in a higher term, with no vote cast and no known leader."""
        assert term > self.term, "terms never go back"
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(_RAFT_STATE.FOLLOWER)

    def adopt_term_without_voting(self, term: int) -> None:
        """Durably enter a Raft term with this node's vote marked as already cast, so that it cannot
        vote for a candidate in that term.
        """
        assert term >= self.term, "terms never go back"
        self._SyncObj__setCurrentTerm(term, self.selfNode.id)
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(_RAFT_STATE.FOLLOWER)

    def update_commit_index(self) -> None:
        """Advance the leader's commit index to the highest entry that a majority of voters has
        stored.

        This takes one step, whereas pysyncobj goes entry by entry. The rule is the same: an entry
        of the current term that is on a majority is committed, along with all earlier ones (Raft,
        5.4.2). This node counts itself, so its journal must be synced.
        """
        if not self.is_raft_leader or not self.voters:
            return
        matched = sorted((self.match_index.get(peer, 0) for peer in self.voters), reverse=True)
        index = matched[
            (len(matched) + 1) // 2 - 1
        ]  # with this node, that many followers are a majority
        if index > self.commit_index and self.journal.has_entry(index, self.term):
            self.advance_commit_index(index)

    def advance_commit_index(self, index: int) -> None:
        """Raise the commit index to `index`; never lower it."""
        if index > self.commit_index:
            self._SyncObj__raftCommitIndex = index


_SyncObjEntry = tuple[bytes, int, int]


def _to_syncobj_entry(entry: RaftEntry) -> _SyncObjEntry:
    return entry.command, entry.index, entry.term


class SyncObjJournal:
    """Adapts the Raft journal to the interface that pysyncobj expects."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def __len__(self) -> int:
        return len(self._journal)

    def __getitem__(self, at: int | slice) -> _SyncObjEntry | list[_SyncObjEntry]:
        if isinstance(at, slice):
            return [
                _to_syncobj_entry(entry) for entry in self._journal.slice_entries_by_position(at)
            ]
        return _to_syncobj_entry(self._journal[at])

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry created by pysyncobj: the initial entry or a new leader's no-op."""
        self._journal.append(RaftEntry(command, index, term))

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.voted_for

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        """Store the term and vote durably, before they are sent to any peer."""
        self._journal.store_term_and_vote(term, vote)

    def getRaftCommitIndex(self) -> int:
        """Return 1: the commit index is learned from the leader, never read from disk."""
        return 1

    def setRaftCommitIndex(self, _index: int) -> None:
        """Do nothing: the commit index is not stored."""

    def onOneSecondTimer(self) -> None:
        """Do nothing: this journal defers no work."""

    def _destroy(self) -> None:
        """Do nothing: the journal's owner closes it."""


# Pin pysyncobj to the version that was audited line by line, and disable pickle.
#
# `consensus.py` overrides and reads private names of this version. Importing this module checks
# that they all exist, and disables what must never run: pickle (a peer's first frame could execute
# code), the file journal, forking and the pipe notifier.


VERSION = "0.3.17"

OVERRIDDEN_METHODS = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__connectedToAnyone",
    "_SyncObj__doApplyCommand",
    "_SyncObj__loadDumpFile",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__onNodeDisconnected",
    "_SyncObj__parseChangeClusterRequest",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__setState",
    "_SyncObj__tryLogCompaction",
    "_applyCommand",
    "_checkCommandsToApply",
    "doTick",
)
CALLED_METHODS = (
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__onMessageReceived",
    "_SyncObj__setCurrentTerm",
    "_onTick",
    "addOnTickCallback",
)
ACCESSED_FIELDS = (
    "_SyncObj__connectedNodes",
    "_SyncObj__lastResponseTime",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__noopIDx",
    "_SyncObj__otherNodes",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftLeader",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftState",
    "_SyncObj__transferInProgress",
)


class PySyncObjVersionError(ImportError):
    """The installed pysyncobj is not the one that this package was written against."""


class PickleDisabledError(AssertionError):
    """pysyncobj tried to use pickle, which must be unreachable; nothing was loaded."""


class _NoPickle:
    """A replacement for the pickle module that raises on any use."""

    def __getattr__(self, name: str) -> NoReturn:
        raise PickleDisabledError(f"pickle.{name} is disabled for the Raft log")


def _reject_pickle(*_arguments: object, **_options: object) -> NoReturn:
    raise PickleDisabledError("pickle is disabled for the Raft log")


def check_pysyncobj_compatibility(
    version: str, methods: dict[str, object], fields: frozenset[str]
) -> None:
    """Raise PySyncObjVersionError unless the version and all private names are as expected."""
    if version != VERSION:
        raise PySyncObjVersionError(
            f"pysyncobj {version} is installed; the Raft log supports only {VERSION}"
        )
    missing = [name for name in (*OVERRIDDEN_METHODS, *CALLED_METHODS) if name not in methods]
    missing += [name for name in ACCESSED_FIELDS if name not in fields]
    if missing:
        raise PySyncObjVersionError(
            "cannot start the Raft log: the installed library pysyncobj "
            f"{version} lacks {', '.join(missing)}"
        )


def set_time_source(clock: Callable[[], float], rng: random.Random) -> None:
    """Set pysyncobj's clock (in seconds) and its random source for election timeouts, for
    simulation.
    """
    pysyncobj.syncobj.monotonicTime = clock
    pysyncobj.syncobj.random = rng


def pysyncobj_monotonic_time() -> float:
    """Return the time of pysyncobj's clock, in seconds."""
    return float(pysyncobj.syncobj.monotonicTime())


def _patch_pysyncobj() -> None:
    no_pickle = _NoPickle()
    for module in (pysyncobj.syncobj, pysyncobj.tcp_connection, pysyncobj.serializer):
        module.pickle = no_pickle
    for module in (pysyncobj.pickle, pysyncobj.journal):
        for name in ("load", "loads", "dump", "dumps"):
            if hasattr(module, name):
                setattr(module, name, _reject_pickle)
    # Make these return the object passed in the configuration instead of creating their own.
    pysyncobj.syncobj.createJournal = lambda journal: journal
    pysyncobj.syncobj.createPoller = lambda poller: poller
    pysyncobj.syncobj.PIPE_NOTIFIER_ENABLED = False
    set_time_source(time.monotonic, random.Random())  # noqa: S311  # only jitters timeouts


check_pysyncobj_compatibility(
    pysyncobj.version.VERSION, vars(SyncObj), frozenset(SyncObj.__init__.__code__.co_names)
)
_patch_pysyncobj()
