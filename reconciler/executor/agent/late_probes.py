"""Tell a busy container from a frozen one, by waiting for its HTTP probes beyond their timeout.

A probe waits in the same queue as the clients' requests. Several probes stay open at once, so their
responses keep arriving, however long that queue is. Each may block one of the program's threads.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial

from reconciler.executor.agent.health_probes import ProbeResult
from reconciler.executor.rpc.messages import ProbeConfig

MAX_WAIT_S = 150.0
"""No client waits for a longer queue."""
MIN_SPACING_S = 5.0
"""The least time between two probes that stay open. It limits them to about 30 per container."""
UNANSWERED_PAUSE_S = 45.0
"""A container that has been healthy gets no second probe for this long while one is unanswered."""
RECENT_PROBES, MIN_RECENT_S = 4, 20.0
"""A late response counts for this many probes. They arrive further apart while a queue grows."""


class LateProbeTracker:
    """Keeps one container's probes open after their timeout, and remembers their responses.

    `on_late_response` is called after each response that arrives late.
    """

    def __init__(
        self, probe: ProbeConfig, now: Callable[[], float], on_late_response: Callable[[], None]
    ) -> None:
        self._now = now
        self._on_late_response = on_late_response
        self._needs_several_passes = probe.healthy > 1
        period_s = (probe.interval_ms + probe.timeout_ms) / 1000
        self._recent_s = max(MIN_RECENT_S, RECENT_PROBES * period_s)
        self._open_since: dict[asyncio.Task[ProbeResult], float] = {}
        self._has_timely_response = False
        self._responds_until = -math.inf
        self._has_passed_late = False
        self._newest: asyncio.Task[ProbeResult] | None = None
        self._sent_at = -math.inf
        self.has_been_healthy = False

    @property
    def responds(self) -> bool:
        """Whether the last probe got a response in time, or a recent one got a late response."""
        return self._has_timely_response or self._now() < self._responds_until

    @property
    def is_busy(self) -> bool:
        """Whether the probes time out, but the newest late response is recent and has passed."""
        return self._has_passed_late and self.responds

    async def run(self, probing: Coroutine[None, None, ProbeResult]) -> ProbeResult:
        """Return the result of a probe. If the caller cancels this wait, the probe continues.

        If no probe may be sent, this waits until the caller's timeout, which counts as a failure.
        """
        is_unanswered = self._newest in self._open_since
        is_recent = self._now() - self._sent_at < UNANSWERED_PAUSE_S
        if self.has_been_healthy and is_unanswered and is_recent:
            probing.close()
            await asyncio.Event().wait()
        task = self._newest = asyncio.create_task(probing)
        self._sent_at = self._now()
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:
            self._has_timely_response = False
            self._keep_open(task)
            raise
        was_busy = self.is_busy
        self.reset()
        result = task.result()
        self._has_timely_response = result.has_response
        if was_busy and result.passed and self._needs_several_passes:
            self._has_passed_late = True  # one pass must not cost it its traffic
        return result

    def reset(self) -> None:
        """Close the open probes, and forget all responses."""
        while self._open_since:
            self._open_since.popitem()[0].cancel()
        self._has_timely_response = self._has_passed_late = False
        self._responds_until = -math.inf

    def _keep_open(self, task: asyncio.Task[ProbeResult]) -> None:
        now = self._now()
        task.add_done_callback(partial(self._record_late_result, self._sent_at))
        for other, since in self._open_since.items():
            if now - since > MAX_WAIT_S:
                other.cancel()
        if now - max(self._open_since.values(), default=-math.inf) < MIN_SPACING_S:
            task.cancel()
        else:
            self._open_since[task] = now

    def _record_late_result(self, sent_at: float, task: asyncio.Task[ProbeResult]) -> None:
        was_open = self._open_since.pop(task, None) is not None
        if task.cancelled() or task.exception() or not was_open:
            return
        if task.result().has_response:
            # The next probe was held back for as long as this one took.
            pause_s = min(self._now() - sent_at, UNANSWERED_PAUSE_S) if self.has_been_healthy else 0
            self._responds_until = self._now() + self._recent_s + pause_s
            self._has_passed_late = task.result().passed
            self._on_late_response()
