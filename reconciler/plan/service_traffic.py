"""A service's recent requests, which the leader keeps in memory to explain its alarms. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from reconciler.plan.error_rate_rollback import MIN_ERRORS, ResponseCounts

HISTORY_MS = 3_600_000
OUTLIER_FACTOR = 2
"""A replica is named only if its error rate is this many times that of the others."""


class ReplicaSample(NamedTuple):
    """The requests that one replica ended between the polls at `from_ms` and `at_ms`."""

    from_ms: int
    at_ms: int
    alloc: str
    requests: int
    errors: int


class ServiceTraffic(NamedTuple):
    """The samples from the polls after `since_ms` and up to `until_ms`, across all releases."""

    since_ms: int
    until_ms: int
    samples: tuple[ReplicaSample, ...] = ()

    def extend(self, by_alloc: Mapping[str, ResponseCounts], now_ms: int) -> ServiceTraffic:
        since_ms = max(self.since_ms, now_ms - HISTORY_MS)
        added = (
            ReplicaSample(self.until_ms, now_ms, alloc, counts.requests, counts.errors)
            for alloc, counts in by_alloc.items()
            if counts.requests
        )
        kept = (sample for sample in self.samples if sample.at_ms > since_ms)
        return ServiceTraffic(since_ms, now_ms, (*kept, *added))

    def compute_rate(self, from_ms: int, to_ms: int) -> float | None:
        """Return the requests per second in a period, or None if it was not observed."""
        from_ms = max(from_ms, self.since_ms)
        to_ms = min(to_ms, self.until_ms)
        if to_ms <= from_ms:
            return None
        requests = 0.0
        for item in self.samples:
            overlap_ms = min(item.at_ms, to_ms) - max(item.from_ms, from_ms)
            if overlap_ms > 0:
                requests += item.requests * overlap_ms / (item.at_ms - item.from_ms)
        return 1000 * requests / (to_ms - from_ms)

    def count_errors(self, since_ms: int) -> tuple[int, int]:
        """Return the failed requests and all requests of the polls from `since_ms` on."""
        recent = [item for item in self.samples if item.at_ms >= since_ms]
        return sum(item.errors for item in recent), sum(item.requests for item in recent)

    def has_served_since(self, since_ms: int) -> bool:
        """Return True if the newest poll with requests is recent enough, and one of them passed."""
        newest_ms = max(since_ms, self.samples[-1].at_ms) if self.samples else since_ms
        return any(item.requests > item.errors for item in self.samples if item.at_ms >= newest_ms)

    def find_last_success_ms(self, alloc: str) -> int:
        """Return the time of the newest poll in which a replica had served a request, or 0."""
        samples = (item for item in reversed(self.samples) if item.alloc == alloc)
        return next((item.at_ms for item in samples if item.requests > item.errors), 0)

    def has_replica_only_failed(self, alloc: str, since_ms: int) -> bool:
        """Return True if a replica has failed many requests after `since_ms`, and served none."""
        recent = [item for item in self.samples if item.alloc == alloc and item.at_ms >= since_ms]
        errors = sum(item.errors for item in recent)
        return errors >= MIN_ERRORS and errors == sum(item.requests for item in recent)

    def find_failing_replica(
        self, allocs: Collection[str], since_ms: int
    ) -> tuple[str, int, int] | None:
        """Return the one of `allocs` that has most of their errors, its errors, and the total."""
        requests = Counter[str]()
        errors = Counter[str]()
        for item in self.samples:
            if item.at_ms >= since_ms and item.alloc in allocs:
                requests[item.alloc] += item.requests
                errors[item.alloc] += item.errors
        if len(requests) < 2 or errors.total() < MIN_ERRORS:
            return None
        ((alloc, count),) = errors.most_common(1)
        other_rate = (errors.total() - count) / (requests.total() - requests[alloc])
        if 2 * count > errors.total() and count / requests[alloc] >= OUTLIER_FACTOR * other_rate:
            return alloc, count, errors.total()
        return None
