"""Time the polls of one source."""

from __future__ import annotations

import asyncio

MIN_REQUESTED_POLL_INTERVAL_S = 1.0
"""The minimum time between polls that webhooks trigger, so that replaying a webhook costs no more
than a short poll interval.
"""


class PollTimer:
    """Waits for a source's next poll. Setting `wake` ends the wait.

    `next_poll_ms` is the wall time at which the wait times out, or 0 before the first wait.
    """

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self.next_poll_ms = 0
        self._is_requested = False
        self._last_requested_at = float("-inf")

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
        self.next_poll_ms = now_ms + round(wait_s * 1000)
        try:
            # Not asyncio.wait_for: before Python 3.12 it drops a cancellation that coincides with
            # the wake-up, and a deposed leader would keep polling the source.
            async with asyncio.timeout(wait_s):
                await self.wake.wait()
        except TimeoutError:
            return
