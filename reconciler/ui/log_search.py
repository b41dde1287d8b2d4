"""Reads container logs for the web UI, with limits on time and memory."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import aclosing

import msgspec
from msgspec.structs import replace

from reconciler.api.calls.logs import SearchLogs
from reconciler.api.sse import SseDecoder
from reconciler.api.types.rows import LogRow
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient

MAX_LINES = 1_000
"""The newest lines that a page shows. More would make the browser slow."""
MAX_LINE_CHARS = 4_000
SEARCH_TIMEOUT_S = 15.0


class LogSearchResult(msgspec.Struct, kw_only=True):
    """The result of a container log search: the newest matching lines, oldest first, and the error
    if the search failed.

    If `truncated` is set, older lines may match too.
    """

    lines: deque[LogRow] = msgspec.field(default_factory=lambda: deque(maxlen=MAX_LINES))
    error: ApiResponseError | None = None

    @property
    def truncated(self) -> bool:
        """Return whether a finished search reached the limit of lines."""
        return self.error is None and len(self.lines) == MAX_LINES


async def search_logs(
    api: InProcessApiClient, names: list[str], *, grep: str = "", since: str = "", until: str = ""
) -> LogSearchResult:
    """Search the logs of services, tasks, allocations or runs.

    A rejected or slow search is reported in the result, so that the page keeps the user's input.
    """
    call = SearchLogs(name=tuple(names), tail=MAX_LINES, grep=grep, since=since, until=until)
    if not api.stale:
        result = await _read_logs(api, call, stale=False)
        if result.error is None or result.error.status != 404:
            return result
    # There is no leader, or it may run an older version without this call.
    return await _read_logs(api, call, stale=True)


async def _read_logs(api: InProcessApiClient, call: SearchLogs, *, stale: bool) -> LogSearchResult:
    result, decoder = LogSearchResult(), SseDecoder()
    try:
        async with (
            asyncio.timeout(SEARCH_TIMEOUT_S),
            aclosing(api.stream(call, stale=stale, check=True)) as chunks,
        ):
            async for chunk in chunks:
                events = (message.data for message in decoder.feed(chunk) if message.event == "log")
                result.lines.extend(map(_shorten_line, call.decode_events(events)))
    except ApiResponseError as error:
        if error.status == 401:
            raise
        result.error = error
    except TimeoutError:
        result.error = ApiResponseError(
            503,
            f"the search did not finish within {SEARCH_TIMEOUT_S:.0f} s",
            "choose fewer services or a shorter period, or use mill logs",
        )
    return result


def _shorten_line(row: LogRow) -> LogRow:
    if (excess := len(row.line) - MAX_LINE_CHARS) > 0:
        return replace(row, line=f"{row.line[:MAX_LINE_CHARS]}… ({excess} more characters)")
    return row
