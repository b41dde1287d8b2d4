"""Poll for conditions that set no event, such as those in other processes, and raise nodes' CPU
priority.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import time
from collections.abc import Callable
from pathlib import Path

NICE = -10
"""Gives nine times the CPU share of a normal process (sched(7))."""


def raise_priority(pid: int, nice: int = NICE) -> None:
    """Raise the CPU priority of a node that runs in its own session.

    A real node has its own machine. On a shared one it could start so slowly that it misses
    heartbeats and is considered down.
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, nice)
        # This is what counts if autogroups are enabled.
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def poll_interval_s(waited_s: float) -> float:
    """Return the delay before the next poll. It grows with the wait, since all tests share the
    machine.
    """
    return min(max(0.01, waited_s / 10), 0.5)


async def wait_until(
    condition: Callable[[], object], description: str = "", timeout_s: float = 60.0
) -> None:
    """Poll `condition`, which may be async, until it is true. Raises TimeoutError."""
    started = time.monotonic()
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            while not (await result if inspect.isawaitable(result := condition()) else result):
                await asyncio.sleep(poll_interval_s(time.monotonic() - started))
    except TimeoutError:
        if not deadline.expired():
            raise
        raise TimeoutError(f"not within {timeout_s:g} s: {description or condition}") from None
