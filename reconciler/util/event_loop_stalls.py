"""Time limits for other processes that do not count the time in which this process was too busy.

A stalled event loop neither sends requests nor reads responses, so a plain timeout would blame the
other side.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractAsyncContextManager
from types import TracebackType

from reconciler.util.shared_timers import SharedTimer

TIMEOUT_STEPS = 50
"""The minimum number of loop iterations within a timeout. An HTTP request takes about eight."""
STALL_CHECK_INTERVAL_S = 0.25
MIN_STALL_S = 0.05


def timeout_excluding_stalls(timeout_s: float) -> AbstractAsyncContextManager[None, None]:
    """Raise TimeoutError like `asyncio.timeout`, but later by the time that the loop stalled."""
    return _SteppedTimeout(timeout_s)


class _SteppedTimeout:
    """A timeout that expires after TIMEOUT_STEPS timers in a row."""

    def __init__(self, timeout_s: float) -> None:
        self._step_s = timeout_s / TIMEOUT_STEPS
        self._remaining_steps = TIMEOUT_STEPS
        self._timeout = asyncio.Timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._loop = asyncio.get_running_loop()
        self._due_at = self._loop.time() + self._step_s
        # Most operations end within the first step, so those that start together share its timer.
        self._timer: SharedTimer | asyncio.TimerHandle = SharedTimer(
            self._loop, round(self._due_at, 2), self._take_step
        )

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._timer.cancel()
        await self._timeout.__aexit__(kind, error, trace)

    def _take_step(self) -> None:
        self._remaining_steps -= 1
        if not self._remaining_steps:
            self._timeout.reschedule(self._loop.time())
            return
        # Make up for the timer's own imprecision, but not for a stall.
        self._due_at = max(self._due_at + self._step_s, self._loop.time() + self._step_s / 2)
        self._timer = self._loop.call_at(self._due_at, self._take_step)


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
