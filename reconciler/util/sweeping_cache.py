"""A cache for a function that is applied to a long, mostly unchanged list again and again."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import filterfalse

from reconciler.util.sequence_differences import find_differing_slices


class SweepingCache[K: Hashable, V]:
    """Caches the results of `compute`, and evicts every key that the latest lookup omitted."""

    def __init__(self, compute: Callable[[K], V]) -> None:
        self._compute = compute
        self._keys: tuple[K, ...] = ()
        self._values: list[V] = []

    def get_all(self, keys: Sequence[K]) -> list[V]:
        """Return the result for each of the distinct `keys`, and forget all other keys."""
        old, new = find_differing_slices(self._keys, keys)
        known = dict(zip(self._keys[old], self._values[old], strict=True))
        for key in filterfalse(known.__contains__, keys[new]):
            known[key] = self._compute(key)
        self._values[old] = map(known.__getitem__, keys[new])
        self._keys = tuple(keys)
        return self._values.copy()
