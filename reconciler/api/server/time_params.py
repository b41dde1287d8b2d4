"""Parse the times by which logs and audit records are selected."""

from __future__ import annotations

from datetime import UTC, datetime

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import InvalidQueryError, parse_bounded_duration_ms


def format_log_timestamp(time_ms: int) -> str:
    return responses.format_rfc3339(max(time_ms, 0)).removesuffix("Z")


def parse_time_param(text: str, now_ms: int, parameter: str = "since") -> str:
    """Convert a duration ago, such as `10m`, or an RFC 3339 time to a string that is comparable
    with log timestamps. Return "" for empty input.
    """
    if not text:
        return ""
    ago_ms = parse_bounded_duration_ms(text)
    if ago_ms is not None:
        return format_log_timestamp(now_ms - ago_ms)
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is not None:
            return parsed.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")
    except ValueError, OverflowError:
        pass
    raise InvalidQueryError(
        f"invalid value for {parameter}: {text[:40]!r}",
        hint="use a duration such as 10m or 1h30m, or a time such as 2026-01-31T08:15:00Z",
    )
