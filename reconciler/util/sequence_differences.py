"""Compare two long sequences that share most of their objects, such as versions of a table."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import compress, count
from operator import is_not


def find_differing_slices[T: Hashable](
    before: Sequence[T], after: Sequence[T]
) -> tuple[slice, slice]:
    """Return the slice of each sequence that lies between their common start and common end.

    Items are compared by identity, which is much cheaper than hashing them.
    """
    if before is after:
        return slice(0, 0), slice(0, 0)
    shorter = min(len(before), len(after))
    start = next(compress(count(), map(is_not, before, after, strict=False)), shorter)
    differs_from_end = map(is_not, reversed(before), reversed(after), strict=False)
    end = next(compress(range(shorter - start), differs_from_end), shorter - start)
    return slice(start, len(before) - end), slice(start, len(after) - end)


def find_removed_and_added[T: Hashable](
    before: Sequence[T], after: Sequence[T]
) -> tuple[set[T], set[T]]:
    """Return the items that only `before` has, and those that only `after` has.

    Neither sequence may contain duplicates.
    """
    old_slice, new_slice = find_differing_slices(before, after)
    old = set(before[old_slice])
    new = set(after[new_slice])
    return old - new, new - old
