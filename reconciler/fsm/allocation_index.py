"""Find the allocations of a service or a node without scanning all of them.

Almost every entry of a deploy needs such a lookup, so a scan would make its cost quadratic. The
index is not stored, and is optional: a state that was loaded from a snapshot, or whose allocations
were changed in bulk, has a plain dictionary. That is scanned, until the next change indexes it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Set
from itertools import chain, compress, repeat
from operator import attrgetter

from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, TaskRun

_IdsByName = dict[str, tuple[str, ...]]
_SETTLED_STATUSES = frozenset({"healthy", *ENDED_STATUSES})


class _IndexedAllocations(dict[str, Allocation]):
    """Allocations by id, with their index. It is encoded and compared like a plain dictionary.

    An allocation never changes its deploy, service or node, and never resumes after it has ended.
    """

    __slots__ = (
        "active_ids_by_node",
        "active_ids_by_service",
        "ids_by_deploy",
        "ids_by_service",
        "lingering_ids",
        "not_healthy_ids",
    )
    active_ids_by_node: _IdsByName
    active_ids_by_service: _IdsByName
    ids_by_deploy: _IdsByName
    ids_by_service: _IdsByName
    lingering_ids: frozenset[str]
    not_healthy_ids: dict[str, None] | None
    """The active allocations that are not `healthy`, in order. None until they are needed."""


def copy_allocations_with_update(
    allocations: Mapping[str, Allocation], *updated: Allocation
) -> dict[str, Allocation]:
    """Return an indexed copy of `allocations` in which the `updated` ones are added or replaced."""
    copy = _copy_with_index(allocations)
    by_service = copy.ids_by_service
    by_node = copy.active_ids_by_node
    active = copy.active_ids_by_service
    for alloc in updated:
        previous = copy.get(alloc.id)
        copy[alloc.id] = alloc
        if previous is None:
            by_service = _add_id(by_service, alloc.service, alloc.id)
            copy.ids_by_deploy = _add_id(copy.ids_by_deploy, alloc.deploy, alloc.id)
        if copy.not_healthy_ids is not None:
            if alloc.status in _SETTLED_STATUSES:
                copy.not_healthy_ids.pop(alloc.id, None)
            elif previous is None:
                copy.not_healthy_ids[alloc.id] = None
            elif previous.status == "healthy":
                copy.not_healthy_ids = None  # only a scan can find its place in the order
        was_active = previous is not None and previous.status not in ENDED_STATUSES
        is_active = alloc.status not in ENDED_STATUSES
        if is_active and not was_active:
            by_node = _add_id(by_node, alloc.node, alloc.id)
            active = _add_id(active, alloc.service, alloc.id)
        elif was_active and not is_active:
            by_node = _remove_id(by_node, alloc.node, alloc.id)
            active = _remove_id(active, alloc.service, alloc.id)
        if alloc.is_lingering != (alloc.id in copy.lingering_ids):
            copy.lingering_ids ^= {alloc.id}
    copy.ids_by_service = by_service
    copy.active_ids_by_node = by_node
    copy.active_ids_by_service = active
    return copy


def find_allocs_of_service(allocations: Mapping[str, Allocation], service: str) -> list[Allocation]:
    """Return a service's allocations, including ended ones, in the order of `allocations`."""
    if isinstance(allocations, _IndexedAllocations):
        return [allocations[key] for key in allocations.ids_by_service.get(service, ())]
    return [alloc for alloc in allocations.values() if alloc.service == service]


def find_allocs_of_services(
    allocations: Mapping[str, Allocation], services: Set[str]
) -> list[Allocation]:
    """Return the allocations of several services. Only those of the same service are in order."""
    if isinstance(allocations, _IndexedAllocations):
        ids = chain.from_iterable(map(allocations.ids_by_service.get, services, repeat(())))
        return list(map(allocations.__getitem__, ids))
    values = allocations.values()
    return list(compress(values, map(services.__contains__, map(attrgetter("service"), values))))


def find_active_allocs_of_services(
    allocations: Mapping[str, Allocation], services: Collection[str]
) -> list[Allocation]:
    """Return these services' allocations that have not ended. Only those of each are in order."""
    if isinstance(allocations, _IndexedAllocations):
        ids = chain.from_iterable(map(allocations.active_ids_by_service.get, services, repeat(())))
        return list(map(allocations.__getitem__, ids))
    active = (alloc for alloc in allocations.values() if alloc.status not in ENDED_STATUSES)
    return [alloc for alloc in active if alloc.service in services]


def find_allocs_of_deploy(
    allocations: Mapping[str, Allocation], deploy: str, service: str = ""
) -> list[Allocation]:
    """Return the allocations that a deploy has scheduled for `service` ("" for all services)."""
    allocs: Iterable[Allocation] = allocations.values()
    if isinstance(allocations, _IndexedAllocations):
        ids = allocations.ids_by_deploy.get(deploy, ())
        ids = min(ids, allocations.ids_by_service.get(service, ids), key=len)
        allocs = map(allocations.__getitem__, ids)
    return [alloc for alloc in allocs if alloc.deploy == deploy and service in ("", alloc.service)]


