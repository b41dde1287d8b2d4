"""Deliberate bugs in the Raft log, each of which the simulation must detect.

`python -m tests.sim.mutants --seeds 0..300` prints the seed that detects each one.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
from collections.abc import Callable, Iterator

from reconciler.raft import settings_and_members as configuration
from reconciler.raft import snapshot
from reconciler.raft.consensus import RaftNode
from reconciler.raft.disk_and_quorum_recovery import REJOIN_MARKER_FILE, RejoinProtocol
from reconciler.raft.errors import LogCorruptError, NotLeaderError
from reconciler.raft.journal import JOURNAL_FILE, Journal, RaftEntry
from reconciler.raft.membership import ChangeCallback, MembershipManager
from reconciler.raft.messages import (
    AppendEntries,
    AppendResponse,
    PreVote,
    RaftMessage,
    RequestVote,
    SnapshotChunk,
)
from reconciler.raft.pysyncobj_adapter import RaftPeer, SyncObjJournal
from reconciler.raft.replication import LogReplication, ReadIndexTracker
from reconciler.raft.settings_and_members import MembershipChange
from reconciler.raft.snapshot import SnapshotStore
from tests.sim import run as simulation
from tests.sim.disk import SimDisk, SimFile
from tests.sim.world import SimStateMachine

PatchFunction = Callable[[type, str, Callable[..., object]], None]
Mutant = Callable[[PatchFunction], None]


def skip_sync(replace: PatchFunction) -> None:
    """Make the journal's sync flush only to the page cache."""
    replace(SimFile, "sync", lambda file: None)


def forget_vote(replace: PatchFunction) -> None:
    """Store terms but not votes."""
    store = SyncObjJournal.setCurrentTerm
    replace(SyncObjJournal, "setCurrentTerm", lambda core, term, vote: store(core, term, None))


def acknowledge_early(replace: PatchFunction) -> None:
    """Make a follower acknowledge before its sync."""

    def hold(replication: LogReplication, peer: RaftPeer, ack: AppendResponse) -> None:
        replication._raft.transport.transmit(peer, ack)

    replace(LogReplication, "_defer_ack", hold)
    replace(RaftNode, "doTick", _tick_with_late_sync)


def _tick_with_late_sync(raft: RaftNode, wait_s: float = 0.0) -> None:
    # Like a slow disk: the sync comes at the end of the tick, after the next ticks' messages.
    raft.elections.check_election_timer()
    raft.reads.start_queued_reads()
    super(RaftNode, raft).doTick(wait_s)
    raft.replication.send_deferred_acks()
    raft.reads.complete_confirmed_reads()


def read_without_majority(replace: PatchFunction) -> None:
    """Make a leader serve reads without confirming its leadership."""
    replace(ReadIndexTracker, "_is_confirmed", lambda reads, number: True)


def apply_twice(replace: PatchFunction) -> None:
    """Apply every hundredth entry twice."""
    apply = RaftNode._apply

    def apply_repeatedly(raft: RaftNode, entry: RaftEntry) -> None:
        apply(raft, entry)
        if entry.index % 100 == 0:
            apply(raft, entry)

    replace(RaftNode, "_apply", apply_repeatedly)


def take_old_ack(replace: PatchFunction) -> None:
    """Accept an acknowledgement regardless of its term and request number."""
    on_ack = LogReplication.on_follower_ack

    def any_term(replication: LogReplication, peer: RaftPeer, ack: AppendResponse) -> None:
        raft = replication._raft
        next_index = min(ack.next_index, raft.journal.last_entry.index + 1)
        number = max(ack.number, replication._first_valid_number.get(peer.id, 0))
        now = AppendResponse(raft.term, number, next_index, ack.success, ack.reset)
        on_ack(replication, peer, now)

    replace(LogReplication, "on_follower_ack", any_term)


def truncate_without_conflict(replace: PatchFunction) -> None:
    """Make a follower truncate everything after the matching index, as pysyncobj does."""
    take = LogReplication._append_entries

    def truncate(replication: LogReplication, entries: list[RaftEntry]) -> None:
        journal = replication._raft.journal
        if entries and journal.first_index < entries[0].index <= journal.last_entry.index:
            journal.truncate_from(entries[0].index)
        take(replication, entries)

    replace(LogReplication, "_append_entries", truncate)


def install_older_snapshot(replace: PatchFunction) -> None:
    """Install a snapshot even if the log is newer."""
    replace(LogReplication, "_is_snapshot_redundant", lambda replication, received: False)


