"""asyncio helpers for waiting with a timeout, for one of several results, or for a thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future


async def completes_within(timeout_s: float, awaitable: Awaitable[object]) -> bool:
    """Return True if `awaitable` completes within `timeout_s`; otherwise cancel it."""
    try:
        async with asyncio.timeout(timeout_s):
            await awaitable
    except TimeoutError:
        return False
    return True


async def wait_for_first_completed(
    *awaitables: Awaitable[object], timeout_s: float | None = None
) -> None:
    """Wait until one awaitable completes or `timeout_s` passes, then cancel the rest."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()


async def call_in_daemon_thread[T](call: Callable[[], T]) -> T:
    """Run a blocking call that may never return. A cancellation leaves its thread behind.

    The event loop's executor is not used: such calls could occupy all of its few threads, and
    shutdown would wait for them.
    """
    future: Future[T] = Future()

    def work() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(call())
            except BaseException as error:  # noqa: BLE001  # re-raised in the awaiting task
                future.set_exception(error)

    threading.Thread(target=work, name="blocking-call", daemon=True).start()
    return await asyncio.wrap_future(future)
