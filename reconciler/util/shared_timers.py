"""Timers that share one entry in the event loop's queue when they are due at the same time.

asyncio orders that queue with Python code, and keeps cancelled entries in it. With separate
timers, each health check would cost more the more containers a node has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

_groups: dict[tuple[asyncio.AbstractEventLoop, float], _TimerGroup] = {}


class _TimerGroup:
    """The pending timers of one event loop and due time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, due_at: float) -> None:
        self.callbacks: dict[SharedTimer, Callable[[], None]] = {}
        self._key = loop, due_at
        self._handle = loop.call_at(due_at, self._run_callbacks)
        _groups[self._key] = self

    def remove(self, timer: SharedTimer) -> None:
        if self.callbacks.pop(timer, None) and not self.callbacks:
            self._handle.cancel()
            del _groups[self._key]

    def _run_callbacks(self) -> None:
        del _groups[self._key]
        callbacks = self.callbacks
        self.callbacks = {}
        for callback in callbacks.values():
            callback()


class SharedTimer:
    """Calls `callback` at the loop time `due_at`. It must not raise or cancel another timer."""

    __slots__ = ("_group",)

    def __init__(
        self, loop: asyncio.AbstractEventLoop, due_at: float, callback: Callable[[], None]
    ) -> None:
        self._group = _groups.get((loop, due_at)) or _TimerGroup(loop, due_at)
        self._group.callbacks[self] = callback

    def cancel(self) -> None:
        """Cancel the call, unless it has already happened."""
        self._group.remove(self)


async def sleep_until(due_at: float) -> None:
    """Sleep until the loop time `due_at`, on one timer with all tasks that wait for that time."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not future.done():
            future.set_result(None)

    timer = SharedTimer(loop, due_at, wake)
    try:
        await future
    finally:
        timer.cancel()
