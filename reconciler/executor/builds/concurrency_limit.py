"""Limits how many builds run on a node at once, so that a hanging build does not block its fix."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Literal
from weakref import WeakValueDictionary

from reconciler.executor.builds.sandbox import BuildError

BuildKind = Literal["manual", "source", "preview"]
BuildWait = Literal["deploy", "slot", "repeat"]
"""A build waits for another image of its deploy, for a free slot, or for its repeat."""
WaitCallback = Callable[[BuildWait | None], None]
"""Receives the reason when a build begins to wait, and None when the wait ends."""

MAX_BUILDS: dict[BuildKind, int] = {"manual": 2, "source": 2, "preview": 1}
"""Each kind has its own slots, so commits cannot delay a hotfix, nor previews a commit. The numbers
are small because all builds of a node share one memory limit."""


class _Attempt:
    """One run of a build. It `is_over` once it has ended and, if killed, may be repeated."""

    def __init__(self) -> None:
        self.had_neighbour = False
        self.is_over = asyncio.Event()


class BuildConcurrencyLimiter:
    """Limits how many builds run at once on one node. The images of one deploy are built one after
    the other.
    """

    def __init__(self) -> None:
        self._slots = {kind: asyncio.Semaphore(count) for kind, count in MAX_BUILDS.items()}
        self._deploys: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._running: set[_Attempt] = set()
        self._repeat_lock = asyncio.Lock()

    async def run[T](
        self, deploy: str, kind: BuildKind, build: Callable[[], Awaitable[T]], on_wait: WaitCallback
    ) -> T:
        """Run a build in a free slot, and repeat it once if it runs out of memory beside another.

        The repeat waits for the builds that were running at the kill. If those are killed too, it
        also waits for the builds that they wait for. It takes no slot, so it delays no new build.
        """
        async with _acquire(self._deploys.setdefault(deploy, asyncio.Lock()), "deploy", on_wait):
            first = _Attempt()
            try:
                async with _acquire(self._slots[kind], "slot", on_wait):
                    with self._count_as_running(first):
                        return await build()
            except BuildError as error:
                if not (error.is_out_of_memory and first.had_neighbour):
                    raise
                on_wait("repeat")
                for neighbour in list(self._running):
                    await neighbour.is_over.wait()
            finally:
                first.is_over.set()
            async with self._repeat_lock:
                on_wait(None)
                return await self._repeat(build)

    async def _repeat[T](self, build: Callable[[], Awaitable[T]]) -> T:
        attempt = _Attempt()
        try:
            with self._count_as_running(attempt):
                return await build()
        except BuildError as error:
            if error.is_out_of_memory and attempt.had_neighbour:
                error.hint = "other builds on the node used memory too, so a retry may pass"
            raise
        finally:
            attempt.is_over.set()

    @contextmanager
    def _count_as_running(self, attempt: _Attempt) -> Iterator[None]:
        for other in self._running:
            other.had_neighbour = True
            attempt.had_neighbour = True
        self._running.add(attempt)
        try:
            yield
        finally:
            self._running.remove(attempt)


@asynccontextmanager
async def _acquire(
    lock: asyncio.Lock | asyncio.Semaphore, wait: BuildWait, on_wait: WaitCallback
) -> AsyncGenerator[None]:
    must_wait = lock.locked()
    if must_wait:
        on_wait(wait)
    async with lock:
        if must_wait:
            on_wait(None)
        yield
