"""The Raft log with a seeded clock, network and disk. For more seeds: `python -m tests.sim.run`."""

from __future__ import annotations

import logging
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from pysyncobj.syncobj import _RAFT_STATE

from reconciler.raft import pysyncobj_adapter
from reconciler.raft.journal import NO_OP, RaftEntry
from reconciler.raft.messages import VoteGranted
from reconciler.raft.pysyncobj_adapter import RaftPeer
from tests.sim import mutants, run
from tests.sim.world import SimRaftCluster
from tests.support.fault_points import sample_points

ROOT = Path(__file__).parents[2]


run_cached = cache(run.run)
"""Seed reports, cached across tests."""


@pytest.fixture(autouse=True)
def _silence_disk_warnings() -> Iterator[None]:
    """Silence the thousands of warnings about torn journal tails."""
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_points(range(20), 2))
def test_no_acknowledged_write_is_lost_and_no_node_diverges(seed: int) -> None:
    report = run.run(seed)
    assert report.acked > 0, f"seed {seed} proved nothing"


@pytest.mark.parametrize("seed", sample_points(range(10), 2))
def test_temporary_disk_failures_lose_no_acknowledged_write(seed: int) -> None:
    report = run.run(seed, bad_disks=True)
    assert report.failed_disks > 0, f"seed {seed} proved nothing"
    assert report.reopened > 0, f"seed {seed} proved nothing"


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample_points(range(10), 2))
def test_losing_one_disk_at_a_time_loses_no_acknowledged_write(seed: int) -> None:
    report = run.run(seed, lost_disks=True)
    assert report.acked > 0, f"seed {seed} proved nothing"


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*sample_points(range(20), 2), 64, 755]
)  # 64: a removed node was not readmitted; 755: an empty node voted under a removed voter's name
def test_membership_changes_lose_no_acknowledged_write(seed: int) -> None:
    report = run_cached(seed, membership=True)
    assert report.acked > 0, f"seed {seed} proved nothing"


@pytest.mark.slow
def test_membership_seeds_really_change_membership() -> None:
    assert sum(run_cached(seed, membership=True).changes for seed in range(0, 10, 2)) > 10


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["stale_acks", "rivals", "lost_names", "stale_reads", "old_disks"])
@pytest.mark.parametrize("seed", sample_points(range(3), 3))
def test_targeted_scenarios_violate_no_invariant(kind: str, seed: int) -> None:
    assert run.run(seed, **{kind: True}).acked > 0


@pytest.mark.slow
def test_seed_replays_same_messages_in_another_process() -> None:
    digest = run.run(7).digest
    for hash_seed in ("1", "2"):
        output = subprocess.run(
            [sys.executable, "-m", "tests.sim.run", "--seeds", "7"],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        assert f"last digest {digest}" in output


@pytest.mark.parametrize(
    ("mutant", "first"),
    [
        (mutants.skip_sync, 0),
        (mutants.acknowledge_early, 0),
        (mutants.read_without_majority, 0),
        (mutants.apply_twice, 0),
        (mutants.truncate_without_conflict, 0),
        (mutants.commit_on_chunk, 226),
        (mutants.commit_unverified, 0),
        (mutants.vote_for_the_short, 0),
        (mutants.compact_before_snapshot, 0),
        (mutants.seal_nothing, 0),
        (mutants.retry_sync, 0),
        (mutants.trust_the_cache, 2),
        (mutants.keep_the_machine, 2),
        (mutants.vote_with_an_empty_log, 0),
        (mutants.vote_before_caught_up, 0),
        (mutants.forget_vote, 28),
        (mutants.take_old_ack, 0),
        (mutants.trust_the_name, 0),
        (mutants.install_older_snapshot, 42),
        (mutants.change_again_at_once, 2),
        (mutants.count_learners, 2),
        (mutants.stand_without_a_vote, 0),
        (mutants.vote_with_an_old_disk, 0),
    ],
    ids=lambda param: getattr(param, "__name__", ""),
)
def test_simulation_detects_mutant(mutant: mutants.Mutant, first: int) -> None:
    """Start at the first seed that is known to detect the mutant."""
    assert mutants.find_failing_seed(mutant, range(first, first + 150)) is not None


def test_duplicate_vote_counts_once() -> None:
    cluster = SimRaftCluster(random.Random(0), 5, unreliable=False, slow_s=0.0)
    try:
        raft = cluster.nodes["n0"].raft
        assert raft is not None
        raft.adopt_term(6)
        raft._SyncObj__raftState = _RAFT_STATE.CANDIDATE
        raft._SyncObj__votesCount = 1  # its own vote
        for voter, term in (("n1", 6), ("n2", 5), ("n1", 6)):
            raft.receive(RaftPeer(voter), VoteGranted(term))
        assert not raft.is_raft_leader  # two of five
        raft.receive(RaftPeer("n3"), VoteGranted(6))
        assert raft.is_raft_leader
    finally:
        pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def test_older_term_entry_commits_only_with_current_term_entry() -> None:
    """Raft, figure 8: an older term's entry may be overwritten even if a majority has it."""
    cluster = SimRaftCluster(random.Random(0), 5, unreliable=False, slow_s=0.0)
    try:
        raft = cluster.nodes["n0"].raft
        assert raft is not None
        raft.journal.append(RaftEntry(b"\0of an older term", 2, 1))
        raft.adopt_term(6)
        raft._SyncObj__onBecomeLeader()
        assert raft.journal.last_entry == RaftEntry(NO_OP, 3, 6)
        for match_indexes, committed in (
            ((3, 0, 0, 0), 1),
            ((2, 2, 2, 2), 1),
            ((3, 2, 2, 2), 1),
            ((3, 3, 0, 0), 3),
        ):
            for peer, index in zip(raft.voters, match_indexes, strict=True):
                raft.match_index[peer] = index
            raft.update_commit_index()
            assert raft.commit_index == committed, match_indexes
    finally:
        pysyncobj_adapter.set_time_source(time.monotonic, random.Random())
