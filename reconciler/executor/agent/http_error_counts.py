"""Count the recent HTTP responses of each allocation at this node's edge, for `watch_errors` and
the `errors` alarm.

Every allocation is counted, because any of them may become the old version of a watched deploy.

A stall is a request that its client gave up waiting for. It is an error only if it cannot be a long
poll or a stream: the old version served that path quickly, or the new one responds to nothing. The
counts by allocation have no old version, and rely on `hang_detection.py` instead.
"""

from __future__ import annotations

import re
import string
from array import array
from collections import Counter, OrderedDict, deque
from collections.abc import Container, Iterable
from typing import NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from reconciler.executor.agent.hang_detection import HangDetector
from reconciler.executor.agent.request_outcomes import (
    MIN_STALL_MS,
    AccessLogEntry,
    classify_request,
    is_dropped_by_service,
)
from reconciler.executor.rpc.peer_client import RpcMethod
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    MAX_VISITORS,
    MIN_CLIENTS,
    ResponseCounts,
    merge_response_counts,
)
from reconciler.versioned_structs import VersionedStruct, ignorable_by_older_nodes

MAX_ALLOCATIONS = 5_000
"""Each takes 2 to 10 KB, and more with errors or many clients. The one without traffic for longest
is dropped."""
MAX_SERVICES = 1_000
RING_S = ERROR_WINDOW_S + 15
"""An old allocation still finishes requests after the switch. They must not erase its window."""
PATH_SAMPLES = 50
MAX_PATH_LENGTH = 80
MAX_PATH_PATTERNS = 64
"""The number of most recently requested path patterns whose speed is known, per allocation."""
MAX_STALL_GROUPS = 500
QUICK_RESPONSES_PER_SLOW = 20
"""A path counts as quick again after this many quick responses for each slow one."""
MAX_SLOWNESS = 10 * QUICK_RESPONSES_PER_SLOW
_ID_SEGMENT_RE = re.compile(r"/(?![^/]*v[0-9]+(?:[./]|$))[^/0-9]*[0-9][^/]*")
"""A path segment with a digit, except an API version as in `/v2` or `/shop.v1.Cart`."""


class ResponseCountsQuery(VersionedStruct, frozen=True, kw_only=True):
    """A request for the HTTP request and error counts of a service's new and old allocations after
    a deploy.

    The time of the traffic switch is given as an age, so that the clocks of the nodes need not
    agree.
    """

    new_allocs: tuple[str, ...]
    old_allocs: tuple[str, ...]
    switch_age_s: int
    by_alloc: bool = ignorable_by_older_nodes(False)
    """Also report each allocation that had a request in the last minute, or is a new one."""
    window_s: int = ignorable_by_older_nodes(ERROR_WINDOW_S)
    """A shorter period to count."""
    with_visitors: bool = ignorable_by_older_nodes(False)
    """Also report a sample of the new allocations' clients."""


class ResponseCountsReport(VersionedStruct, frozen=True, kw_only=True):
    """The HTTP request and error counts of a service's new and old versions, for comparison after a
    deploy.

    `new` covers the last minute, and `old` the last minute before the traffic switch.
    """

    new: ResponseCounts
    old: ResponseCounts
    by_alloc: dict[str, ResponseCounts] = ignorable_by_older_nodes({})


COUNT_RESPONSES = RpcMethod(
    "CountResponses", ResponseCountsQuery, ResponseCountsReport, streaming=False
)


class _StallKey(NamedTuple):
    at_s: int
    pattern: str
    has_response: bool


class _StallGroup(NamedTuple):
    """The number of stalls with one key, and a sample of their clients."""

    size: int = 0
    clients: tuple[str, ...] = ()


class _Visitor(NamedTuple):
    """When a client last sent a request and got an error, and its last stall."""

    seen_s: int = 0
    failed_s: int | None = None
    stall: _StallKey | None = None


