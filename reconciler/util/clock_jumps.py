"""The time by which old data expires. It follows a forward jump of the clock only after a day.

A clock that is wrong for a moment would otherwise delete history, previews, images and the last
copies of volumes, and no correction could bring them back.
"""

from __future__ import annotations

import time

JUMP_TOLERANCE_MS = 3_600_000
CONFIRMATION_MS = 86_400_000


class ClockJumpTracker:
    """Finds forward jumps in readings of the wall clock and of the time since boot."""

    def __init__(self, trusted_wall_ms: int, uptime_ms: int) -> None:
        self._trusted_boot_ms = self._boot_ms = trusted_wall_ms - uptime_ms
        self._jumped_at_ms = uptime_ms

    def measure_unconfirmed_jump_ms(self, wall_ms: int, uptime_ms: int) -> int:
        """Return how far the clock has jumped ahead, or 0 once it has stayed there for a day."""
        boot_ms = wall_ms - uptime_ms
        if abs(boot_ms - self._boot_ms) > JUMP_TOLERANCE_MS:
            self._boot_ms = boot_ms
            self._jumped_at_ms = uptime_ms
        if (
            boot_ms - self._trusted_boot_ms <= JUMP_TOLERANCE_MS
            or uptime_ms - self._jumped_at_ms >= CONFIRMATION_MS
        ):
            self._trusted_boot_ms = boot_ms
        return boot_ms - self._trusted_boot_ms


_system_tracker: ClockJumpTracker | None = None


def watch_system_clock(last_known_ms: int) -> None:
    """Start tracking the system's clock for this process.

    `last_known_ms` is the last time before the process started, or 0. A machine that was off for
    long looks like one that booted with a wrong clock, and so deletes nothing on its first day.
    """
    global _system_tracker  # noqa: PLW0603  # There is one system clock.
    wall_ms, uptime_ms = _read_system_clocks()
    _system_tracker = ClockJumpTracker(min(last_known_ms or wall_ms, wall_ms), uptime_ms)
    _system_tracker.measure_unconfirmed_jump_ms(wall_ms, uptime_ms)


def settled_time_ms(now_ms: int | None = None) -> int:
    """Return the current time, by default the system's, without an unconfirmed forward jump."""
    return (time.time_ns() // 1_000_000 if now_ms is None else now_ms) - unconfirmed_jump_ms()


def unconfirmed_jump_ms() -> int:
    """Return how far the system's clock has jumped ahead within the last day."""
    tracker = _system_tracker
    return tracker.measure_unconfirmed_jump_ms(*_read_system_clocks()) if tracker else 0


def _read_system_clocks() -> tuple[int, int]:
    # CLOCK_BOOTTIME also counts the time in which a machine is suspended. Only Linux has it.
    uptime_ns = time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return time.time_ns() // 1_000_000, uptime_ns // 1_000_000
