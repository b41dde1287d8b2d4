"""Find the allocations of a service or a node without scanning all of them.

Almost every entry of a deploy needs such a lookup, so a scan would make its cost quadratic. The
index is not stored, and is optional: a state that was loaded from a snapshot, or whose allocations
were changed in bulk, has a plain dictionary. That is scanned, until the next change indexes it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Set
from itertools import chain, compress, repeat
from operator import attrgetter

from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, TaskRun

_IdsByName = dict[str, tuple[str, ...]]


class _IndexedAllocations(dict[str, Allocation]):
    """Allocations by id, with their index. It is encoded and compared like a plain dictionary.

    An allocation never changes its service or its node, and never resumes after it has ended.
    """

    __slots__ = ("active_ids_by_node", "ids_by_service", "not_healthy_ids")
    active_ids_by_node: _IdsByName
    ids_by_service: _IdsByName
    not_healthy_ids: dict[str, None] | None
    """The allocations with another status than `healthy`, in order. None until they are needed."""


def copy_allocations_with_update(
    allocations: Mapping[str, Allocation], *updated: Allocation
) -> dict[str, Allocation]:
    """Return an indexed copy of `allocations` in which the `updated` ones are added or replaced."""
    copy = _copy_with_index(allocations)
    by_service = copy.ids_by_service
    by_node = copy.active_ids_by_node
    for alloc in updated:
        previous = copy.get(alloc.id)
        copy[alloc.id] = alloc
        if previous is None:
            by_service = _add_id(by_service, alloc.service, alloc.id)
        if copy.not_healthy_ids is not None:
            if alloc.status == "healthy":
                copy.not_healthy_ids.pop(alloc.id, None)
            elif previous is None:
                copy.not_healthy_ids[alloc.id] = None
            elif previous.status == "healthy":
                copy.not_healthy_ids = None  # only a scan can find its place in the order
        was_active = previous is not None and previous.status not in ENDED_STATUSES
        is_active = alloc.status not in ENDED_STATUSES
        if is_active and not was_active:
            by_node = _add_id(by_node, alloc.node, alloc.id)
        elif was_active and not is_active:
            by_node = _remove_id(by_node, alloc.node, alloc.id)
    copy.ids_by_service = by_service
    copy.active_ids_by_node = by_node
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
    records: Mapping[str, Record], statuses: Container[str]
) -> list[Record]:
    """Return the allocations or runs that have one of `statuses`, in their order.

    The healthy allocations, usually almost all, are examined only if `statuses` includes them.
    """
    values: Iterable[Record] = records.values()
    if "healthy" not in statuses and (ids := _find_not_healthy_ids(records)) is not None:
        values = list(map(records.__getitem__, ids))
    return list(compress(values, map(statuses.__contains__, map(attrgetter("status"), values))))


def _find_not_healthy_ids(records: Mapping[str, object]) -> Iterable[str] | None:
    """Return the ids of the allocations that are not healthy, or None if there is no index."""
    if not isinstance(records, _IndexedAllocations):
        return None
    if records.not_healthy_ids is None:
        is_not_healthy = map("healthy".__ne__, map(attrgetter("status"), records.values()))
        records.not_healthy_ids = dict.fromkeys(compress(records, is_not_healthy))
    return records.not_healthy_ids


def _copy_with_index(allocations: Mapping[str, Allocation]) -> _IndexedAllocations:
    copy = _IndexedAllocations(allocations)
    copy.not_healthy_ids = None
    if isinstance(allocations, _IndexedAllocations):
        if allocations.not_healthy_ids is not None:
            copy.not_healthy_ids = allocations.not_healthy_ids.copy()
        copy.ids_by_service = allocations.ids_by_service
        copy.active_ids_by_node = allocations.active_ids_by_node
    else:
        copy.ids_by_service = _group_ids((alloc.service, alloc.id) for alloc in copy.values())
        copy.active_ids_by_node = _group_ids(
            (alloc.node, alloc.id) for alloc in copy.values() if alloc.status not in ENDED_STATUSES
        )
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
