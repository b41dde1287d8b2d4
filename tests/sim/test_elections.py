"""How quickly a leader is replaced, and which nodes must not depose it, with a seeded clock and
network.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

import pytest

from reconciler.errors import MillError
from reconciler.raft import messages, pysyncobj_adapter
from reconciler.raft.errors import LogFailedError, NotLeaderError
from reconciler.raft.pysyncobj_adapter import RaftPeer
from reconciler.raft.settings_and_members import AddLearner, PromoteLearner, RaftTimings
from tests.sim.world import SimNode, SimRaftCluster, member

MAX_STEPS = 1_000  # 10 ms each
ELECTION_TIMEOUT_S = RaftTimings().election_min_s


@pytest.fixture(autouse=True)
def _restore_real_clock() -> Iterator[None]:
    yield
    pysyncobj_adapter.set_time_source(time.monotonic, random.Random())


def _stable_cluster(seed: int, voters: int) -> SimRaftCluster:
    """Return a cluster with a leader and no messages in transit."""
    cluster = SimRaftCluster(random.Random(seed), voters, unreliable=False, slow_s=0.0)
    _wait_for_leader(cluster)
    for _ in range(50 + seed):
        cluster.step()
    _drain_network(cluster)
    return cluster


def _wait_for_leader(cluster: SimRaftCluster) -> SimNode:
    for _ in range(MAX_STEPS):
        cluster.step()
        for node in cluster.live:
            if not node.paused and node.raft is not None and node.raft.is_leader_with_applied_log:
                return node
    raise AssertionError("nobody leads")


def _drain_network(cluster: SimRaftCluster) -> None:
    while cluster.network._in_flight:
        cluster.step()


@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("seed", range(20))
def test_killed_leader_is_replaced_before_election_timeout(seed: int, voters: int) -> None:
    cluster = _stable_cluster(seed, voters)
    killed_at = cluster.now_s
    cluster.kill(next(node for node in cluster.live if node.leads))
    _wait_for_leader(cluster)
    assert cluster.now_s - killed_at < ELECTION_TIMEOUT_S


def test_learner_waits_for_its_heartbeats_and_asks_its_peers_once_they_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = _stable_cluster(0, 3)
    leader = _wait_for_leader(cluster)
    learner = cluster.join("learner", leader.membership.voters)
    cluster.change(leader, AddLearner(member("learner")))
    for _ in range(200):
        cluster.step()
    assert learner.raft is not None
    sent: set[type] = set()
    transmit = learner.raft.transport.transmit

    def record(peer: RaftPeer, message: messages.RaftMessage) -> bool:
        sent.add(type(message))
        return transmit(peer, message)

    monkeypatch.setattr(learner.raft.transport, "transmit", record)
    for _ in range(MAX_STEPS):
        cluster.step()
        assert learner.raft.elections.has_active_leader
    assert sent == {messages.AppendResponse}

    for node in cluster.live:
        if node is not learner:
            node.paused_until_s = cluster.now_s + 10
    for _ in range(400):
        cluster.step()
    assert messages.TermRequest in sent
    assert learner.raft.elections.responsive_leader is None


def test_joining_node_without_a_log_grants_no_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have the name of a removed voter, which a candidate with an old log still counts."""
    cluster = _stable_cluster(0, 3)
    joining = cluster.join("reused", _wait_for_leader(cluster).membership.voters).raft
    assert joining is not None
    sent: list[messages.RaftMessage] = []
    monkeypatch.setattr(joining.transport, "transmit", lambda _, message: sent.append(message))
    joining.receive(RaftPeer("n0"), messages.PreVote(9, 5, 1))
    joining.receive(RaftPeer("n0"), messages.RequestVote(9, 5, 1))
    assert (sent, joining.journal.voted_for) == ([], None)


