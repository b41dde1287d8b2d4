"""Virtual time: if the event loop would wait only for a timer, its clock jumps to that timer.

Nothing else moves the clock, so tests do not depend on machine load. Work in the loop's threads is
awaited and takes no virtual time. Sockets and other processes are not awaited, so tests that use
them need real time.
"""

from __future__ import annotations

import asyncio
from typing import Any

LOOP_ITERATION_S = 0.0001
"""The virtual duration of one loop iteration, so that consecutive events have increasing times."""


def enable_virtual_time() -> None:
    """Switch the running event loop to virtual time for the rest of the test."""
    loop: Any = asyncio.get_running_loop()
    if "time" in vars(loop):
        return
    select, in_thread = loop._selector.select, loop.run_in_executor
    now_s, pending_jobs = loop.time(), set[asyncio.Future[Any]]()

    def select_or_advance(timeout_s: float | None) -> Any:
        nonlocal now_s
        now_s += LOOP_ITERATION_S
        if timeout_s == 0:
            return select(0)
        if timeout_s is None or any(not job.done() for job in pending_jobs):
            return select(None)
        events = select(0)
        if not events:
            now_s += timeout_s
        return events

    def run_tracked(*work: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = in_thread(*work)
        pending_jobs.add(future)
        future.add_done_callback(pending_jobs.discard)
        return future

    def skip(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    # Since Python 3.12, this has a timeout, which would pass at once if the threads are still busy.
    shut_down_threads = loop.shutdown_default_executor
    loop.shutdown_default_executor = lambda _timeout_s=None: shut_down_threads()
    loop.skip_time = skip
    loop.time, loop._selector.select, loop.run_in_executor = (
        lambda: now_s,
        select_or_advance,
        run_tracked,
    )


def stall_virtual_time(seconds: float) -> None:
    """Advance virtual time without running anything, as if a callback had blocked the loop."""
    loop: Any = asyncio.get_running_loop()
    loop.skip_time(seconds)
