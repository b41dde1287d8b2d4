"""A cache for a function that is applied to a long, mostly unchanged list again and again."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from itertools import filterfalse
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class SweepingCache(Generic[K, V]):
    """Caches the results of `compute`, and evicts every key that the latest lookup omitted."""

    def __init__(self, compute: Callable[[K], V]) -> None:
        self._compute = compute
        self._values: dict[K, V] = {}

    def get_all(self, keys: Sequence[K]) -> list[V]:
        """Return the result for each of the distinct `keys`, and forget all other keys."""
        for key in filterfalse(self._values.__contains__, keys):
            self._values[key] = self._compute(key)
        values = list(map(self._values.__getitem__, keys))
        if len(self._values) != len(keys):
            self._values = dict(zip(keys, values, strict=True))
        return values
