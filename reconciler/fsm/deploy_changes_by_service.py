"""Find a deploy's change to a service without scanning all of its changes.

Every entry and report of a deploy needs that lookup, so a scan would make its cost quadratic. A
record is immutable and has no place for an index, so the indexes of large deploys are cached here.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.fsm.state_records import ServiceChange

MAX_SCANNED_CHANGES = 8
"""Scanning this many changes is as fast as using the cache."""
MAX_CACHED_INDEXES = 8


class _ChangesKey:
    """A cache key that compares by identity, which all versions of a deploy's record share."""

    __slots__ = ("changes",)

    def __init__(self, changes: tuple[ServiceChange, ...]) -> None:
        self.changes = changes

    def __hash__(self) -> int:
        return id(self.changes)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ChangesKey) and self.changes is other.changes


def find_service_change(changes: tuple[ServiceChange, ...], service: str) -> ServiceChange | None:
    """Return the first change to `service`, or None."""
    if len(changes) <= MAX_SCANNED_CHANGES:
        for change in changes:  # a third of the time of a generator
            if change.service == service:
                return change
        return None
    return _index_changes(_ChangesKey(changes)).get(service)


@lru_cache(MAX_CACHED_INDEXES)
def _index_changes(key: _ChangesKey) -> dict[str, ServiceChange]:
    return {change.service: change for change in reversed(key.changes)}
