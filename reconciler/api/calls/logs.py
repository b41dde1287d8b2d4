"""The API calls for container logs and access logs."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Query, Route, Stream
from reconciler.api.types.rows import LogRow

_Follow = Annotated[bool, Query("Keep streaming new lines")]
MAX_TAIL = 10_000
MAX_CONTEXT_LINES = 200
"""Enough for a long stack trace. A node holds this many lines of up to 16 KiB for each reader."""
_Since = Annotated[
    str, Query("Only lines newer than `10m` or an RFC 3339 time; lifts the default `tail`")
]


class LogCall(Stream[LogRow], frozen=True, kw_only=True):
    """A call that reads container logs."""

    follow: _Follow = False
    tail: Annotated[
        int | None, Query("Number of most recent matching lines per allocation", maximum=MAX_TAIL)
    ] = None
    since: _Since = ""
    previous: Annotated[
        bool, Query("Read the run that crashed, or the allocations that ended last")
    ] = False
    until: Annotated[str, Query("Only lines up to this time: `10m`, or an RFC 3339 timestamp")] = ""
    grep: Annotated[
        str, Query("Only lines that match this regular expression; `(?i)` ignores case")
    ] = ""
    before_context: Annotated[
        int | None,
        Query("Number of lines to add before each match of `grep`", maximum=MAX_CONTEXT_LINES),
    ] = None
    after_context: Annotated[
        int | None,
        Query("Number of lines to add after each match of `grep`", maximum=MAX_CONTEXT_LINES),
    ] = None


class StreamLogs(LogCall, frozen=True):
    """Stream the logs of a service, task, allocation or run."""

    route = Route("GET", "/v1/logs/{name}", role="read", streams="LogRow")
    name: str


class SearchLogs(LogCall, frozen=True):
    """Read the logs of several services, merged by time."""

    route = Route("GET", "/v1/logs", role="read", streams="LogRow")
    name: Annotated[
        tuple[str, ...], Query("A service, task, allocation or run; may be repeated")
    ] = ()
    project: Annotated[str, Query("All services and tasks of this project, instead of `name`")] = ""


class StreamAccessLog(Stream[LogRow], frozen=True):
    """Stream the ingress access logs of all nodes."""

    route = Route("GET", "/v1/access", role="read", streams="LogRow")
    service: Annotated[str, Query("Only requests to this service")] = ""
    follow: _Follow = False
    tail: Annotated[int | None, Query("Number of recent lines per node", maximum=MAX_TAIL)] = None
    since: _Since = ""
    status: Annotated[str, Query("Only responses with these statuses, such as `404,5xx`")] = ""
