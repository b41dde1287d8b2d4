"""The stored record of a service that is failing HTTP requests."""

from __future__ import annotations

from reconciler.fsm.state_records import ImmutableRecord
from reconciler.versioned_structs import added_in_format


class HttpErrorEpisode(ImmutableRecord, frozen=True, kw_only=True):
    """A period during which a service fails too many requests.

    `errors` of `requests` failed when the leader last recorded the episode, mostly on `paths`.
    `allocs` were the service's live allocations at that time.
    """

    since_ms: int
    requests: int
    errors: int
    paths: tuple[str, ...] = ()
    allocs: tuple[str, ...] = ()
    has_hangs: bool = added_in_format(12, False)
