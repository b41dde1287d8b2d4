"""A Raft cluster in one process: the real code with a seeded clock, network and disk."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec

from reconciler.errors import MillError
from reconciler.raft import disk_and_quorum_recovery, messages, pysyncobj_adapter
from reconciler.raft.consensus import RaftNode, RaftNodeDependencies
from reconciler.raft.disk_and_quorum_recovery import (
    is_rejoining,
    move_log_aside,
    open_verified_journal,
)
from reconciler.raft.errors import DiskFailedError
from reconciler.raft.journal import Journal, RaftEntry
from reconciler.raft.pysyncobj_adapter import PeerTransport, RaftPeer
from reconciler.raft.settings_and_members import (
    Membership,
    MembershipChange,
    RaftMember,
    RaftTimings,
)
from reconciler.raft.snapshot import SnapshotStore
from tests.sim.disk import SimDisk
from tests.sim.invariants import InvariantViolationError, RaftInvariants
from tests.sim.network import InFlightMessage, SimNetwork

STEP_S = 0.01
REOPEN_INTERVAL_STEPS = (
    30  # between attempts to reopen a closed log; the real interval would only slow the simulation
)
SNAPSHOT_BYTES = 8 << 10  # a snapshot every 150 commands or so

CHUNK_BYTES = (1 << 10, 256 << 10)  # a snapshot in many chunks, or in one


class SimTransport(PeerTransport):
    """A transport that passes messages to the simulated network."""

    def __init__(self, node: SimNode) -> None:
        super().__init__()
        self._node = node
        self.peers: frozenset[str] = frozenset()

    def set_members(self, members: dict[str, RaftMember]) -> None:
        self.peers = frozenset(members)

    def transmit(self, peer: RaftPeer, message: messages.RaftMessage) -> bool:
        self._node.world.invariants.on_message_sent(self._node, str(peer.id), message)
        if isinstance(message, messages.VoteGranted):
            self._node.world.on_vote(self._node)
        if isinstance(
            message, messages.AppendResponse | messages.VoteGranted | messages.RequestVote
        ) and (self.raft.journal.has_unsynced_records):
            raise InvariantViolationError(
                f"{self._node.name} promises before its journal is synced: {message}"
            )
        return self._node.world.send(
            self._node, str(peer.id), messages.encode_raft_message(message)
        )

    def has_buffer_space(self, peer: RaftPeer) -> bool:
        return peer in self.raft.connected_peers

    def skip_next_poll_wait(self) -> None:
        self._node.wake()


class NullPoller:
    def poll(self, timeout_s: float) -> None:
        """Do nothing, because the simulation delivers the messages."""


class SimStateMachine:
    """A state machine that records each command and compares it with the other nodes."""

    def __init__(self, name: str, invariants: RaftInvariants) -> None:
        self._name, self._invariants = name, invariants
        self.items: list[tuple[int, bytes]] = []

    def apply(self, index: int, command: bytes) -> object:
        assert not self.items or index > self.items[-1][0], f"{self._name} applies {index} again"
        self._invariants.on_applied(self._name, index, command)
        self.items.append((index, command))
        return len(self.items)

    def serialize_snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self.items)

    def load_snapshot(self, snapshot: bytes) -> None:
        self.items = msgspec.msgpack.decode(snapshot, type=list[tuple[int, bytes]])
        self._invariants.on_snapshot_loaded(self._name, self.items)

    def reset(self) -> None:
        self.items = []


class SimNode:
    """A simulated machine whose disk outlives its process."""

    def __init__(self, world: SimRaftCluster, name: str, founding: tuple[RaftMember, ...]) -> None:
        self.world, self.name, self.founding = world, name, founding
        self.disk = SimDisk(name, world.rng)
        self.epoch = 0  # identifies the incarnation; a connection outlives neither end
        self.skew_s = 0.0
        self.paused_until_s = 0.0
        self.buffered: list[
            InFlightMessage
        ] = []  # messages that the kernel buffers for a paused process
        self.raft: RaftNode | None = None
        self.journals: list[Journal] = []  # the current journal, and that of a lost disk
        self.closed = False  # after a disk failure: the process runs, and tries to reopen its log
        self.machine = SimStateMachine(name, world.invariants)

    @property
    def journal(self) -> Journal:
        assert self.raft is not None
        return self.raft.journal

    @property
    def term(self) -> int:
        assert self.raft is not None
        return self.raft.term

    @property
    def membership(self) -> Membership:
        assert self.raft is not None
        return self.raft.members.current_membership

    def membership_at(self, index: int) -> Membership:
        assert self.raft is not None
        return self.raft.members.membership_at(index)

    @property
    def commit_index(self) -> int:
        assert self.raft is not None
        return self.raft.commit_index

    @property
    def leads(self) -> bool:
        return self.raft is not None and self.raft.is_raft_leader

    @property
    def applied_index(self) -> int:
        return 0 if self.raft is None else self.raft.applied_index

    @property
    def paused(self) -> bool:
        return self.paused_until_s > self.world.now_s

    def wake(self) -> None:
        """Do nothing, because this node's log is ticked at every step."""

    def start(self) -> None:
        self.closed = False
        self.machine = SimStateMachine(self.name, self.world.invariants)
        self._open(open_verified_journal(self.disk))

    def reopen(self) -> None:
        """Reopen the log within the same process, keeping the state machine."""
        self._open(open_verified_journal(self.disk))
        self.closed = False

    def _open(self, journal: Journal) -> None:
        self.epoch = self.world.incarnations = self.world.incarnations + 1
        self.wake()
        self.journals[-1:] = [journal]
        parts = RaftNodeDependencies(
            journal,
            SnapshotStore(self.disk),
            self.machine,
            SimTransport(self),
            NullPoller(),
            self,
            self.disk,
        )
        self.raft = RaftNode(self.name, self.founding, parts, self.world.timing, SNAPSHOT_BYTES)
        self.raft.replication.chunk_bytes = self.world.chunk_bytes

    def close(self) -> None:
        self.raft, self.closed = None, True
        self.buffered.clear()

    def kill(self) -> None:
        """Simulate SIGKILL, which keeps the page cache."""
        self.raft, self.closed = None, False
        self.buffered.clear()
        self.paused_until_s = 0.0

    def crash(self, rng: random.Random) -> None:
        self.kill()
        self.disk.crash(rng)

    # core.Listener

    def on_leadership_change(self, leading: bool, term: int) -> None: ...

    def publish_updates_to_event_loop(self) -> None: ...


