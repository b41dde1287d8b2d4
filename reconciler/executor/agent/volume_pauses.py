"""Keep containers from starting or stopping on a volume while a backup has paused it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection
from typing import NamedTuple


class _Pause(NamedTuple):
    ended: asyncio.Event
    on_delay: Callable[[], None]


class VolumePauses:
    """The paused volumes of one node, by the names of their directories."""

    def __init__(self) -> None:
        self._pauses: dict[str, _Pause] = {}

    @contextlib.asynccontextmanager
    async def hold(self, folder: str, on_delay: Callable[[], None]) -> AsyncIterator[None]:
        """Mark a volume as paused for the block. Call `on_delay` if a container has to wait."""
        await self.wait_for_thaw([folder])
        self._pauses[folder] = _Pause(asyncio.Event(), on_delay)
        try:
            yield
        finally:
            self._pauses.pop(folder).ended.set()

    def is_any_paused(self, folders: Collection[str]) -> bool:
        return not self._pauses.keys().isdisjoint(folders)

    async def wait_for_thaw(self, folders: Collection[str]) -> None:
        while pauses := [self._pauses[name] for name in folders if name in self._pauses]:
            for pause in pauses:
                pause.on_delay()
            await pauses[0].ended.wait()
