"""A node's report of the time in which it knew no Raft leader."""

from __future__ import annotations

from reconciler.versioned_structs import VersionedStruct


class LeaderlessPeriod(VersionedStruct, frozen=True):
    """The time before a node first heard from the leader of `term`, by its own wall clock.

    `start_ms` is 0 if the node's agent had known no leader since it started.
    """

    term: int
    start_ms: int
    end_ms: int
