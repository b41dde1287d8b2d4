"""asyncio helpers for waiting with a timeout, or for the first of several awaitables."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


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