def vote_with_an_old_disk(replace: PatchFunction) -> None:
    """Let a node whose log has become shorter catch up without rejoining."""
    replace(RaftNode, "rejoin_with_outdated_log", lambda raft, missing: True)


def commit_on_chunk(replace: PatchFunction) -> None:
    """Make a snapshot chunk commit whatever is in the follower's log."""
    on_chunk = LogReplication.on_snapshot_chunk

    def commit(replication: LogReplication, peer: RaftPeer, chunk: SnapshotChunk) -> None:
        on_chunk(replication, peer, chunk)
        raft = replication._raft
        if chunk.term == raft.term:
            raft.advance_commit_index(min(raft.journal.last_entry.index, chunk.index))

    replace(LogReplication, "on_snapshot_chunk", commit)


def commit_unverified(replace: PatchFunction) -> None:
    """Make a heartbeat commit to the end of the follower's log, matched or not."""
    on_append = LogReplication.on_append_entries

    def commit(replication: LogReplication, peer: RaftPeer, message: AppendEntries) -> None:
        on_append(replication, peer, message)
        raft = replication._raft
        if message.term == raft.term:
            raft.advance_commit_index(min(message.commit, raft.journal.last_entry.index))

    replace(LogReplication, "on_append_entries", commit)


def vote_for_the_short(replace: PatchFunction) -> None:
    """Grant votes to candidates whose log lacks committed entries."""
    receive = RaftNode.receive

    def receive_inflated(raft: RaftNode, peer: RaftPeer, message: RaftMessage) -> None:
        match message:
            case RequestVote(term) | PreVote(term):
                message = type(message)(term, 1 << 40, 1 << 40)
        receive(raft, peer, message)

    replace(RaftNode, "receive", receive_inflated)


def compact_before_snapshot(replace: PatchFunction) -> None:
    """Keep the snapshot only in memory while the journal is durably compacted."""
    store = SnapshotStore.store

    def store_sometimes(snapshots: SnapshotStore, data: bytes) -> None:
        if snapshot.decode_snapshot(data, "").index % 2:
            store(snapshots, data)

    replace(SnapshotStore, "store", store_sometimes)


def seal_nothing(replace: PatchFunction) -> None:
    """Skip writing truncations, so that a restart restores truncated entries."""

    def cut(journal: Journal, index: int) -> None:
        del journal._state.entries[index - journal.first_index :]

    replace(Journal, "truncate_from", cut)


def retry_sync(replace: PatchFunction) -> None:
    """Retry a failed sync on the same open file, and trust the result."""
    sync = SimFile.sync

    def sync_twice(file: SimFile) -> None:
        try:
            sync(file)
        except OSError:
            sync(file)

    replace(SimFile, "sync", sync_twice)


def trust_the_cache(replace: PatchFunction) -> None:
    """Reopen a log from the page cache, and keep writing to the same file."""
    replace(SimDisk, "read_uncached", SimDisk.read)
    put = Journal._replace_contents

    def once(journal: Journal, content: bytes) -> None:
        if journal._file is not None or journal._state.end == 0:
            put(journal, content)
        else:
            journal._file = journal._disk.open(JOURNAL_FILE)
            journal._reserved_bytes = journal._state.end

    replace(Journal, "_replace_contents", once)


def trust_the_name(replace: PatchFunction) -> None:
    """Make a reopened log assume that the snapshot's name is durable despite a failed sync."""
    replace(SnapshotStore, "verify_and_rewrite", lambda snapshots: None)


def keep_the_machine(replace: PatchFunction) -> None:
    """Replay a reopened log without resetting the state machine."""
    replace(SimStateMachine, "reset", lambda machine: None)


def vote_with_an_empty_log(replace: PatchFunction) -> None:
    """Let a node that lost its disk vote immediately under its old name."""
    replace(RejoinProtocol, "may_process_message", lambda rejoin, peer, message: True)
    replace(RejoinProtocol, "tick", _finish_rejoin)


def _finish_rejoin(rejoin: RejoinProtocol) -> bool:
    rejoin._disk.remove(REJOIN_MARKER_FILE)
    rejoin._disk.sync_directory()
    return True


def vote_before_caught_up(replace: PatchFunction) -> None:
    """Let a node that lost its disk vote as soon as it has adopted a term."""
    tick = RejoinProtocol.tick

    def early(rejoin: RejoinProtocol) -> bool:
        return _finish_rejoin(rejoin) if rejoin._term_adopted else tick(rejoin)

    replace(RejoinProtocol, "tick", early)