class _AllocationResponses:
    """A ring buffer of one allocation's request and error counts per second.

    Only traffic overwrites it, so an idle allocation that is kept for a rollback keeps its history.
    """

    def __init__(self) -> None:
        self._seconds = array("q", [0]) * RING_S
        self._requests = array("I", [0]) * RING_S
        self._errors = array("I", [0]) * RING_S
        self._dropped = array("I", [0]) * RING_S
        self._total_requests = self._total_errors = 0
        self.last_request_s = 0
        self._last_other_error_s = -RING_S
        self._last_error_by_client: dict[str, int] = {}
        self._visitors: dict[str, _Visitor] = {}
        """The most recent clients, oldest first."""
        self._failed_paths: deque[tuple[int, str]] = deque(maxlen=PATH_SAMPLES)
        self.slowness: dict[str, int] = {}
        """By path pattern: how many more quick responses it needs to count as quick."""
        self.stalls: dict[_StallKey, _StallGroup] = {}
        self._hangs: _AllocationResponses | None = None
        """The stalls that were hangs, as failed requests. Most allocations never have one."""

    def add_hang(self, at_s: int, entry: AccessLogEntry) -> None:
        self._hangs = self._hangs or _AllocationResponses()
        self._hangs.add_request(at_s)
        self._hangs.mark_failed(at_s, entry)
        self.last_request_s = at_s

    def count_with_hangs(self, window: range) -> ResponseCounts:
        if self._hangs is None:
            return self.count(window)
        responses = self.count(window)
        hangs = self._hangs.count(window)
        return replace(
            merge_response_counts((responses, hangs)),
            total_errors=responses.total_errors + hangs.total_errors,
            has_hangs=hangs.errors > 0,
        )

    def record_speed(self, pattern: str, *, is_slow: bool) -> None:
        slowness = self.slowness.pop(pattern, 0) + (QUICK_RESPONSES_PER_SLOW if is_slow else -1)
        self.slowness[pattern] = min(max(slowness, 0), MAX_SLOWNESS)
        if len(self.slowness) > MAX_PATH_PATTERNS:
            del self.slowness[next(iter(self.slowness))]

    def add_visitor(
        self, at_s: int, client: str, *, has_failed: bool, stall: _StallKey | None
    ) -> None:
        known = self._visitors.pop(client, _Visitor())
        failed_s = at_s if has_failed else known.failed_s
        self._visitors[client] = _Visitor(at_s, failed_s, stall or known.stall)
        if len(self._visitors) > MAX_VISITORS:
            del self._visitors[next(iter(self._visitors))]

    def count_visitors(self, window: range, hangs: Container[_StallKey]) -> ResponseCounts:
        """Return only the clients of a period. `hangs` are the stalls that count as errors."""
        visitors = {
            client: (item.failed_s is not None and item.failed_s in window) or item.stall in hangs
            for client, item in self._visitors.items()
            if item.seen_s in window
        }
        return ResponseCounts(visitors=visitors)

    def add_stall(self, key: _StallKey, client: str) -> None:
        size, clients = self.stalls.get(key, _StallGroup())
        self.stalls[key] = _StallGroup(size + 1, tuple(sorted({*clients, client}))[:MIN_CLIENTS])
        if len(self.stalls) > MAX_STALL_GROUPS:
            del self.stalls[next(iter(self.stalls))]

    def list_stalls(self, window: range) -> list[tuple[_StallKey, _StallGroup]]:
        return [(key, group) for key, group in self.stalls.items() if key.at_s in window]

    def add_request(self, at_s: int) -> None:
        slot = at_s % RING_S
        if self._seconds[slot] != at_s:
            self._seconds[slot] = at_s
            self._requests[slot] = 0
            self._errors[slot] = 0
            self._dropped[slot] = 0
        self._requests[slot] += 1
        self._total_requests += 1
        self.last_request_s = at_s

    def mark_failed(self, at_s: int, entry: AccessLogEntry) -> None:
        """Mark the request that was just added as an error."""
        self._errors[at_s % RING_S] += 1
        self._dropped[at_s % RING_S] += is_dropped_by_service(entry.status, entry.why, entry.alloc)
        self._total_errors += 1
        self._failed_paths.append((at_s, _printable_path(entry.path)))
        if entry.status < 500:
            self._last_other_error_s = at_s
        clients = self._last_error_by_client
        clients.pop(entry.visitor, None)
        clients[entry.visitor] = at_s
        if len(clients) > MIN_CLIENTS:
            del clients[next(iter(clients))]

    def count(self, window: range) -> ResponseCounts:
        slots = [slot for slot, second in enumerate(self._seconds) if second in window]
        paths = Counter(path for at_s, path in self._failed_paths if at_s in window)
        return ResponseCounts(
            requests=sum(self._requests[slot] for slot in slots),
            errors=sum(self._errors[slot] for slot in slots),
            dropped=sum(self._dropped[slot] for slot in slots),
            clients=tuple(
                client for client, at_s in self._last_error_by_client.items() if at_s in window
            ),
            paths=tuple(paths.items()),
            total_requests=self._total_requests,
            total_errors=self._total_errors,
            has_other_errors=self._last_other_error_s in window,
        )


