"""Random membership changes: from 1 to 3 to 5 voters and back, with learners.

A change may be rejected, or its leader may die during it. Faults that Raft does not promise to
survive are avoided: no member's disk is wiped, and no majority is decommissioned.
"""

from __future__ import annotations

from reconciler.raft.settings_and_members import (
    AddLearner,
    DemoteVoter,
    Membership,
    PromoteLearner,
    RemoveMember,
)
from tests.sim.world import SimNode, SimRaftCluster, member

MAX_MACHINES = 8
VOTER_TARGETS = (1, 3, 3, 5)


class MembershipChanger:
    """A driver that moves toward a target number of voters, and occasionally picks a new target."""

    def __init__(self, cluster: SimRaftCluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._target_voters = cluster.rng.choice(VOTER_TARGETS)
        self._next_number = len(cluster.nodes)
        self.interval_steps = cluster.rng.choice((10, 30, 80))

    def step(self) -> None:
        """Request one change from a node that believes it is the leader, or decommission
        a machine.
        """
        cluster, rng = self._cluster, self._rng
        leaders = [node for node in cluster.live if node.leads and not node.paused]
        if not leaders or cluster.rejoining:
            return
        if rng.random() < 0.1:
            self._target_voters = rng.choice(VOTER_TARGETS)
        leader = rng.choice(leaders)
        if rng.random() < 0.1:
            self._decommission()
            return
        self._request_change(leader, leader.membership)
        if rng.random() < 0.1:  # crash during the change
            cluster.crash(leader)
            if rng.random() < 0.5:
                cluster.restart(leader)

    def rejoin_stranded_nodes(self) -> None:
        """Rejoin nodes that were never contacted and know only departed members, as an operator
        would.
        """
        cluster = self._cluster
        committed = cluster.invariants.members
        if committed is None:
            return
        for node in list(cluster.nodes.values()):
            never_contacted = node.raft is not None and node.journal.last_entry.index == 1
            if never_contacted and not any(committed.get(each.name) for each in node.founding):
                cluster.decommission(node)
                cluster.join(node.name, committed.voters)

    def _request_change(self, leader: SimNode, current: Membership) -> None:
        cluster, rng = self._cluster, self._rng
        voters = [each.name for each in current.voters]
        learners = [each.name for each in current.learners]
        kind = rng.random()
        if kind < 0.1:
            cluster.hand_over(leader, rng.choice([None, *voters]))
        elif kind < 0.2 and learners:
            cluster.change(leader, RemoveMember(rng.choice(learners)))
        elif len(voters) > self._target_voters or kind < 0.35:
            name = rng.choice(voters)
            if name == leader.name:
                cluster.hand_over(leader, None)
            elif len(voters) > 1:
                cluster.change(leader, rng.choice((DemoteVoter, RemoveMember))(name))
        elif learners and kind < 0.85:
            cluster.change(leader, PromoteLearner(rng.choice(learners)))
        else:
            self._add_learner(leader, current)

    def _add_learner(self, leader: SimNode, current: Membership) -> None:
        cluster, rng = self._cluster, self._rng
        non_members = [
            node.name for node in cluster.nodes.values() if current.get(node.name) is None
        ]
        if non_members and rng.random() < 0.7:  # removed earlier, and still has its log
            cluster.change(leader, AddLearner(member(rng.choice(non_members))))
        elif len(cluster.nodes) < MAX_MACHINES:
            decommissioned = sorted(cluster.decommissioned_journals)
            if decommissioned and rng.random() < 0.5:
                name = rng.choice(decommissioned)  # the same name, an empty disk
            else:
                name, self._next_number = f"n{self._next_number}", self._next_number + 1
            cluster.join(name, current.voters)
            cluster.change(leader, AddLearner(member(name)))

    def _decommission(self) -> None:
        """Permanently remove a machine whose removal is committed."""
        cluster = self._cluster
        committed = cluster.invariants.members
        if committed is None:
            return
        non_members = [
            node
            for node in cluster.nodes.values()
            if all(
                membership.get(node.name) is None
                for membership in (committed, *_newer_memberships(cluster, committed))
            )
        ]
        if non_members:
            cluster.decommission(self._rng.choice(non_members))


def _newer_memberships(cluster: SimRaftCluster, committed: Membership) -> list[Membership]:
    """Return the newer configurations that any log holds, committed or not."""
    return [node.membership for node in cluster.live if node.membership.index > committed.index]