class SimRaftCluster:
    """A simulated cluster of `members` Raft nodes, fully determined by the seed."""

    def __init__(
        self,
        rng: random.Random,
        members: int,
        *,
        unreliable: bool,
        slow_s: float,
        timing: RaftTimings | None = None,
    ) -> None:
        self.rng = rng
        self.timing = timing or RaftTimings()
        self.now_s = 1000.0
        self._skew_s = 0.0
        pysyncobj_adapter.set_time_source(lambda: self.now_s + self._skew_s, rng)
        self.chunk_bytes = rng.choice(CHUNK_BYTES)
        self.invariants = RaftInvariants()
        self.network = SimNetwork(rng, unreliable=unreliable, slow_s=slow_s)
        self.nodes: dict[str, SimNode] = {}
        self.incarnations = 0
        founding = tuple(member(f"n{number}") for number in range(members))
        for each in founding:
            self.nodes[each.name] = SimNode(self, each.name, founding)
        self.links: set[frozenset[str]] = set()
        self._link_inputs: tuple[
            object, ...
        ] = ()  # the inputs from which the links were last computed
        self.voter_crash_rate = 0.0  # probability that a voter loses power right after voting
        self._pending_crashes: list[SimNode] = []
        self.decommissioned_journals: dict[str, list[Journal]] = {}
        self.changes = 0
        self.commands = 0
        self.failed_disks = 0
        self.reopened = 0
        self.steps = 0
        self._has_unchecked_actions = False
        for node in self.nodes.values():
            self._run_on_node(node, node.start)

    @property
    def live(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.raft is not None]

    def send(self, node: SimNode, target: str, data: bytes) -> bool:
        other_node = self.nodes.get(target)
        if other_node is None or other_node.raft is None or (node.name, target) in self.network.cut:
            return False
        if not _knows_peer(other_node, node):
            return False
        self.network.send(self.now_s, node.name, target, (node.epoch, other_node.epoch), data)
        return True

    def step(self) -> None:
        """Advance by 10 ms: deliver messages, tick all nodes and check the invariants."""
        self.now_s += STEP_S
        self._connect()
        for message in self.network.pop_due(self.now_s):
            self._deliver(message)
        for node in self.live:
            if not node.paused:
                self._tick(node)
        crashing, self._pending_crashes = self._pending_crashes, []
        for node in crashing:
            self.crash(node)
            self.restart(node)
        self.steps += 1
        if self.steps % REOPEN_INTERVAL_STEPS == 0:
            for node in self.nodes.values():
                if node.closed and not node.paused:
                    self._run_on_node(node, node.reopen)
                    self.reopened += not node.closed
        if self._has_unchecked_actions:
            self._has_unchecked_actions = False
            self.invariants.check(self.live, self._has_entry)

    def propose(self, node: SimNode) -> None:
        assert node.raft is not None
        self.commands += 1
        command = b"%d" % self.commands + b"." * self.rng.randrange(40)

        def done(index: int, _result: object, error: MillError | None) -> None:
            if error is None:
                self.invariants.on_acknowledged(node.name, node.term, index, command)
            elif error.unwritten:
                self.invariants.on_rejected(node.name, command)

        node.raft.propose(command, done)

    def read(self, node: SimNode) -> None:
        assert node.raft is not None
        acked_before = self.invariants.highest_acked

        def done(index: int, error: MillError | None) -> None:
            if error is None:
                self.invariants.on_read(node.name, acked_before, index)

        node.raft.reads.queue_linearizable_read(done)

    def change(self, node: SimNode, change: MembershipChange) -> None:
        """Request a membership change, and count it if it succeeds."""
        assert node.raft is not None

        def done(_index: int, _result: object, error: MillError | None) -> None:
            self.changes += error is None

        node.raft.members.request_change(change, done)

    def hand_over(self, node: SimNode, to: str | None) -> None:
        assert node.raft is not None
        node.raft.transfer_leadership(to, lambda error: None)

    def join(self, name: str, known_voters: tuple[RaftMember, ...]) -> SimNode:
        """Start an empty node that knows the given voters."""
        node = self.nodes[name] = SimNode(self, name, known_voters)
        previous = self.decommissioned_journals.pop(name, [])
        node.journals = [*previous, *previous[-1:]]
        self._run_on_node(node, node.start)
        return node

    def decommission(self, node: SimNode) -> None:
        """Permanently remove a machine and its disk."""
        self.kill(node)
        self.decommissioned_journals[node.name] = node.journals
        del self.nodes[node.name]

    def on_vote(self, node: SimNode) -> None:
        if self.voter_crash_rate and self.rng.random() < self.voter_crash_rate:
            self._pending_crashes.append(node)

    def crash(self, node: SimNode) -> None:
        node.crash(self.rng)
        self._unlink_all(node)

    def wipe(self, node: SimNode) -> None:
        """Replace the node's disk with an empty one, and let the node rejoin."""
        for each in self.live:  # do not shrink the voters while one of them cannot vote
            assert each.raft is not None
            each.raft.members._queued_changes.clear()
        self.crash(node)
        node.journals = [*node.journals[-1:], *node.journals[-1:]]
        stored_members = disk_and_quorum_recovery.load_membership(node.disk)
        node.disk = SimDisk(node.name, self.rng)
        if (
            stored_members is not None
        ):  # an operator supplies the members, or only the journal was damaged
            disk_and_quorum_recovery.store_membership(node.disk, stored_members)
        move_log_aside(node.disk)
        self.restart(node)

    @property
    def rejoining(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if is_rejoining(node.disk)]

    @property
    def members(self) -> list[SimNode]:
        """The members according to the newest leader; empty if there is no leader."""
        leaders = [node for node in self.live if node.leads]
        if not leaders:
            return []
        newest = max(leaders, key=lambda each: each.term).membership
        return [self.nodes[each.name] for each in newest.all_members if each.name in self.nodes]

    def kill(self, node: SimNode) -> None:
        node.kill()
        self._unlink_all(node)

    def restart(self, node: SimNode) -> None:
        self._run_on_node(node, node.start)

    def cut(self, source: str, target: str) -> None:
        """Partition one direction. On a reliable network this breaks the connection in both."""
        self.network.cut.add((source, target))
        if not self.network.unreliable:
            self._unlink(source, target)

    def heal(self) -> None:
        """Clear all faults and restart stopped nodes."""
        self.network.heal()
        for node in self.nodes.values():
            node.paused_until_s = 0.0
            node.disk.repair()
            if node.raft is None and not node.closed:
                self.restart(node)

    def _has_entry(self, name: str, entry: RaftEntry) -> bool:
        """Return True if the node's log has this entry, or had it before its disk was lost."""
        node = self.nodes.get(name)
        journals = self.decommissioned_journals.get(name, []) if node is None else node.journals
        return any(
            journal.first_index > entry.index or journal.has_entry(entry.index, entry.term)
            for journal in journals
        )

    def _connect(self) -> None:
        """Connect exactly the nodes that can reach each other, skipping the work if nothing
        changed.
        """
        inputs = (
            [(node.name, node.epoch, _peers_of(node)) for node in self.live],
            self.network.cut.copy(),
            self.network.unreliable,
            len(self.links),
        )
        if inputs == self._link_inputs:
            return
        self._relink()
        self._link_inputs = (*inputs[:-1], len(self.links))

    def _relink(self) -> None:
        for pair in sorted(self.links, key=sorted):
            first, other_node = (self.nodes[name] for name in sorted(pair))
            if not (_knows_peer(first, other_node) and _knows_peer(other_node, first)):
                self._unlink(first.name, other_node.name)
        for first in self.live:
            for other_node in self.live:
                pair = frozenset((first.name, other_node.name))
                if first.name >= other_node.name or pair in self.links:
                    continue
                if not (_knows_peer(first, other_node) and _knows_peer(other_node, first)):
                    continue
                directions = {(first.name, other_node.name), (other_node.name, first.name)}
                if self.network.unreliable or not directions & self.network.cut:
                    self.links.add(pair)
                    self._notify_transport(first, other_node, "_onNodeConnected")
                    self._notify_transport(other_node, first, "_onNodeConnected")

    def _unlink_all(self, node: SimNode) -> None:
        for other_node in self.live:
            self._unlink(node.name, other_node.name)

    def _unlink(self, first: str, other_node: str) -> None:
        pair = frozenset((first, other_node))
        if pair in self.links:
            self.links.discard(pair)
            self._notify_transport(self.nodes[first], self.nodes[other_node], "_onNodeDisconnected")
            self._notify_transport(self.nodes[other_node], self.nodes[first], "_onNodeDisconnected")

    def _notify_transport(self, node: SimNode, other_node: SimNode, event: str) -> None:
        if node.raft is not None:
            node.wake()
            getattr(node.raft.transport, event)(RaftPeer(other_node.name))

    def _deliver(self, message: InFlightMessage) -> None:
        node, source = self.nodes.get(message.target), self.nodes.get(message.source)
        if node is None or source is None:
            return
        stale = message.epochs != (source.epoch, node.epoch)  # sent on an earlier connection
        if (
            node.raft is None
            or (stale and not self.network.unreliable)
            or not _knows_peer(node, source)
        ):
            return
        if node.paused:
            node.buffered.append(message)
            return
        self.network.record_delivery(message)
        node.wake()
        raft = node.raft
        was_leader, is_non_member = (
            node.leads,
            raft.members.current_membership.get(source.name) is None,
        )
        peer, could_vote = RaftPeer(source.name), raft.rejoin is None
        self._run_on_node(
            node, lambda: raft.transport.receive(peer, messages.decode_raft_message(message.data))
        )
        is_intact = len(node.journals) < 2 and not node.disk.ignores_sync
        if not stale and could_vote and raft.rejoin is not None and is_intact:
            raise InvariantViolationError(f"{node.name} takes its intact disk for an older copy")
        if was_leader and is_non_member and node.raft is not None and not node.leads:
            raise InvariantViolationError(f"{source.name}, no member any more, deposes {node.name}")

    def _tick(self, node: SimNode) -> None:
        buffered, node.buffered = node.buffered, []
        for message in buffered:
            self._deliver(message)
        raft = node.raft
        if raft is not None:
            self._run_on_node(node, lambda: raft.doTick(0.0))

    def _run_on_node(self, node: SimNode, action: Callable[[], object]) -> None:
        """Run an action on the node's clock. Only an injected disk fault may close its log."""
        self._skew_s = node.skew_s
        self._has_unchecked_actions = True
        try:
            action()
        except DiskFailedError:
            if not node.disk.faulty:
                raise
            self.failed_disks += not node.closed
            node.close()
            self._unlink_all(node)
        finally:
            self._skew_s = 0.0


def member(name: str) -> RaftMember:
    return RaftMember(name, "10.0.0.1", 4401)


def _peers_of(node: SimNode) -> frozenset[str]:
    transport = None if node.raft is None else node.raft.transport
    return transport.peers if isinstance(transport, SimTransport) else frozenset()


def _knows_peer(node: SimNode, other_node: SimNode) -> bool:
    return other_node.name in _peers_of(node)