def find_active_allocs(allocations: Mapping[str, Allocation]) -> list[Allocation]:
    """Return the allocations that have not ended, in no particular order."""
    if isinstance(allocations, _IndexedAllocations):
        ids = chain.from_iterable(allocations.active_ids_by_node.values())
        return list(map(allocations.__getitem__, ids))
    return [alloc for alloc in allocations.values() if alloc.status not in ENDED_STATUSES]


def find_lingering_allocs(allocations: Mapping[str, Allocation]) -> list[Allocation]:
    """Return the allocations that have ended but still run, sorted by id."""
    if isinstance(allocations, _IndexedAllocations):
        return [allocations[key] for key in sorted(allocations.lingering_ids)]
    allocs = filter(attrgetter("linger_phase"), allocations.values())  # a scan at the speed of C
    return sorted(filter(attrgetter("is_lingering"), allocs), key=attrgetter("id"))


def count_active_allocs(allocations: Mapping[str, Allocation]) -> int:
    if isinstance(allocations, _IndexedAllocations):
        return sum(map(len, allocations.active_ids_by_node.values()))
    return sum(alloc.status not in ENDED_STATUSES for alloc in allocations.values())


def find_active_allocs_on_node(
    allocations: Mapping[str, Allocation], node: str
) -> list[Allocation]:
    """Return a node's allocations that have not ended, in the order of `allocations`."""
    if isinstance(allocations, _IndexedAllocations):
        return [allocations[key] for key in allocations.active_ids_by_node.get(node, ())]
    return [
        alloc
        for alloc in allocations.values()
        if alloc.node == node and alloc.status not in ENDED_STATUSES
    ]


def find_active_alloc_ids_on_node(allocations: Mapping[str, Allocation], node: str) -> set[str]:
    """Return the ids of a node's allocations that have not ended."""
    if isinstance(allocations, _IndexedAllocations):
        return set(allocations.active_ids_by_node.get(node, ()))
    return {alloc.id for alloc in find_active_allocs_on_node(allocations, node)}


def select_by_status[Record: (Allocation, TaskRun)](
    records: Mapping[str, Record], statuses: Collection[str]
) -> list[Record]:
    """Return the allocations or runs that have one of `statuses`, in their order.

    Almost all allocations are healthy or have ended. They are examined only if `statuses` asks.
    """
    values: Iterable[Record] = records.values()
    if (
        _SETTLED_STATUSES.isdisjoint(statuses)
        and (ids := _find_not_healthy_ids(records)) is not None
    ):
        values = list(map(records.__getitem__, ids))
    return list(compress(values, map(statuses.__contains__, map(attrgetter("status"), values))))


def _find_not_healthy_ids(records: Mapping[str, object]) -> Iterable[str] | None:
    """Return the ids of the active allocations that are not healthy, or None without an index."""
    if not isinstance(records, _IndexedAllocations):
        return None
    if records.not_healthy_ids is None:
        is_not_healthy = (alloc.status not in _SETTLED_STATUSES for alloc in records.values())
        records.not_healthy_ids = dict.fromkeys(compress(records, is_not_healthy))
    return records.not_healthy_ids


def _copy_with_index(allocations: Mapping[str, Allocation]) -> _IndexedAllocations:
    copy = _IndexedAllocations(allocations)
    copy.not_healthy_ids = None
    if isinstance(allocations, _IndexedAllocations):
        if allocations.not_healthy_ids is not None:
            copy.not_healthy_ids = allocations.not_healthy_ids.copy()
        copy.ids_by_deploy = allocations.ids_by_deploy
        copy.ids_by_service = allocations.ids_by_service
        copy.active_ids_by_node = allocations.active_ids_by_node
        copy.active_ids_by_service = allocations.active_ids_by_service
        copy.lingering_ids = allocations.lingering_ids
    else:
        copy.ids_by_deploy = _group_ids((alloc.deploy, alloc.id) for alloc in copy.values())
        copy.ids_by_service = _group_ids((alloc.service, alloc.id) for alloc in copy.values())
        active = [alloc for alloc in copy.values() if alloc.status not in ENDED_STATUSES]
        copy.active_ids_by_node = _group_ids((alloc.node, alloc.id) for alloc in active)
        copy.active_ids_by_service = _group_ids((alloc.service, alloc.id) for alloc in active)
        copy.lingering_ids = frozenset(alloc.id for alloc in copy.values() if alloc.is_lingering)
    return copy


def _group_ids(names_and_ids: Iterable[tuple[str, str]]) -> _IdsByName:
    groups: dict[str, list[str]] = {}
    for name, alloc_id in names_and_ids:
        groups.setdefault(name, []).append(alloc_id)
    return {name: tuple(ids) for name, ids in groups.items()}


def _add_id(index: _IdsByName, name: str, alloc_id: str) -> _IdsByName:
    return index | {name: (*index.get(name, ()), alloc_id)}


def _remove_id(index: _IdsByName, name: str, alloc_id: str) -> _IdsByName:
    return index | {name: tuple(other for other in index[name] if other != alloc_id)}