class RecentResponseCounter:
    """Counts the recent HTTP responses and errors of each allocation at one node's edge proxy.

    Times are seconds of that node's wall clock.
    """

    def __init__(self) -> None:
        self._by_alloc: OrderedDict[str, _AllocationResponses] = OrderedDict()
        self._hang_detectors: dict[str, HangDetector] = {}

    def record(self, at_s: int, entry: AccessLogEntry) -> None:
        """Count one request from the access log towards the allocation that it was sent to."""
        outcome = classify_request(entry)
        if outcome == "ignored":
            return
        responses = self._by_alloc.get(entry.alloc)
        if responses is None:
            responses = self._by_alloc[entry.alloc] = _AllocationResponses()
            if len(self._by_alloc) > MAX_ALLOCATIONS:
                self._by_alloc.popitem(last=False)
        self._by_alloc.move_to_end(entry.alloc)
        pattern = _path_pattern(entry.path)
        is_slow = entry.waited_ms >= MIN_STALL_MS
        if self._get_hang_detector(entry.service).is_hang(pattern, outcome, is_slow=is_slow):
            responses.add_hang(at_s, entry)
        else:  # A hang says nothing about the path's usual speed.
            responses.record_speed(pattern, is_slow=is_slow)
        is_stall = outcome in ("unanswered", "unfinished")
        stall = _StallKey(at_s, pattern, outcome == "unfinished") if is_stall else None
        responses.add_visitor(at_s, entry.visitor, has_failed=outcome == "failed", stall=stall)
        if stall:
            responses.add_stall(stall, entry.visitor)
            return
        responses.add_request(at_s)
        if outcome == "failed":
            responses.mark_failed(at_s, entry)

    def _get_hang_detector(self, service: str) -> HangDetector:
        detectors = self._hang_detectors
        detectors[service] = detectors.pop(service) if service in detectors else HangDetector()
        if len(detectors) > MAX_SERVICES:
            del detectors[next(iter(detectors))]
        return detectors[service]

    def report(self, query: ResponseCountsQuery, now_s: int) -> ResponseCountsReport:
        """Return the HTTP request and error counts of the new and old allocations that `query`
        names.
        """
        window = range(now_s - query.window_s + 1, now_s + 1)
        new = self._find(query.new_allocs)
        old = self._find(query.old_allocs)
        new_counts = merge_response_counts(responses.count(window) for responses in new)
        old_window = range(window.start - query.switch_age_s, window.stop)
        old_counts = merge_response_counts(responses.count(old_window) for responses in old)
        stalls = [stall for responses in new for stall in responses.list_stalls(window)]
        old_stalls = [key for responses in old for key in responses.stalls]
        has_stopped_responding = _is_silent(new_counts, (key for key, _ in stalls)) and not (
            old_stalls and _is_silent(old_counts, old_stalls)
        )
        long_polls = {key.pattern for key in old_stalls}
        hung = {
            key
            for key, _ in stalls
            if _was_quick(key.pattern, old)
            or (has_stopped_responding and key.pattern not in long_polls)
        }
        hangs = (_count_as_errors(key, group) for key, group in stalls if key in hung)
        visitors = (r.count_visitors(window, hung) for r in new if query.with_visitors)
        # Some clients abandon a quick path in any version, so the baseline counts those too.
        old_hangs = (
            _count_as_errors(key, group)
            for responses in old
            for key, group in responses.list_stalls(old_window)
            if _was_quick(key.pattern, old)
        )
        return ResponseCountsReport(
            new=merge_response_counts((new_counts, *hangs, *visitors)),
            old=merge_response_counts((old_counts, *old_hangs)),
            by_alloc={
                alloc: responses.count_with_hangs(window)
                for alloc, responses in self._by_alloc.items()
                if query.by_alloc
                and (responses.last_request_s in window or alloc in query.new_allocs)
            },
        )

    def _find(self, allocs: Iterable[str]) -> list[_AllocationResponses]:
        return [self._by_alloc[alloc] for alloc in allocs if alloc in self._by_alloc]


def _is_silent(counts: ResponseCounts, stalls: Iterable[_StallKey]) -> bool:
    """Return True if a version has neither served a request nor begun a response."""
    return counts.requests == counts.errors and not any(key.has_response for key in stalls)


def _was_quick(pattern: str, allocs: Iterable[_AllocationResponses]) -> bool:
    """Return True if the allocations have served a path, and responded quickly."""
    return {alloc.slowness[pattern] for alloc in allocs if pattern in alloc.slowness} == {0}


def _count_as_errors(key: _StallKey, group: _StallGroup) -> ResponseCounts:
    return ResponseCounts(
        requests=group.size,
        errors=group.size,
        clients=group.clients,
        paths=((_printable_path(key.pattern), group.size),),
        total_requests=group.size,
        has_other_errors=True,
    )


def _path_pattern(path: str) -> str:
    """Remove the query and replace IDs, so that `/orders/7?a=1` becomes `/orders/*`."""
    return _ID_SEGMENT_RE.sub("/*", path.partition("?")[0][:MAX_PATH_LENGTH])


def _printable_path(path: str) -> str:
    """Remove the query, which may hold secrets, and escape all but printable ASCII."""
    path = path.partition("?")[0][:MAX_PATH_LENGTH]
    return quote(path, safe=string.punctuation, errors="replace")[:MAX_PATH_LENGTH]
