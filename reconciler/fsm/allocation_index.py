"""Find the allocations of a service or a node without scanning all of them.

Almost every entry of a deploy needs such a lookup, so a scan would make its cost quadratic. The
index is not stored, and is optional: a state that was loaded from a snapshot, or whose allocations
were changed in bulk, has a plain dictionary. That is scanned, until the next change indexes it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from itertools import compress
from operator import attrgetter
from typing import TypeVar

from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, TaskRun

_IdsByName = dict[str, tuple[str, ...]]
_Record = TypeVar("_Record", Allocation, TaskRun)


class _IndexedAllocations(dict[str, Allocation]):
    """Allocations by id, with their index. It is encoded and compared like a plain dictionary.

    An allocation never changes its service or its node, and never resumes after it has ended.
    """

    __slots__ = ("active_ids_by_node", "ids_by_service", "is_mutable")
    active_ids_by_node: _IdsByName
    ids_by_service: _IdsByName
    is_mutable: bool


def copy_allocations_with_update(
    allocations: Mapping[str, Allocation], *updated: Allocation
) -> dict[str, Allocation]:
    """Return an indexed copy of `allocations` in which the `updated` ones are added or replaced.

    A result of `make_mutable_allocations` already is a private copy, and is updated in place.
    """
    if isinstance(allocations, _IndexedAllocations) and allocations.is_mutable:
        copy = allocations
    else:
        copy = _copy_with_index(allocations)
    by_service, by_node = copy.ids_by_service, copy.active_ids_by_node
    for alloc in updated:
        previous = copy.get(alloc.id)
        copy[alloc.id] = alloc
        if previous is None:
            by_service = _add_id(by_service, alloc.service, alloc.id)
        was_active = previous is not None and previous.status not in ENDED_STATUSES
        is_active = alloc.status not in ENDED_STATUSES
        if is_active and not was_active:
            by_node = _add_id(by_node, alloc.node, alloc.id)
        elif was_active and not is_active:
            by_node = _remove_id(by_node, alloc.node, alloc.id)
    copy.ids_by_service, copy.active_ids_by_node = by_service, by_node
    return copy


def make_mutable_allocations(allocations: Mapping[str, Allocation]) -> dict[str, Allocation]:
    """Return a private copy that is updated in place until it is passed to `freeze_allocations`."""
    copy = _copy_with_index(allocations)
    copy.is_mutable = True
    return copy


def freeze_allocations(allocations: Mapping[str, Allocation]) -> None:
    """Stop updating `allocations` in place, so that other code may keep a reference."""
    if isinstance(allocations, _IndexedAllocations):
        allocations.is_mutable = False


def find_allocs_of_service(allocations: Mapping[str, Allocation], service: str) -> list[Allocation]:
    """Return a service's allocations, including ended ones, in the order of `allocations`."""
    if isinstance(allocations, _IndexedAllocations):
        return [allocations[key] for key in allocations.ids_by_service.get(service, ())]
    return [alloc for alloc in allocations.values() if alloc.service == service]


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


def select_by_status(records: Mapping[str, _Record], statuses: Container[str]) -> list[_Record]:
    """Return the allocations or runs that have one of `statuses`, in their order.

    This scans them all, but runs no Python code for each, as a comprehension would.
    """
    values = records.values()
    return list(compress(values, map(statuses.__contains__, map(attrgetter("status"), values))))


def _copy_with_index(allocations: Mapping[str, Allocation]) -> _IndexedAllocations:
    copy = _IndexedAllocations(allocations)
    copy.is_mutable = False
    if isinstance(allocations, _IndexedAllocations):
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
