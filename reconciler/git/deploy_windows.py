"""Tell when a deploy window is open. Pure.

A window is a cron expression that is matched against the wall clock of a time zone. When the clocks
go back, a repeated minute is open twice; when they go forward, a skipped minute never opens.
"""

from __future__ import annotations

from datetime import UTC, datetime

from reconciler.plan.tasks import load_time_zone, next_due_time_ms

MINUTE_MS = 60_000
MAX_CLOCK_SHIFT_MS = 3 * 3_600_000
MAX_SKIPPED_OPENINGS = 400
"""More than the minutes that clock changes skip in three years."""


def is_window_open(window: str, timezone: str, now_ms: int) -> bool:
    """Return True if the minute that contains `now_ms` belongs to the window."""
    wall_ms = now_ms + _utc_offset_ms(timezone, now_ms)
    minute_ms = wall_ms - wall_ms % MINUTE_MS
    return next_due_time_ms(window, "UTC", minute_ms - 1) == minute_ms


def remaining_open_ms(window: str, timezone: str, now_ms: int, limit_ms: int) -> int:
    """Return how much longer the window stays open, up to `limit_ms`; 0 if it is closed."""
    at_ms = now_ms
    while at_ms < now_ms + limit_ms and is_window_open(window, timezone, at_ms):
        at_ms += MINUTE_MS - at_ms % MINUTE_MS
    return min(at_ms - now_ms, limit_ms)


def next_opening_ms(window: str, timezone: str, now_ms: int) -> int:
    """Return the start of the window's next minute after `now_ms`, or 0 if there is none."""
    zone = load_time_zone(timezone)
    # Start earlier on the wall clock if it is about to go back.
    offset_ms = min(_utc_offset_ms(timezone, now_ms + ms) for ms in (0, MAX_CLOCK_SHIFT_MS))
    wall_ms, openings = now_ms + offset_ms, list[int]()
    for _ in range(MAX_SKIPPED_OPENINGS):
        wall_ms = next_due_time_ms(window, "UTC", wall_ms)
        if not wall_ms:
            break
        wall = datetime.fromtimestamp(wall_ms / 1000, UTC)
        first_ms, second_ms = (
            round(wall.replace(tzinfo=zone, fold=fold).timestamp() * 1000) for fold in (0, 1)
        )
        if first_ms <= second_ms:  # otherwise the clock skips this minute
            openings += [at_ms for at_ms in (first_ms, second_ms) if at_ms > now_ms]
            if first_ms > now_ms:
                break
    return min(openings, default=0)


def format_local_time(timezone: str, at_ms: int) -> str:
    """Format a time such as `Mon 2027-01-04 09:00 CET`."""
    return f"{datetime.fromtimestamp(at_ms / 1000, load_time_zone(timezone)):%a %Y-%m-%d %H:%M %Z}"


def _utc_offset_ms(timezone: str, at_ms: int) -> int:
    offset = datetime.fromtimestamp(at_ms // 1000, load_time_zone(timezone)).utcoffset()
    return round(offset.total_seconds() * 1000) if offset else 0
