"""Targeted scenarios for bugs that random faults expose too rarely.

Each describes the coincidence that a bug needs and causes it repeatedly. All Raft invariants must
still hold.
"""

from __future__ import annotations

import random
from typing import Protocol

from reconciler.raft.disk import replace_file_atomically
from reconciler.raft.pysyncobj_adapter import RaftPeer
from reconciler.raft.settings_and_members import RaftTimings
from tests.sim.disk import SimDisk
from tests.sim.world import SimNode, SimRaftCluster


class FaultScenario(Protocol):
    """A cluster setup, and the faults injected after each step."""

    def __init__(self, cluster: SimRaftCluster) -> None: ...
    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster: ...
    def step(self, number: int) -> None: ...


class StaleAcks:
    """An acknowledgement from an older term arrives when its recipient is leader again.

    This is harmful if the follower has since lost the acknowledged entries, which takes five nodes.
    A leader, isolated with one follower, writes entries that the other three replace with a shorter
    log. It then leads again with another follower, and the first follower's acknowledgements
    arrive.
    """

    PERIOD = 300

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._leader: SimNode | None = None
        self._follower = ""
        self._hidden = False

    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster:
        cluster = SimRaftCluster(rng, 5, unreliable=True, slow_s=0.0)
        cluster.network.late_ack_rate = rng.choice((0.3, 0.6))
        return cluster

    def step(self, number: int) -> None:
        cluster, phase = self._cluster, number % self.PERIOD
        leader = max((each for each in cluster.live if each.leads), key=_term, default=None)
        target = self._leader
        if phase == 0:
            self._hidden = False
            cluster.network.cut.clear()
        if phase == 20 and leader is not None:
            target = self._leader = leader
            self._follower = self._isolate_with_follower(leader, "", both_ways=True)
        if phase == 140:
            cluster.network.cut.clear()
        if target is None:
            return
        if target.leads and self._rng.random() < 0.5:
            cluster.propose(target)
        if phase >= 150 and phase % 10 == 0 and leader is not None and not self._hidden:
            if leader is target:
                self._hidden = True
                self._isolate_with_follower(target, self._follower, both_ways=False)
            else:
                cluster.hand_over(leader, target.name)

    def _isolate_with_follower(self, leader: SimNode, excluded: str, *, both_ways: bool) -> str:
        """Partition off the leader with one follower. In a one-way partition, incoming messages
        still arrive.
        """
        names = [each.name for each in self._cluster.nodes.values()]
        follower = self._rng.choice([name for name in names if name not in (leader.name, excluded)])
        for name in names:
            if name not in (leader.name, follower):
                for member in (leader.name, follower):
                    self._cluster.cut(member, name)
                    if both_ways:
                        self._cluster.cut(name, member)
        return follower


class RivalCandidates:
    """Two candidates in one term, and voters that lose power right after they voted."""

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._every = cluster.rng.choice((100, 150, 250))

    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster:
        # Election timeouts are nearly equal, so most elections have several candidates.
        timing = RaftTimings(election_min_s=0.7, election_max_s=rng.choice((0.71, 0.73)))
        slow_s = rng.choice((0.05, 0.1))
        cluster = SimRaftCluster(
            rng, rng.choice((3, 3, 5)), unreliable=True, slow_s=slow_s, timing=timing
        )
        cluster.voter_crash_rate = rng.choice((0.3, 0.7))
        return cluster

    def step(self, number: int) -> None:
        cluster = self._cluster
        for node in cluster.live:
            if node.leads and self._rng.random() < 0.2:
                cluster.propose(node)
        if number % self._every == 0:
            cluster.network.cut.clear()
            for node in cluster.live:
                if node.leads:
                    node.paused_until_s = cluster.now_s + 1.0


class LostSnapshotName:
    """A power cut loses a received snapshot's directory entry after a failed directory sync.

    The log reopens from the cached state. A journal that starts at that snapshot must not become
    durable before the snapshot does.
    """

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._lagging: SimNode | None = None

    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster:
        return SimRaftCluster(rng, 3, unreliable=False, slow_s=0.0)

    def step(self, number: int) -> None:
        cluster, rng = self._cluster, self._rng
        phase = number % 300
        for node in cluster.live:
            if node.leads:
                for _ in range(3):
                    cluster.propose(node)
        followers = [node for node in cluster.nodes.values() if not node.leads]
        if phase == 20:
            lagging = self._lagging = rng.choice(followers)
            cluster.crash(lagging)
        elif phase == 180 and self._lagging is not None:
            cluster.restart(self._lagging)
            self._lagging.disk.dir_sync_failure_rate = 0.7
        elif phase > 180 and self._lagging is not None:
            lagging = self._lagging
            if lagging.closed:
                lagging.disk.dir_sync_failure_rate = 0.0
            elif (
                lagging.disk.dir_sync_failure_rate == 0.0
                and lagging.raft is not None
                and rng.random() < 0.15
            ):
                # Crash soon after it reopens, because its next local snapshot closes the window.
                cluster.crash(lagging)
                cluster.restart(lagging)


