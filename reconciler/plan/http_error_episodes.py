"""Decide when a service starts and stops failing HTTP requests. Pure.

An episode starts and ends only on evidence. The absence of requests is no evidence, so the alarm of
a quiet site does not come and go with its visitors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.language.spec import ServiceSpec
from reconciler.plan.error_rate_rollback import (
    MAX_REPORTED_PATHS,
    MIN_ERRORS,
    ResponseCounts,
    merge_response_counts,
)

DEFAULT_LIMIT_PERCENT = 5
"""The limit for a service without `watch_errors`."""
MINUTE_MS = 60_000
HISTORY_MS = 60 * MINUTE_MS
WINDOWS_MS = (MINUTE_MS, 10 * MINUTE_MS, HISTORY_MS)
"""A busy site has enough errors within the first window, and a quiet one needs a longer one."""
MIN_FAILING_SAMPLES = 3
"""A short burst of errors can fall into two consecutive samples, but not into three."""
MIN_RECOVERY_REQUESTS = 20
RECOVERY_EXPECTED_ERRORS = 40
"""A recovery is judged over enough requests to have had this many errors at the episode's rate.
With 10, a steady rate of 8 % looked recovered about once an hour."""
REFRESH_FACTOR = 2
"""The stored counts are replaced only if the error rate or the number of errors changes by this
factor, since each replacement is a log entry."""


class ResponseSample(NamedTuple):
    """The responses of a service between two polls. It has at least one request."""

    at_ms: int
    counts: ResponseCounts


class ResponseHistory(NamedTuple):
    """The samples of a service's current containers, oldest first.

    It starts at `since_ms`, when `allocs` were live, and starts again once all are replaced.
    """

    since_ms: int
    allocs: tuple[str, ...]
    samples: tuple[ResponseSample, ...] = ()


def get_error_limit_percent(spec: ServiceSpec) -> int:
    return spec.watch_errors or DEFAULT_LIMIT_PERCENT


def extend_history(
    history: ResponseHistory | None, allocs: tuple[str, ...], counts: ResponseCounts, now_ms: int
) -> ResponseHistory:
    """Add the responses of the live `allocs` since the last poll, and drop expired samples."""
    if history is None or set(history.allocs).isdisjoint(allocs):
        history = ResponseHistory(now_ms, allocs)
    samples = _select_recent(history.samples, now_ms - HISTORY_MS)
    if counts.requests:
        samples.append(ResponseSample(now_ms, counts))
    return history._replace(samples=tuple(samples))


def decide_episode(
    episode: HttpErrorEpisode | None, history: ResponseHistory, limit_percent: int, now_ms: int
) -> HttpErrorEpisode | None:
    """Return the service's episode after the newest sample, or None if the service is healthy."""
    if episode is None:
        return _detect_episode(history, limit_percent, now_ms)
    is_replaced = set(episode.allocs).isdisjoint(history.allocs)
    if _has_recovered(episode, history, limit_percent, now_ms, is_replaced=is_replaced):
        return None
    current = _detect_episode(history, limit_percent, now_ms)
    if current is None:
        return episode
    rates = sorted((current.errors / current.requests, episode.errors / episode.requests))
    has_changed = (
        rates[1] >= REFRESH_FACTOR * rates[0] or current.errors >= REFRESH_FACTOR * episode.errors
    )
    if is_replaced or has_changed:
        return replace(current, since_ms=episode.since_ms)
    return episode


def _detect_episode(
    history: ResponseHistory, limit_percent: int, now_ms: int
) -> HttpErrorEpisode | None:
    if not history.samples or not exceeds_limit(history.samples[-1].counts, limit_percent):
        return None
    for window_ms in WINDOWS_MS:
        samples = _select_recent(history.samples, now_ms - window_ms)
        failing = [sample for sample in samples if exceeds_limit(sample.counts, limit_percent)]
        if len(failing) < MIN_FAILING_SAMPLES:
            continue
        total = merge_response_counts(sample.counts for sample in samples)
        if total.errors >= MIN_ERRORS and exceeds_limit(total, limit_percent):
            counts = merge_response_counts(
                sample.counts for sample in samples if sample.at_ms >= failing[0].at_ms
            )
            return HttpErrorEpisode(
                since_ms=failing[0].at_ms,
                requests=counts.requests,
                errors=counts.errors,
                paths=tuple(path for path, _ in counts.paths[:MAX_REPORTED_PATHS]),
                allocs=history.allocs,
                has_hangs=counts.has_hangs,
            )
    return None


def _has_recovered(
    episode: HttpErrorEpisode,
    history: ResponseHistory,
    limit_percent: int,
    now_ms: int,
    *,
    is_replaced: bool,
) -> bool:
    """Return True if the responses show that the episode is over."""
    samples = history.samples
    observed_ms = now_ms - history.since_ms
    if not any(sample.counts.errors for sample in samples):
        served = sum(sample.counts.requests for sample in samples)
        if is_replaced and (served >= MIN_RECOVERY_REQUESTS or observed_ms >= MINUTE_MS):
            return True
        if served and observed_ms >= HISTORY_MS:
            return True
    if observed_ms < MINUTE_MS:
        return False
    needed = RECOVERY_EXPECTED_ERRORS * episode.requests // episode.errors
    requests = errors = 0
    for sample in reversed(samples):
        if requests >= needed and sample.at_ms <= now_ms - MINUTE_MS:
            break
        requests = requests + sample.counts.requests
        errors = errors + sample.counts.errors
    return requests >= needed and 2 * 100 * errors <= limit_percent * requests


def exceeds_limit(counts: ResponseCounts, limit_percent: int) -> bool:
    return 100 * counts.errors > limit_percent * counts.requests


def _select_recent(samples: Sequence[ResponseSample], after_ms: int) -> list[ResponseSample]:
    return [sample for sample in samples if sample.at_ms > after_ms]
