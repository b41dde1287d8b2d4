"""Schedules for tests whose clock shows the real time of day."""

from reconciler.util.clock import RealClock


def find_distant_hour() -> int:
    """Return an hour of the day, in UTC, that does not come during a test."""
    return (RealClock().wall_ms() // 3_600_000 + 12) % 24
