"""Decide whether a new version returns enough HTTP errors to be rolled back (`watch_errors`)."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from reconciler.language.spec import ServiceSpec
from reconciler.versioned_structs import VersionedStruct, ignorable_by_older_nodes

ERROR_WINDOW_S = 60
"""The period over which responses are counted, for the new version and for the old one."""
MIN_ERRORS = 10
"""The minimum number of errors for a rollback; fewer may be chance. At a true error rate of 1 %, 10
errors in 200 requests have a probability of 0.004 %.
"""
MIN_CLIENTS = 2
"""The minimum number of clients that must see errors, so that one client cannot force a rollback.
"""
DEFAULT_MIN_CLIENTS = 5
"""The same for a service without `watch_errors`, whose users have not asked for a rollback."""
DEFAULT_WATCH_ERRORS = 50
MIN_RECENT_ERRORS = 5
"""The errors that show that a version still fails, once it has exceeded its limit."""
MAX_VISITORS = 128
"""The size of the sample from which the share of clients with errors is taken."""
BASELINE_FACTOR = 2
"""The factor by which the new error rate must exceed the old one, so that an outage that began
before the switch does not roll back its own fix.
"""
MAX_REPORTED_PATHS = 3
DROPPED_REASON = "the service closed the connection without a response"


class ErrorLimit(NamedTuple):
    """The share of errors that a watch allows, and how many clients must get them to count."""

    percent: int
    min_clients: int = MIN_CLIENTS


def get_watch_error_limit(spec: ServiceSpec) -> ErrorLimit:
    if spec.watch_errors:
        return ErrorLimit(spec.watch_errors)
    return ErrorLimit(DEFAULT_WATCH_ERRORS, DEFAULT_MIN_CLIENTS)


class ResponseCounts(VersionedStruct, frozen=True, kw_only=True):
    """The HTTP requests and errors that a group of allocations served in one window of time.

    `errors` are the failed ones among `requests`. `clients` and `paths` are samples of the
    addresses that received errors and of the failing paths, with their frequency. `total_requests`
    also includes requests before the window.
    """

    requests: int = 0
    errors: int = 0
    clients: tuple[str, ...] = ()
    paths: tuple[tuple[str, int], ...] = ()
    total_requests: int = 0
    has_other_errors: bool = ignorable_by_older_nodes(False)
    """Some of the errors had no 5xx status."""
    total_errors: int = ignorable_by_older_nodes(0)
    """Like `total_requests`. It is reported only for a single allocation."""
    dropped: int = ignorable_by_older_nodes(0)
    """The errors for which the service closed the connection without a response."""
    has_hangs: bool = ignorable_by_older_nodes(False)
    """Some of the errors are requests that hung. Only the counts by allocation report this."""
    visitors: dict[str, bool] = ignorable_by_older_nodes({})
    """A sample of all client addresses, with True for those that got an error. Only the counts of
    a new version have it."""

    @property
    def failed_clients(self) -> set[str]:
        return {*self.clients, *(name for name, has_failed in self.visitors.items() if has_failed)}


def merge_response_counts(parts: Iterable[ResponseCounts]) -> ResponseCounts:
    """Sum the counts of several allocations or nodes, with a sample of their clients and paths."""
    parts = list(parts)
    paths: Counter[str] = Counter()
    visitors: dict[str, bool] = {}
    for part in parts:
        paths.update(dict(part.paths))
        for name, has_failed in part.visitors.items():
            visitors[name] = has_failed or visitors.get(name, False)
    return ResponseCounts(
        requests=sum(part.requests for part in parts),
        errors=sum(part.errors for part in parts),
        clients=tuple(sorted({name for part in parts for name in part.clients})[:MIN_CLIENTS]),
        paths=tuple(paths.most_common(4 * MAX_REPORTED_PATHS)),
        total_requests=sum(part.total_requests for part in parts),
        has_other_errors=any(part.has_other_errors for part in parts),
        dropped=sum(part.dropped for part in parts),
        has_hangs=any(part.has_hangs for part in parts),
        visitors={name: visitors[name] for name in _select_sample(visitors)},
    )


def _select_sample(addresses: Collection[str]) -> Collection[str]:
    """Return at most MAX_VISITORS addresses. All nodes prefer the same ones, of any network."""
    if len(addresses) <= MAX_VISITORS:
        return addresses
    return sorted(addresses, key=lambda address: zlib.crc32(address.encode()))[:MAX_VISITORS]


def is_share_above_limit(counts: ResponseCounts, limit_percent: int) -> bool:
    """Return whether the share of failed requests, and that of the clients that got them, both
    exceed `limit_percent`. A crawler sends many requests from few addresses.
    """
    failed = counts.failed_clients
    return 100 * counts.errors > limit_percent * counts.requests and (
        100 * len(failed) > limit_percent * len(failed | counts.visitors.keys())
    )


def is_above_error_limit(
    counts: ResponseCounts, limit_percent: int, min_clients: int = MIN_CLIENTS
) -> bool:
    """Return whether the error rate exceeds `limit_percent`, with enough errors and clients."""
    return (
        counts.errors >= MIN_ERRORS
        and len(counts.failed_clients) >= min_clients
        and is_share_above_limit(counts, limit_percent)
    )


def exceeds_error_limit(new: ResponseCounts, old: ResponseCounts, limit_percent: int) -> bool:
    """Return whether the new version's HTTP error rate exceeds `limit_percent`, and is clearly
    higher than the old version's.

    An old version without traffic counts as having had no errors.
    """
    return (
        is_above_error_limit(new, limit_percent)
        and new.errors * max(1, old.requests) > BASELINE_FACTOR * old.errors * new.requests
    )


def judge_recent_errors(
    counts: ResponseCounts, limit_percent: int, *, is_final: bool
) -> bool | None:
    """Return whether a version that has exceeded its limit still does, or None if the requests
    since then cannot tell yet. With `is_final`, any number of requests decides.
    """
    is_above = is_share_above_limit(counts, limit_percent)
    if is_above and counts.errors >= MIN_RECENT_ERRORS:
        return True
    has_enough_requests = limit_percent * counts.requests >= 100 * MIN_RECENT_ERRORS
    if has_enough_requests and 2 * 100 * counts.errors <= limit_percent * counts.requests:
        return False
    return is_above if is_final and counts.requests else None


def describe_error_rate_rollback(
    service: str, new: ResponseCounts, old: ResponseCounts, limit_percent: int
) -> str:
    """Return the reason for a rollback, with both error rates and the most frequent paths."""
    before = (
        f"the previous version failed {_format_rate(old)}"
        if old.requests
        else "the previous version had no requests"
    )
    kinds = "HTTP 5xx, gRPC errors or no complete response" if new.has_other_errors else "HTTP 5xx"
    cause = f"with {kinds}"
    if new.dropped:
        cause = ("" if new.dropped == new.errors else f"{cause}, or ") + f"because {DROPPED_REASON}"
    paths = ", ".join(path for path, _ in new.paths[:MAX_REPORTED_PATHS])
    return (
        f"{service} failed {_format_rate(new)} {cause}, above watch_errors = "
        f"{limit_percent}; {before} in its last minute"
        + (f"; most frequent failing paths: {paths}" if paths else "")
    )


def _format_rate(counts: ResponseCounts) -> str:
    return f"{counts.errors} of {counts.requests} requests ({counts.errors / counts.requests:.1%})"
