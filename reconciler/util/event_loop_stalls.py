"""Time limits for other processes that do not count the time in which this process was too busy.

A stalled event loop neither sends requests nor reads responses, so a plain timeout would blame the
other side.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

TIMEOUT_STEPS = 50
"""The minimum number of loop iterations within a timeout. An HTTP request takes about eight."""
STALL_CHECK_INTERVAL_S = 0.25
MIN_STALL_S = 0.05


@asynccontextmanager
async def timeout_excluding_stalls(timeout_s: float) -> AsyncIterator[None]:
    """Raise TimeoutError like `asyncio.timeout`, but later by the time that the loop stalled."""
    loop, step_s = asyncio.get_running_loop(), timeout_s / TIMEOUT_STEPS
    timer: asyncio.TimerHandle

    def take_step(remaining: int, due_at: float) -> None:
        nonlocal timer
        if not remaining:
            timeout.reschedule(loop.time())
            return
        # Make up for the timer's own imprecision, but not for a stall.
        due_at = max(due_at + step_s, loop.time() + step_s / 2)
        timer = loop.call_at(due_at, take_step, remaining - 1, due_at)

    async with asyncio.timeout(None) as timeout:
        first_due_at = loop.time() + step_s
        timer = loop.call_at(first_due_at, take_step, TIMEOUT_STEPS - 1, first_due_at)
        try:
            yield
        finally:
            timer.cancel()


class StallMeter:
    """Sums the event loop's stalls while `run` is active."""

    def __init__(self) -> None:
        self._past_stalls_s = 0.0
        self._due_at: float | None = None

    @property
    def stalled_s(self) -> float:
        """The total so far, including a stall that has only just ended."""
        late_s = 0.0 if self._due_at is None else asyncio.get_running_loop().time() - self._due_at
        return self._past_stalls_s + (late_s if late_s > MIN_STALL_S else 0.0)

    async def run(self) -> None:
        """Measure until cancelled."""
        try:
            while True:
                self._due_at = asyncio.get_running_loop().time() + STALL_CHECK_INTERVAL_S
                await asyncio.sleep(STALL_CHECK_INTERVAL_S)
                self._past_stalls_s = self.stalled_s
        finally:
            self._due_at = None
