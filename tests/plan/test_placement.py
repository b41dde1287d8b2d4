"""Replica placement: examples and property tests."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.fsm.state_records import Allocation, Node, ReplicaSlot
from reconciler.plan.placement import (
    MAX_SHORTAGES,
    ExistingReplica,
    PlacementRequest,
    place_replicas,
    replicas_eligible_to_keep,
    select_replicas_to_keep,
)
from reconciler.plan.resource_reservations import ADDRESSES_PER_NODE, NodeReservation
from reconciler.versioned_structs import FORMAT


def make_node(name: str, cpu: int = 1000, memory: int = 1000, status: str = "ready") -> Node:
    return Node(
        name=name,
        number=1,
        api="",
        agent="",
        cpu_milli=cpu,
        memory_bytes=memory,
        status=status,
        format=FORMAT,
    )


def node_names_of(slots: tuple[ReplicaSlot, ...]) -> list[str]:
    return [slot.node for slot in slots]


def test_readme_example_is_placed_as_documented():
    nodes = [make_node(f"node-{n}", 4000, 8_000) for n in (1, 2, 3)]
    web = PlacementRequest("web", 500, 512, 2)
    api = PlacementRequest("api", 1000, 1000, 1)
    slots = place_replicas([web, api], nodes, {}, {}).slots
    assert node_names_of(slots["api"]) == ["node-1"]
    assert node_names_of(slots["web"]) == ["node-2", "node-3"]


def test_replicas_spread_before_freest_node_is_reused():
    nodes = [make_node("big", 10_000, 10_000), make_node("small", 200, 200)]
    slots = place_replicas([PlacementRequest("web", 100, 100, 3)], nodes, {}, {}).slots["web"]
    assert node_names_of(slots) == ["big", "small", "big"]


def test_scarcer_resource_decides_between_nodes():
    reservations = {"a": NodeReservation(100, 900, 1), "b": NodeReservation(600, 100, 1)}
    slots = place_replicas(
        [PlacementRequest("web", 10, 10, 1)], [make_node("a"), make_node("b")], reservations, {}
    ).slots["web"]
    assert node_names_of(slots) == ["b"]


def test_ties_prefer_node_with_image_then_first_name():
    nodes = [make_node("a"), make_node("b"), make_node("c")]
    request = PlacementRequest("web", 10, 10, 1, digest="sha256:x")
    assert node_names_of(place_replicas([request], nodes, {}, {}).slots["web"]) == ["a"]
    nodes_by_digest = {"sha256:x": frozenset({"c", "b"})}
    assert node_names_of(place_replicas([request], nodes, {}, nodes_by_digest).slots["web"]) == [
        "b"
    ]


def test_free_capacity_outranks_having_the_image():
    reservations = {"b": NodeReservation(500, 500, 1)}
    nodes_by_digest = {"sha256:x": frozenset({"b"})}
    request = PlacementRequest("web", 10, 10, 1, digest="sha256:x")
    assert node_names_of(
        place_replicas(
            [request], [make_node("a"), make_node("b")], reservations, nodes_by_digest
        ).slots["web"]
    ) == ["a"]


@pytest.mark.parametrize("status", ["draining", "down"])
def test_only_ready_nodes_get_replicas(status: str):
    placement = place_replicas(
        [PlacementRequest("web", 10, 10, 1)], [make_node("a", status=status)], {}, {}
    )
    assert placement.slots == {}
    assert placement.shortages[0].text == "1 of 1 replicas of web do not fit: no node is ready"


def test_shortage_names_scarce_resource_and_closest_node():
    reservations = {"a": NodeReservation(900, 0, 1), "b": NodeReservation(700, 0, 1)}
    placement = place_replicas(
        [PlacementRequest("web", 400, 400, 2)], [make_node("a"), make_node("b")], reservations, {}
    )
    assert placement.shortages[0].text == (
        "2 of 2 replicas of web do not fit: each needs 0.4 cores and 400B of memory; the closest "
        "fit is b, which has 0.3 cores free"
    )


def test_exhausted_node_addresses_cause_shortage():
    reservations = {"a": NodeReservation(0, 0, ADDRESSES_PER_NODE)}
    placement = place_replicas(
        [PlacementRequest("web", 1, 1, 1)], [make_node("a")], reservations, {}
    )
    assert "none of its 253 addresses free" in placement.shortages[0].text


def test_service_that_does_not_fit_reserves_nothing():
    placement = place_replicas(
        [PlacementRequest("huge", 600, 1, 3), PlacementRequest("small", 500, 1, 2)],
        [make_node("a"), make_node("b")],
        {},
        {},
    )
    assert [s.service for s in placement.shortages] == ["huge"]
    assert node_names_of(placement.slots["small"]) == ["a", "b"]


def test_number_of_reported_shortages_is_limited():
    requests = [PlacementRequest(f"s{n}", 2000, 1, 1) for n in range(200)]
    assert len(place_replicas(requests, [make_node("a")], {}, {}).shortages) == MAX_SHORTAGES


def test_kept_allocs_retain_their_slots_and_new_ones_fill_gaps():
    retained = (ExistingReplica("web-a", "a", 0), ExistingReplica("web-c", "c", 2))
    reservations = {"a": NodeReservation(10, 10, 1), "c": NodeReservation(10, 10, 1)}
    slots = place_replicas(
        [PlacementRequest("web", 10, 10, 4, existing=retained)],
        [make_node("a"), make_node("b"), make_node("c")],
        reservations,
        {},
    ).slots["web"]
    assert slots == (
        ReplicaSlot("a", "web-a"),
        ReplicaSlot("b"),
        ReplicaSlot("c", "web-c"),
        ReplicaSlot("a"),
    )


def test_allocs_on_down_or_removed_nodes_cannot_be_kept():
    def alloc(node_name: str, **fields: object) -> Allocation:
        return Allocation(
            id=f"web-{node_name}",
            service="web",
            revision=1,
            slot=0,
            node=node_name,
            address="",
            deploy="d-1",
            image="",
            digest="",
            port=None,
            cpu_milli=1,
            memory_bytes=1,
            live=True,
            **fields,
        )

    nodes = {
        n.name: n
        for n in (
            make_node("up"),
            make_node("out", status="draining"),
            make_node("off", status="down"),
        )
    }
    existing = [
        alloc("up", status="healthy"),
        alloc("out", status="healthy"),
        alloc("off", status="healthy"),
        alloc("away", status="healthy"),
    ]
    assert [(s.node, s.is_healthy) for s in replicas_eligible_to_keep(existing, nodes)] == [
        ("up", True),
        ("out", False),
    ]
    ending = [alloc("up", status=status) for status in ("stopping", "stopped", "failed", "lost")]
    assert replicas_eligible_to_keep(ending, nodes) == ()


def test_scale_down_drops_unhealthy_then_crowded_then_highest_id():
    existing = (
        ExistingReplica("web-1", "a", 0),
        ExistingReplica("web-2", "a", 1),
        ExistingReplica("web-3", "b", 2),
        ExistingReplica("web-4", "c", 3, is_healthy=False),
        ExistingReplica("web-5", "c", 4),
    )

    def kept_ids(replicas: int) -> list[str]:
        return [
            s.alloc
            for s in select_replicas_to_keep(
                PlacementRequest("web", 1, 1, replicas, existing=existing)
            )
        ]

    assert kept_ids(4) == ["web-1", "web-2", "web-3", "web-5"]
    assert kept_ids(3) == ["web-1", "web-3", "web-5"]
    assert kept_ids(2) == ["web-1", "web-3"]
    assert kept_ids(0) == []


# -- property tests --------------------------------------------------------------------------------

names = st.sampled_from([f"n{n}" for n in range(8)])
clusters = st.lists(
    st.builds(
        make_node,
        names,
        st.integers(0, 3000),
        st.integers(0, 3000),
        st.sampled_from(["ready", "ready", "ready", "draining", "down"]),
    ),
    max_size=8,
    unique_by=lambda n: n.name,
)
request_lists = st.lists(
    st.builds(
        PlacementRequest,
        st.sampled_from([f"s{n}" for n in range(10)]),
        st.integers(1, 1500),
        st.integers(1, 1500),
        st.integers(0, 6),
        st.sampled_from(["", "d1", "d2"]),
        st.lists(
            st.builds(
                ExistingReplica,
                st.sampled_from([f"x-{n}" for n in range(9)]),
                names,
                st.integers(0, 6),
                st.booleans(),
            ),
            max_size=4,
            unique_by=lambda s: s.alloc,
        ).map(tuple),
    ),
    max_size=10,
    unique_by=lambda d: d.service,
)
reservation_maps = st.dictionaries(
    names,
    st.builds(
        NodeReservation,
        st.integers(0, 2000),
        st.integers(0, 2000),
        st.integers(0, ADDRESSES_PER_NODE),
    ),
)
image_locations = st.dictionaries(st.sampled_from(["d1", "d2"]), st.frozensets(names))


@pytest.mark.slow
@given(request_lists, clusters, reservation_maps, image_locations, st.randoms())
@settings(max_examples=300, deadline=None)
def test_placement_properties_hold_for_any_requests_and_nodes(
    requests, nodes, reservations, nodes_by_digest, rng
):
    """Check all properties on each example, because generating one takes much longer than placing
    it.
    """
    assert_no_node_is_overcommitted(requests, nodes, reservations, nodes_by_digest)
    assert_input_order_is_irrelevant(requests, nodes, reservations, nodes_by_digest, rng)
    assert_each_service_is_placed_or_reported(requests, nodes, reservations, nodes_by_digest)
    assert_matches_reference_placement(requests, nodes, reservations, nodes_by_digest)


def assert_no_node_is_overcommitted(requests, nodes, reservations, nodes_by_digest):
    placement = place_replicas(requests, nodes, reservations, nodes_by_digest)
    by_name = {d.service: d for d in requests}
    for candidate in nodes:
        new = [
            by_name[s]
            for s, slots in placement.slots.items()
            for slot in slots
            if slot.node == candidate.name and not slot.keep
        ]
        if not new:
            continue
        before = reservations.get(candidate.name, NodeReservation())
        assert candidate.status == "ready"
        assert before.cpu_milli + sum(d.cpu_milli for d in new) <= candidate.cpu_milli
        assert before.memory_bytes + sum(d.memory_bytes for d in new) <= candidate.memory_bytes
        assert before.allocations + len(new) <= ADDRESSES_PER_NODE


def assert_input_order_is_irrelevant(requests, nodes, reservations, nodes_by_digest, rng):
    first = place_replicas(requests, nodes, reservations, nodes_by_digest)
    shuffled = list(requests)
    rng.shuffle(shuffled)
    shuffled_nodes = list(nodes)
    rng.shuffle(shuffled_nodes)
    assert (
        place_replicas(
            shuffled, shuffled_nodes, dict(reversed(list(reservations.items()))), nodes_by_digest
        )
        == first
    )


def assert_each_service_is_placed_or_reported(requests, nodes, reservations, nodes_by_digest):
    placement = place_replicas(requests, nodes, reservations, nodes_by_digest)
    unplaced = {s.service for s in placement.shortages}
    for request in requests:
        if request.service in unplaced:
            assert request.service not in placement.slots
            continue
        slots = placement.slots[request.service]
        assert len(slots) == request.replicas
        retained = {s.alloc: s.node for s in select_replicas_to_keep(request)}
        assert {s.keep: s.node for s in slots if s.keep} == retained


def assert_matches_reference_placement(requests, nodes, reservations, nodes_by_digest):
    for request in requests:
        placement = place_replicas([request], nodes, reservations, nodes_by_digest)
        assert placement.slots.get(request.service) == _reference_placement(
            request, nodes, reservations, nodes_by_digest
        )


def _reference_placement(
    request, nodes, reservations, nodes_by_digest
) -> tuple[ReplicaSlot, ...] | None:
    """Place a service by the documented rule, scanning every node for every replica."""
    free = {
        n.name: [n.cpu_milli, n.memory_bytes, ADDRESSES_PER_NODE]
        for n in nodes
        if n.status == "ready"
    }
    total = {n.name: (max(n.cpu_milli, 1), max(n.memory_bytes, 1)) for n in nodes}
    for name, reservation in reservations.items():
        if name in free:
            free[name][0] -= reservation.cpu_milli
            free[name][1] -= reservation.memory_bytes
            free[name][2] -= reservation.allocations
    retained = select_replicas_to_keep(request)
    count = {name: sum(s.node == name for s in retained) for name in free}
    chosen = []
    while len(retained) + len(chosen) < request.replicas:
        fitting = [
            (
                count[name],
                -min(cpu * 10**12 // total[name][0], memory * 10**12 // total[name][1]),
                name not in nodes_by_digest.get(request.digest, frozenset()),
                name,
            )
            for name, (cpu, memory, addresses) in free.items()
            if cpu >= request.cpu_milli and memory >= request.memory_bytes and addresses > 0
        ]
        if not fitting:
            return None
        name = min(fitting)[3]
        free[name][0] -= request.cpu_milli
        free[name][1] -= request.memory_bytes
        free[name][2] -= 1
        count[name] += 1
        chosen.append(name)
    slots: list[ReplicaSlot | None] = [None] * request.replicas
    moved = []
    for replica in sorted(retained, key=lambda s: (s.slot, s.alloc)):
        if replica.slot < request.replicas and slots[replica.slot] is None:
            slots[replica.slot] = ReplicaSlot(replica.node, replica.alloc)
        else:
            moved.append(ReplicaSlot(replica.node, replica.alloc))
    rest = iter([*moved, *(ReplicaSlot(name) for name in chosen)])
    return tuple(slot if slot is not None else next(rest) for slot in slots)
