"""The work of a simulated cluster grows no faster than its size. `make soak` runs 100 nodes."""

from __future__ import annotations

from reconciler.net.addresses import ClusterAddressPlan
from reconciler.raft.settings_and_members import AddLearner, Membership, apply_membership_change
from tests.sim.scale.growth import LINE_TOLERANCES, find_excessive_growth, measure_costs
from tests.sim.whole.world import member


def test_executed_lines_messages_and_bytes_grow_no_faster_than_the_cluster() -> None:
    small, large = (
        measure_costs(nodes, 15 * nodes, count_lines=True, quick=True) for nodes in (3, 9)
    )
    assert all(costs["leader"] and costs["messages"] for costs in small.phases.values())
    assert find_excessive_growth(small, large, LINE_TOLERANCES) == []


def test_every_node_that_may_join_can_become_a_raft_member() -> None:
    membership, limit = Membership((member(1),)), ClusterAddressPlan().max_node_number
    for number in range(2, limit + 1):
        membership = apply_membership_change(membership, AddLearner(member(number)))
    assert len(membership.all_members) == limit
