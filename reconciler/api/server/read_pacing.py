"""Spread a burst of read requests over iterations of the event loop.

The loop runs everything that is ready before it polls again. With hundreds of readers, each step of
a probe, a deploy or a heartbeat would wait for all of them.
"""

from __future__ import annotations

import asyncio

MAX_READS_PER_ITERATION = 8
"""A read takes a few milliseconds."""


class ReadPacer:
    """Starts at most MAX_READS_PER_ITERATION reads in one loop iteration, in order of arrival."""

    def __init__(self) -> None:
        self._turns = asyncio.Semaphore(MAX_READS_PER_ITERATION)

    async def wait_for_turn(self) -> None:
        """Return at once, unless other reads have used up this iteration."""
        await self._turns.acquire()
        asyncio.get_running_loop().call_soon(self._turns.release)
