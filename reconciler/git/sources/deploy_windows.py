"""Tell when a deploy window is open. Pure.

A window is one or more cron expressions, separated by semicolons, that are matched against the wall
clock of a time zone. When the clocks go back, a repeated minute is open twice; when they go
forward, a skipped minute never opens.

Unlike in a crontab, a day must match both the day of the month and the weekday: in a window, each
field is a restriction.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from functools import lru_cache
from typing import NamedTuple

from reconciler.language.cron import expand_schedule
from reconciler.plan.tasks import load_time_zone

MINUTE_MS = 60_000
MAX_CLOCK_SHIFT = timedelta(hours=3)
MAX_YEARS_BETWEEN_OPENINGS = 40
"""The longest time until 29 February falls on the same weekday again."""


class _Calendar(NamedTuple):
    """The values that each field of a cron expression matches. Sunday is 0."""

    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]

    def has_date(self, day: date) -> bool:
        return (
            day.month in self.months
            and day.day in self.days
            and day.isoweekday() % 7 in self.weekdays
        )

    def iter_minutes(self, start: datetime) -> Iterator[datetime]:
        """Yield the matching wall times from `start` on, which has no time zone."""
        for offset in range(MAX_YEARS_BETWEEN_OPENINGS * 366):
            day = start.date() + timedelta(days=offset)
            for hour in sorted(self.hours) if self.has_date(day) else ():
                for minute in sorted(self.minutes):
                    if (wall := datetime.combine(day, time(hour, minute))) >= start:
                        yield wall


@lru_cache(maxsize=256)
def _parse_window(window: str) -> tuple[_Calendar, ...]:
    return tuple(
        _Calendar(*expand_schedule(schedule, last_weekday=7)) for schedule in window.split(";")
    )


def is_window_open(window: str, timezone: str, now_ms: int) -> bool:
    """Return True if the minute that contains `now_ms` belongs to the window."""
    wall = datetime.fromtimestamp(now_ms // 1000, load_time_zone(timezone))
    return any(
        calendar.has_date(wall) and wall.hour in calendar.hours and wall.minute in calendar.minutes
        for calendar in _parse_window(window)
    )


def remaining_open_ms(window: str, timezone: str, now_ms: int, limit_ms: int) -> int:
    """Return how much longer the window stays open, up to `limit_ms`; 0 if it is closed."""
    at_ms = now_ms
    while at_ms < now_ms + limit_ms and is_window_open(window, timezone, at_ms):
        at_ms += MINUTE_MS - at_ms % MINUTE_MS
    return min(at_ms - now_ms, limit_ms)


def next_opening_ms(window: str, timezone: str, now_ms: int) -> int:
    """Return the start of the window's next minute after `now_ms`, or 0 if there is none."""
    zone = load_time_zone(timezone)
    # Start earlier on the wall clock, which may be about to go back.
    start = datetime.fromtimestamp(now_ms // 1000, zone).replace(tzinfo=None) - MAX_CLOCK_SHIFT
    openings: list[int] = []
    for calendar in _parse_window(window):
        for wall in calendar.iter_minutes(start):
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
