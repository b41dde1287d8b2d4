"""Time the polls of sources."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reconciler.fsm.state_records import Source
from reconciler.git.sources.sync_decisions import next_poll_delay_s

MIN_REQUESTED_POLL_INTERVAL_S = 1.0
"""The minimum time between polls that webhooks trigger, so that replaying a webhook costs no more
than a short poll interval.
"""
MAX_SCHEDULED_URLS = 4_096
MIN_POLL_DELAY_S = 0.001
"""A timer may fire slightly early, which must not repeat its poll."""


class PollSchedule:
    """Lets the polls of one repository coincide, so that they share a request.

    Each URL has a start time and a jitter. Its sources poll at the multiples of their intervals.
    `chance` returns random numbers in [0, 1).
    """

    def __init__(self, chance: Callable[[], float]) -> None:
        self._random = chance
        self._start_and_jitter: dict[str, tuple[float, float]] = {}

    def next_poll_at(self, source: Source | None, failed_polls: int, retry_after_s: float) -> float:
        """Return the event loop's time of a source's next poll."""
        url, poll_ms = (source.url, source.poll_ms) if source else ("", 10_000)
        if len(self._start_and_jitter) > MAX_SCHEDULED_URLS:
            self._start_and_jitter.clear()
        now = asyncio.get_running_loop().time()
        started_at, jitter = self._start_and_jitter.setdefault(url, (now, self._random()))
        delay_s = next_poll_delay_s(poll_ms, failed_polls, jitter, retry_after_s)
        if failed_polls or retry_after_s:
            return now + delay_s
        return started_at + ((now + MIN_POLL_DELAY_S - started_at) // delay_s + 1) * delay_s


class PollTimer:
    """Waits for a source's next poll. Setting `wake` ends the wait."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self._timeout_ms = 0
        self._is_requested = False
        self._last_requested_at = float("-inf")

    @property
    def next_poll_ms(self) -> int:
        """The wall time of the next regular poll, or 0 if the source's status may be outdated.

        That is the case until the first poll has ended, and while an extra poll is due or running.
        """
        return 0 if self._is_requested or self.wake.is_set() else self._timeout_ms

    def begin_poll(self) -> None:
        """Clear `wake`, because a poll begins. If it was set, `next_poll_ms` stays 0 until that
        poll has ended.
        """
        self._timeout_ms = self.next_poll_ms
        self.wake.clear()

    def request_poll(self) -> None:
        """End the wait soon. Requests are coalesced, and MIN_REQUESTED_POLL_INTERVAL_S apart."""
        if not self._is_requested:
            self._is_requested = True
            due_at = self._last_requested_at + MIN_REQUESTED_POLL_INTERVAL_S
            asyncio.get_running_loop().call_at(due_at, self._trigger_requested_poll)

    def _trigger_requested_poll(self) -> None:
        self._is_requested, self._last_requested_at = False, asyncio.get_running_loop().time()
        self.wake.set()

    async def wait(self, wait_s: float, now_ms: int) -> None:
        """Wait for `wait_s`, or until `wake` is set."""
        self._timeout_ms = now_ms + round(wait_s * 1000)
        try:
            await asyncio.wait_for(self.wake.wait(), wait_s)
        except TimeoutError:
            return
