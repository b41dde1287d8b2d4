"""Find the records that differ between two cluster states, which share their unchanged ones."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, compress, filterfalse, repeat
from operator import attrgetter, is_not
from typing import TypeVar

from reconciler.fsm.state import State

T = TypeVar("T")


def find_changed_and_removed(
    before: Mapping[str, T], after: Mapping[str, T]
) -> tuple[list[T], list[T]]:
    """Return the records that are new or changed in `after`, and those that it no longer has.

    A copy of a table keeps its order and its unchanged records. Comparing by position therefore
    skips most of them without a lookup.
    """
    if before is after:
        return [], []
    differs_at_position = map(is_not, after.values(), chain(before.values(), repeat(None)))
    moved = list(compress(after, differs_at_position))
    keys = list(compress(moved, map(is_not, map(before.get, moved), map(after.get, moved))))
    changed = [after[key] for key in keys]
    if len(after) == len(before) + sum(key not in before for key in keys):
        return changed, []
    return changed, [before[key] for key in filterfalse(after.__contains__, before)]


def find_changed_services(before: State, after: State) -> set[str]:
    """Return the names of the services whose record or specs were added, changed or removed."""
    return {
        record.name
        for records in (
            *find_changed_and_removed(before.services, after.services),
            *find_changed_and_removed(before.specs, after.specs),
        )
        for record in records
    }


class SpecFieldCheck:
    """Checks whether any service or task uses one of the given settings, such as `network`.

    The result is cached until the stored specs change.
    """

    def __init__(self, *fields: str) -> None:
        self._fields = fields
        self._tables: tuple[Mapping[str, object], ...] = ({}, {})
        self._result = False

    def is_any_field_set(self, state: State) -> bool:
        """Return True if a stored spec of a service or task sets one of the fields."""
        tables = state.specs, state.task_specs
        if any(map(is_not, tables, self._tables)):
            self._tables = tables
            self._result = any(
                any(map(attrgetter(field), specs.values()))
                for specs in self._tables
                for field in self._fields
            )
        return self._result
