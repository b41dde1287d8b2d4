"""Find the records that differ between two cluster states, which share their unchanged ones."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain, compress, filterfalse, repeat
from operator import is_not

from reconciler.fsm.state import State


def find_changed_and_removed[T](
    before: Mapping[str, T], after: Mapping[str, T]
) -> tuple[list[T], list[T]]:
    """Return the records that are new or changed in `after`, and those that it no longer has.

    A copy of a table keeps its order and its unchanged records. Comparing by position therefore
    skips most of them without a lookup.
    """
    if before is after:
        return [], []
    differs_at_position = map(
        is_not, after.values(), chain(before.values(), repeat(None)), strict=False
    )
    moved = list(compress(after, differs_at_position))
    keys = list(
        compress(moved, map(is_not, map(before.get, moved), map(after.get, moved), strict=False))
    )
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
