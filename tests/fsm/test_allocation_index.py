"""The indexes of allocations and of a deploy's changes give the same results as a scan."""

from __future__ import annotations

import random

from msgspec.structs import replace

from reconciler.fsm.allocation_index import (
    copy_allocations_with_update,
    count_active_allocs,
    find_active_allocs,
    find_active_allocs_of_services,
    find_active_allocs_on_node,
    find_allocs_of_deploy,
    find_allocs_of_service,
    find_allocs_of_services,
    find_lingering_allocs,
    select_by_status,
)
from reconciler.fsm.codec import decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.deploy_changes_by_service import find_service_change
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, ServiceChange

NAMES = ("a", "b", "c")


def make_alloc(number: int, rng: random.Random) -> Allocation:
    return Allocation(
        id=f"alloc-{rng.randrange(100)}-{number}",
        service=rng.choice(NAMES),
        revision=1,
        slot=0,
        node=rng.choice(NAMES),
        address="10.77.1.2",
        deploy=rng.choice(NAMES),
        image="registry/app:v1",
        digest="",
        port=None,
        cpu_milli=1,
        memory_bytes=1,
    )


def test_every_version_of_indexed_allocations_matches_a_plain_dictionary() -> None:
    rng = random.Random(1)
    versions: list[dict[str, Allocation]] = [{}]
    for number in range(200):
        current = versions[-1] if number % 30 else dict(versions[-1])  # as after a snapshot
        active = [alloc for alloc in current.values() if alloc.status not in ENDED_STATUSES]
        changed = [
            replace(alloc, status=rng.choice(("healthy", "stopping", "stopped", "lost")))
            for alloc in rng.sample(active, min(len(active), rng.randrange(3)))
        ]
        ended = [alloc for alloc in current.values() if alloc.status in ENDED_STATUSES]
        changed += [replace(a, linger_phase=rng.choice(("", "serving"))) for a in ended[-2:]]
        versions.append(copy_allocations_with_update(current, make_alloc(number, rng), *changed))
        if rng.random() < 0.5:  # later versions inherit what this lookup has indexed
            select_by_status(versions[-1], {"stopping"})
    for indexed in versions:
        plain = dict(indexed)
        for statuses in ({"pending", "stopping"}, {"healthy", "lost"}, ENDED_STATUSES):
            assert select_by_status(indexed, statuses) == select_by_status(plain, statuses)
        for find_all in (count_active_allocs, find_lingering_allocs):
            assert find_all(indexed) == find_all(plain)
        assert sorted(a.id for a in find_active_allocs(indexed)) == sorted(
            a.id for a in find_active_allocs(plain)
        )
        assert find_allocs_of_deploy(indexed, "a", "b") == find_allocs_of_deploy(plain, "a", "b")
        active_of_a = find_active_allocs_of_services(indexed, ("a",))
        assert active_of_a == find_active_allocs_of_services(plain, ("a",))
        for table in (indexed, plain):
            found = find_allocs_of_services(table, {"a", "b", "unknown"})
            assert sorted(a.id for a in found) == sorted(
                k for k in plain if plain[k].service != "c"
            )
        for name in (*NAMES, "unknown"):
            for find in (find_allocs_of_service, find_active_allocs_on_node, find_allocs_of_deploy):
                assert find(indexed, name) == find(plain, name)
    state = State(allocations=versions[-1])
    assert encode_state_snapshot(state) == encode_state_snapshot(State(allocations=plain))
    assert decode_state_snapshot(encode_state_snapshot(state)) == state


def test_changes_of_many_large_deploys_are_not_confused() -> None:
    for revision in range(40):
        changes = tuple(
            ServiceChange(service=f"app-{number}", action="update", to_revision=revision)
            for number in range(20)
        )
        assert all(find_service_change(changes, change.service) is change for change in changes)
        assert find_service_change(changes, "unknown") is None
