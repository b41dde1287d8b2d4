"""W8: no service fails for 120 s without being named in a notification.

The witness sets no silence, and no round is without a quorum for that long.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from tests.witness.record import OUTAGE_SHARE, OUTAGE_WINDOW_S, Record, Request

SILENCE_LIMIT_S = 120
SERVICES_BY_KIND = {"files": ("files",), "db": ("db", "web")}
"""The other kinds need only `web`. From outside, a failed write may be the fault of either."""


def find_unnamed_failures(record: Record, start: float, end: float) -> Iterator[str]:
    """Describe each failure in this period that no notification has named in time."""
    for services, first, last in (
        *_list_request_failures(record, start, end),
        *_list_worker_failures(record, start, end),
    ):
        if last - first >= SILENCE_LIMIT_S and not _was_named(record, services, start, first):
            yield (
                f"{' or '.join(services)} failed for {last - first:.0f} s, from {first - start:.0f}"
                " s after the round began, and no notification named it in time"
            )


def _was_named(record: Record, services: tuple[str, ...], start: float, failed_at: float) -> bool:
    """Return whether a notification named a service in time, and was not resolved beforehand."""
    for message in list(record.notifications):
        resolved = {name for at, name in record.resolutions if message.received_at < at < failed_at}
        if (
            start < message.received_at <= failed_at + SILENCE_LIMIT_S
            and any(root["id"] not in resolved for root in message.roots)
            and any(map(message.names, services))
        ):
            return True
    return False


def _list_request_failures(
    record: Record, start: float, end: float
) -> Iterator[tuple[tuple[str, ...], float, float]]:
    """Yield the services and the period of each series of windows in which a kind of request
    fails. An ingress that responds to nothing is no evidence about a service.
    """
    failed_at: dict[str, list[float]] = defaultdict(list)
    for window_start in range(int(start), int(end) + 2 * OUTAGE_WINDOW_S, OUTAGE_WINDOW_S):
        window_end = min(window_start + OUTAGE_WINDOW_S, end)
        window = record.list_requests(max(window_start, start), window_end)
        responding = {request.ingress for request in window if request.status}
        by_kind: dict[str, list[Request]] = defaultdict(list)
        for request in window:
            if request.ingress in responding:
                by_kind[request.kind].append(request)
        for kind in sorted(by_kind.keys() | failed_at.keys()):
            failed = [request.sent_at for request in by_kind[kind] if request.failed]
            if len(failed) > OUTAGE_SHARE * len(by_kind[kind]):
                failed_at[kind] += failed
            elif times := failed_at.pop(kind, None):
                yield SERVICES_BY_KIND.get(kind, ("web",)), min(times), max(times)


def _list_worker_failures(
    record: Record, start: float, end: float
) -> Iterator[tuple[tuple[str, ...], float, float]]:
    """Yield each period without a tick of the worker."""
    silent_since = start
    for run in sorted(record.list_runs("worker", start), key=lambda run: run.first_tick):
        yield ("worker",), silent_since, run.first_tick
        silent_since = max(silent_since, run.last_tick)
    yield ("worker",), silent_since, end