def change_again_at_once(replace: PatchFunction) -> None:
    """Start a membership change before the previous one is committed."""

    def start(members: MembershipManager, change: MembershipChange, done: ChangeCallback) -> None:
        raft, present = members._raft, members.current_membership
        changed = configuration.apply_membership_change(present, change)
        if not raft.is_raft_leader or changed is present or not changed.is_voter(members.me):
            raise NotLeaderError(None)
        entry = configuration.make_membership_log_entry(
            changed, raft.journal.last_entry.index + 1, raft.term
        )
        raft.append_as_leader(entry, done)
        members.apply_latest_membership()
        raft.send_heartbeat()

    replace(MembershipManager, "_start_change", start)


def count_learners(replace: PatchFunction) -> None:
    """Count learners as voters."""
    connect = MembershipManager._update_peers

    def count(members: MembershipManager) -> None:
        connect(members)
        members.voters = members.followers
        members._raft.set_voters(members.voters)

    replace(MembershipManager, "_update_peers", count)


def stand_without_a_vote(replace: PatchFunction) -> None:
    """Let learners and removed nodes stand for election."""
    replace(MembershipManager, "is_voter", property(lambda members: True))


MUTANTS: tuple[Callable[[PatchFunction], None], ...] = (
    skip_sync,
    acknowledge_early,
    read_without_majority,
    apply_twice,
    truncate_without_conflict,
    install_older_snapshot,
    commit_on_chunk,
    commit_unverified,
    vote_for_the_short,
    compact_before_snapshot,
    seal_nothing,
)
DISK_MUTANTS: tuple[
    Callable[[PatchFunction], None], ...
] = (  # detected only with frequent disk failures
    retry_sync,
    trust_the_cache,
    keep_the_machine,
)


LOST_DISK_MUTANTS: tuple[Callable[[PatchFunction], None], ...] = (
    vote_with_an_empty_log,
    vote_before_caught_up,
)
MEMBERSHIP_MUTANTS: tuple[Callable[[PatchFunction], None], ...] = (
    change_again_at_once,
    count_learners,
    stand_without_a_vote,
)
SCENARIO_BY_MUTANT: dict[Callable[[PatchFunction], None], str] = {
    **dict.fromkeys(MUTANTS, ""),
    **dict.fromkeys(DISK_MUTANTS, "bad_disks"),
    **dict.fromkeys(LOST_DISK_MUTANTS, "lost_disks"),
    **dict.fromkeys(MEMBERSHIP_MUTANTS, "membership"),
    # Random faults expose these too rarely; see `scenarios.py`.
    forget_vote: "rivals",
    take_old_ack: "stale_acks",
    trust_the_name: "lost_names",
    install_older_snapshot: "membership",
    read_without_majority: "stale_reads",
    vote_with_an_old_disk: "old_disks",
}
"""Every mutant, mapped to the scenario that detects it."""


@contextlib.contextmanager
def apply_mutant(mutant: Callable[[PatchFunction], None]) -> Iterator[None]:
    """Apply a mutant, and undo its patches on exit."""
    with contextlib.ExitStack() as undo:

        def replace(owner: type, name: str, replacement: Callable[..., object]) -> None:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, replacement)

        mutant(replace)
        yield


def find_failing_seed(mutant: Mutant, seeds: range) -> tuple[int, Exception] | None:
    """Return the first seed in which a check detects the mutant, and its error.

    Any other exception is raised, because it usually means that the mutant no longer fits the code.
    """
    kind = SCENARIO_BY_MUTANT[mutant]
    with apply_mutant(mutant):
        for seed in seeds:
            try:
                simulation.run(seed, **({kind: True} if kind else {}))
            except (AssertionError, LogCorruptError) as error:
                return seed, error
    return None


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0..300")
    parser.add_argument("--only", default="")
    options = parser.parse_args(arguments)
    first, _, end = options.seeds.partition("..")
    logging.disable(logging.CRITICAL)
    missed = 0
    for mutant in SCENARIO_BY_MUTANT:
        if options.only not in mutant.__name__:
            continue
        caught = find_failing_seed(mutant, range(int(first), int(end)))
        missed += caught is None
        result = "NOT CAUGHT" if caught is None else f"seed {caught[0]}: {caught[1]}"
        print(f"{mutant.__name__}: {result}"[:150], flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