@pytest.mark.parametrize("idle_steps", range(100, 200, 10))
def test_learner_is_promoted_at_any_time_between_heartbeats_without_an_election(
    idle_steps: int,
) -> None:
    """The learner's last response is older than the step-down timeout in half of the cases."""
    timing = RaftTimings(step_down_s=0.5)
    cluster = SimRaftCluster(random.Random(0), 1, unreliable=False, slow_s=0.0, timing=timing)
    leader = _wait_for_leader(cluster)
    term = leader.term
    cluster.join("learner", leader.membership.voters)
    cluster.change(leader, AddLearner(member("learner")))
    for _ in range(idle_steps):
        cluster.step()
    cluster.change(leader, PromoteLearner("learner"))
    for _ in range(100):
        cluster.step()
    assert (len(leader.membership.voters), leader.leads, leader.term) == (2, True, term)


@pytest.mark.parametrize("seed", range(10))
def test_simultaneous_candidates_elect_leader_in_one_term(seed: int) -> None:
    cluster = _stable_cluster(seed, 3)
    leader = next(node for node in cluster.live if node.leads)
    leader.paused_until_s = cluster.now_s + 10
    election_at = cluster.now_s + 1.5 * ELECTION_TIMEOUT_S
    for node in cluster.live:
        if node is not leader:
            assert node.raft is not None
            node.raft._SyncObj__raftElectionDeadline = election_at
    successor = _wait_for_leader(cluster)
    assert successor.term == leader.term + 1
    assert cluster.now_s - election_at < ELECTION_TIMEOUT_S / 2


@pytest.mark.parametrize("seed", range(10))
def test_follower_partitioned_from_leader_does_not_depose_it(seed: int) -> None:
    cluster = _stable_cluster(seed, 3)
    leader = next(node for node in cluster.live if node.leads)
    isolated = next(node for node in cluster.live if node is not leader)
    term = leader.term
    for direction in ((leader, isolated), (isolated, leader)):
        cluster.cut(direction[0].name, direction[1].name)
    for _ in range(300):
        cluster.step()
        assert leader.leads
    cluster.heal()
    for _ in range(100):
        cluster.step()
    assert leader.leads
    assert {node.term for node in cluster.live} == {term}


@pytest.mark.slow
def test_followers_learn_of_single_commit_before_next_heartbeat() -> None:
    waits = []
    for seed in range(20):
        cluster = _stable_cluster(seed, 3)
        leader = next(node for node in cluster.live if node.leads)
        cluster.propose(leader)
        index = leader.journal.last_entry.index + 1
        while leader.applied_index < index:
            cluster.step()
        committed_at = cluster.now_s
        while any(node.applied_index < index for node in cluster.live):
            cluster.step()
        waits.append(cluster.now_s - committed_at)
    assert max(waits) < 0.6 * RaftTimings().heartbeat_s


@pytest.mark.parametrize("arrived", [True, False])
@pytest.mark.parametrize("seed", range(5))
def test_proposal_at_deposed_leader_gets_definite_outcome(seed: int, arrived: bool) -> None:
    """The caller need not check: the entry is committed by the next leader, or certainly not
    written.
    """
    cluster = _stable_cluster(seed, 3)
    leader = next(node for node in cluster.live if node.leads)
    assert leader.raft is not None
    outcomes: list[tuple[int, MillError | None]] = []
    others = [node for node in cluster.live if node is not leader]
    for other in others:  # either only the responses are lost, or the entry is
        direction = (other.name, leader.name) if arrived else (leader.name, other.name)
        cluster.network.cut.add(direction)
    leader.raft.propose(b"mine", lambda index, _result, error: outcomes.append((index, error)))
    while leader.leads or not any(other.leads for other in others):
        cluster.step()
    assert outcomes == []
    cluster.heal()
    for _ in range(MAX_STEPS):
        if not outcomes:
            cluster.step()
    [(index, error)] = outcomes
    if arrived:
        assert error is None
        entry = leader.journal.get_entry(index)
        assert entry is not None
        assert entry.command.endswith(b"mine")
    else:
        assert isinstance(error, NotLeaderError)


def test_leader_fails_instead_of_following_another_leader_of_its_term() -> None:
    cluster = _stable_cluster(0, 3)
    leader = _wait_for_leader(cluster)
    other = next(node for node in cluster.live if node is not leader)
    heartbeat = messages.AppendEntries(leader.raft.term, 1, 1, 1, 1, [])
    with pytest.raises(LogFailedError, match="two leaders in term"):
        leader.raft.replication.on_append_entries(RaftPeer(other.name), heartbeat)
