"""Injectable clocks: the real one, and a fake that tests advance manually."""

from __future__ import annotations

import time
from datetime import date
from functools import lru_cache
from typing import Protocol

EPOCH_ORDINAL = date(1970, 1, 1).toordinal()
MIN_DATE_MS, MAX_DATE_MS = -62_135_596_800_000, 253_402_300_799_999
"""The years 1 and 9999. A stored time beyond them is shown as the limit."""


def format_rfc3339(ms: int) -> str:
    """Format milliseconds since the Unix epoch as `2026-01-31T08:15:30.250Z`.

    A response may contain thousands of timestamps, mostly in the same few minutes. Caching the
    minute is three times as fast as using `datetime`.
    """
    minute, ms = divmod(min(max(ms, MIN_DATE_MS), MAX_DATE_MS), 60_000)
    return f"{_format_minute(minute)}{ms // 1000:02}.{ms % 1000:03}Z"


@lru_cache(1024)
def _format_minute(count: int) -> str:
    day, minute = divmod(count, 1440)
    return f"{date.fromordinal(EPOCH_ORDINAL + day)}T{minute // 60:02}:{minute % 60:02}:"


class Clock(Protocol):
    """A source of wall-clock time, for records, and monotonic time, for timeouts."""

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch."""
        ...

    def monotonic(self) -> float:
        """Return monotonic time in seconds, from an arbitrary origin."""
        ...


class RealClock:
    """The system's clocks."""

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch."""
        return time.time_ns() // 1_000_000

    def monotonic(self) -> float:
        """Return monotonic time in seconds."""
        return time.monotonic()


class FakeClock:
    """A clock that only moves when `advance` is called."""

    def __init__(self, wall_ms: int = 1_700_000_000_000) -> None:
        self._wall_ms = wall_ms
        self._monotonic = 0.0

    def wall_ms(self) -> int:
        """Return the simulated milliseconds since the Unix epoch."""
        return self._wall_ms + round(self._monotonic * 1000)

    def monotonic(self) -> float:
        """Return the total seconds advanced so far."""
        return self._monotonic

    def advance(self, seconds: float) -> None:
        """Advance both clocks by `seconds`."""
        self._monotonic += seconds
