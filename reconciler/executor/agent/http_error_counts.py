"""Count the recent HTTP responses of each allocation at this node's edge, for `watch_errors`.

Every allocation is counted, because any of them may become the old version of a watched deploy.
"""

from __future__ import annotations

import string
from array import array
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from urllib.parse import quote

from reconciler.executor.rpc.peer_client import RpcMethod
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    MIN_CLIENTS,
    ResponseCounts,
    merge_response_counts,
)
from reconciler.versioned_structs import VersionedStruct

MAX_ALLOCATIONS = 5_000
"""Each takes about 2 KB, or 12 KB with errors. The one without traffic for longest is dropped."""
RING_S = ERROR_WINDOW_S + 15
"""An old allocation still finishes requests after the switch. They must not erase its window."""
PATH_SAMPLES = 50
MAX_PATH_LENGTH = 80
UNDELIVERED = ("connection_failure", "connection_timeout", "{overflow")
"""Envoy's response details for requests that never reached the container. These indicate a fault
of the network or a node; a container that stops listening is caught by its health check."""


class ResponseCountsQuery(VersionedStruct, frozen=True, kw_only=True):
    """A request for the HTTP request and error counts of a service's new and old allocations after
    a deploy.

    The time of the traffic switch is given as an age, so that the clocks of the nodes need not
    agree.
    """

    new_allocs: tuple[str, ...]
    old_allocs: tuple[str, ...]
    switch_age_s: int


class ResponseCountsReport(VersionedStruct, frozen=True, kw_only=True):
    """The HTTP request and error counts of a service's new and old versions, for comparison after a
    deploy.

    `new` covers the last minute, and `old` the last minute before the traffic switch.
    """

    new: ResponseCounts
    old: ResponseCounts


COUNT_RESPONSES = RpcMethod(
    "CountResponses", ResponseCountsQuery, ResponseCountsReport, streaming=False
)


class _AllocationResponses:
    """A ring buffer of one allocation's request and error counts per second.

    Only traffic overwrites it, so an idle allocation that is kept for a rollback keeps its history.
    """

    def __init__(self) -> None:
        self._seconds = array("q", [0]) * RING_S
        self._requests = array("I", [0]) * RING_S
        self._errors = array("I", [0]) * RING_S
        self._total_requests = 0
        self._last_error_by_client: dict[str, int] = {}
        self._failed_paths: deque[tuple[int, str]] = deque(maxlen=PATH_SAMPLES)

    def add_request(self, at_s: int) -> None:
        slot = at_s % RING_S
        if self._seconds[slot] != at_s:
            self._seconds[slot], self._requests[slot], self._errors[slot] = at_s, 0, 0
        self._requests[slot] += 1
        self._total_requests += 1

    def mark_failed(self, at_s: int, client: str, path: str) -> None:
        """Mark the request that was just added as an error."""
        self._errors[at_s % RING_S] += 1
        self._failed_paths.append((at_s, path))
        clients = self._last_error_by_client
        clients.pop(client, None)
        clients[client] = at_s
        if len(clients) > MIN_CLIENTS:
            del clients[next(iter(clients))]

    def count(self, window: range) -> ResponseCounts:
        slots = [slot for slot, second in enumerate(self._seconds) if second in window]
        paths = Counter(path for at_s, path in self._failed_paths if at_s in window)
        return ResponseCounts(
            requests=sum(self._requests[slot] for slot in slots),
            errors=sum(self._errors[slot] for slot in slots),
            clients=tuple(
                client for client, at_s in self._last_error_by_client.items() if at_s in window
            ),
            paths=tuple(paths.items()),
            total_requests=self._total_requests,
        )


class RecentResponseCounter:
    """Counts the recent HTTP responses and errors of each allocation at one node's edge proxy.

    Times are seconds of that node's wall clock.
    """

    def __init__(self) -> None:
        self._by_alloc: OrderedDict[str, _AllocationResponses] = OrderedDict()

    def record(
        self, at_s: int, *, alloc: str, status: int, client: str, path: str, details: str = ""
    ) -> None:
        """Count one HTTP response from the access log towards the allocation that served it.

        Skips the edge's own responses, such as maintenance pages (no `alloc`), abandoned requests
        (status 0), websockets (101), and requests that were never delivered.
        """
        failed = status >= 500
        if not alloc or status < 200 or (failed and any(text in details for text in UNDELIVERED)):
            return
        responses = self._by_alloc.get(alloc)
        if responses is None:
            responses = self._by_alloc[alloc] = _AllocationResponses()
            if len(self._by_alloc) > MAX_ALLOCATIONS:
                self._by_alloc.popitem(last=False)
        self._by_alloc.move_to_end(alloc)
        responses.add_request(at_s)
        if failed:
            responses.mark_failed(at_s, client, _printable_path(path))

    def report(self, query: ResponseCountsQuery, now_s: int) -> ResponseCountsReport:
        """Return the HTTP request and error counts of the new and old allocations that `query`
        names.
        """
        start_s = now_s - ERROR_WINDOW_S + 1
        return ResponseCountsReport(
            new=self._count(query.new_allocs, range(start_s, now_s + 1)),
            old=self._count(query.old_allocs, range(start_s - query.switch_age_s, now_s + 1)),
        )

    def _count(self, allocs: Iterable[str], window: range) -> ResponseCounts:
        return merge_response_counts(
            self._by_alloc[alloc].count(window) for alloc in allocs if alloc in self._by_alloc
        )


def _printable_path(path: str) -> str:
    """Remove the query, which may hold secrets, and escape all but printable ASCII."""
    path = path.partition("?")[0][:MAX_PATH_LENGTH]
    return quote(path, safe=string.punctuation, errors="replace")[:MAX_PATH_LENGTH]