class StaleReads:
    """An isolated leader receives reads until it steps down, while a new leader already writes."""

    PERIOD = 250

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._isolated: SimNode | None = None

    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster:
        return SimRaftCluster(rng, rng.choice((3, 5)), unreliable=rng.random() < 0.5, slow_s=0.0)

    def step(self, number: int) -> None:
        cluster, phase = self._cluster, number % self.PERIOD
        for node in cluster.live:
            if node.leads and self._rng.random() < 0.4:
                cluster.read(node)
                if node is not self._isolated:
                    cluster.propose(node)
        leader = max((each for each in cluster.live if each.leads), key=_term, default=None)
        if phase == 50 and leader is not None:
            self._isolated = leader
            for each in cluster.nodes.values():
                if each is not leader:
                    cluster.cut(leader.name, each.name)
                    cluster.cut(each.name, leader.name)
        elif phase == 200:
            self._isolated = None
            cluster.network.cut.clear()


class OldDisks:
    """A follower returns with an older copy of its disk, and lacks entries that only it and the
    leader had. The leader crashes just after the follower has noticed.
    """

    PERIOD = 400

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._leader: SimNode | None = None
        self._victim = self._other = next(iter(cluster.nodes.values()))
        self._copy: dict[str, bytes] = {}
        self._crash_at = -1

    @staticmethod
    def create_cluster(rng: random.Random) -> SimRaftCluster:
        return SimRaftCluster(rng, 3, unreliable=False, slow_s=0.0)

    def step(self, number: int) -> None:
        cluster, phase, leader = self._cluster, number % self.PERIOD, self._leader
        for node in cluster.live:
            if node.leads and self._rng.random() < 0.4:
                cluster.propose(node)
        if phase == 0:
            cluster.heal()
        elif phase == 150:
            self._choose_nodes()
        elif leader is None or not leader.leads:
            self._leader = None
        elif phase == 200:
            self._restore_copy()
        elif number == self._crash_at:
            cluster.crash(leader)
        elif phase > 200 and self._crash_at < number and self._has_noticed(leader):
            self._crash_at = number + self._rng.choice((1, 1, 5, 30))
            if self._crash_at == number + 1:
                cluster.cut(leader.name, self._victim.name)

    def _has_noticed(self, leader: SimNode) -> bool:
        """Return True once the leader has learned that the victim's log has become shorter."""
        assert leader.raft is not None
        return leader.raft.match_index[RaftPeer(self._victim.name)] == 0

    def _choose_nodes(self) -> None:
        cluster = self._cluster
        leaders = [] if cluster.rejoining else [node for node in cluster.live if node.leads]
        self._leader = leaders[0] if len(leaders) == 1 else None
        if self._leader is not None:
            followers = [node for node in cluster.nodes.values() if node is not self._leader]
            self._victim, self._other = self._rng.sample(followers, 2)
            self._copy = self._victim.disk.read_all()
            cluster.cut(self._leader.name, self._other.name)

    def _restore_copy(self) -> None:
        """Replace the disk. Until its node has noticed, nothing keeps it from voting, so the other
        follower is frozen meanwhile.
        """
        cluster, node = self._cluster, self._victim
        cluster.crash(node)
        node.journals = [*node.journals[-1:], *node.journals[-1:]]
        node.disk = SimDisk(node.name, self._rng)
        for name, data in self._copy.items():
            replace_file_atomically(node.disk, name, (data,))
        self._other.paused_until_s = cluster.now_s + 0.3
        cluster.restart(node)


def _term(node: SimNode) -> int:
    return node.term


SCENARIOS: dict[str, type[FaultScenario]] = {
    "stale_acks": StaleAcks,
    "rivals": RivalCandidates,
    "lost_names": LostSnapshotName,
    "stale_reads": StaleReads,
    "old_disks": OldDisks,
}
