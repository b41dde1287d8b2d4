"""Time that jumps: where a loop would wait for a timer alone, its clock is set to that timer.

Nothing else moves that clock, so what a test sees does not depend on how busy the machine is. Work
in the loop's threads is waited for, and takes no time. Sockets and other processes are not: whoever
has those needs the machine's time.
"""

from __future__ import annotations

import asyncio
from typing import Any

ROUND_S = 0.0001
"""What a round of the loop takes, so that what follows something is later."""


def let_time_jump() -> None:
    """For the rest of the running loop's life, which is the test's."""
    loop: Any = asyncio.get_running_loop()
    if "time" in vars(loop):
        return
    select, in_thread = loop._selector.select, loop.run_in_executor
    now_s, working = loop.time(), set[asyncio.Future[Any]]()

    def waited(timeout_s: float | None) -> Any:
        nonlocal now_s
        now_s += ROUND_S
        if timeout_s == 0:
            return select(0)
        if timeout_s is None or any(not one.done() for one in working):
            return select(None)
        found = select(0)
        if not found:
            now_s += timeout_s
        return found

    def counted(*work: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = in_thread(*work)
        working.add(future)
        future.add_done_callback(working.discard)
        return future

    loop.time, loop._selector.select, loop.run_in_executor = lambda: now_s, waited, counted
