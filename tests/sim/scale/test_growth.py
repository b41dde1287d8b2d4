"""The work of a simulated cluster grows no faster than its size. `make soak` runs 100 nodes."""

from __future__ import annotations

from reconciler.net.addresses import ClusterAddressPlan
from reconciler.raft.settings_and_members import AddLearner, Membership, apply_membership_change
from tests.sim.scale.growth import (
    LINE_TOLERANCES,
    deploy_and_verify,
    find_excessive_growth,
    formed_cluster,
    make_services,
    measure_costs,
)
from tests.sim.scale.meter import CostMeter
from tests.sim.whole.world import member


def test_executed_lines_messages_and_bytes_grow_no_faster_than_the_cluster() -> None:
    small, large = (
        measure_costs(nodes, 15 * nodes, count_lines=True, quick=True) for nodes in (3, 9)
    )
    assert all(costs["leader"] and costs["messages"] for costs in small.phases.values())
    assert find_excessive_growth(small, large, LINE_TOLERANCES) == []


def test_large_deploy_copies_the_allocations_per_batch_and_not_per_entry() -> None:
    with formed_cluster(5, CostMeter(count_lines=False)) as world:
        deploy_and_verify(world, make_services(110, version=1))
        first_index, world.allocation_table_copies = world.state.index, 0
        deploy_and_verify(world, make_services(110, version=2))
        assert 0 < world.allocation_table_copies < (world.state.index - first_index) / 20


def test_every_node_that_may_join_can_become_a_raft_member() -> None:
    membership, limit = Membership((member(1),)), ClusterAddressPlan().max_node_number
    for number in range(2, limit + 1):
        membership = apply_membership_change(membership, AddLearner(member(number)))
    assert len(membership.all_members) == limit
