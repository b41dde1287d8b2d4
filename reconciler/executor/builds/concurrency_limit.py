"""Limits how many builds run on a node at once, so that a hanging build does not block its fix."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Literal
from weakref import WeakValueDictionary

BuildKind = Literal["manual", "source", "preview"]

MAX_BUILDS: dict[BuildKind, int] = {"manual": 2, "source": 2, "preview": 1}
"""Each kind has its own slots, so commits cannot delay a hotfix, nor previews a commit. The numbers
are small because all builds of a node share one memory limit."""


class BuildConcurrencyLimiter:
    """Limits how many builds run at once on one node. The images of one deploy are built one after
    the other.
    """

    def __init__(self) -> None:
        self._slots = {kind: asyncio.Semaphore(count) for kind, count in MAX_BUILDS.items()}
        self._deploys: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def acquire(
        self, deploy: str, kind: BuildKind, on_wait: Callable[[], None]
    ) -> AsyncGenerator[None, None]:
        """Wait until the node's concurrency limit allows another build, and count this build for
        the duration of the block.

        `on_wait` is called first if the build has to wait.
        """
        lock = self._deploys.setdefault(deploy, asyncio.Lock())
        slots = self._slots[kind]
        if lock.locked() or slots.locked():
            on_wait()
        async with lock, slots:
            yield
