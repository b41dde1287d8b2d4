"""Sync the files that tell a node what it may start after a power cut, if it then has no leader."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import structlog

from reconciler.ledger.last_known_state import AppliedPosition

log = structlog.get_logger()

SYNC_DELAY_S = 1.0
"""The applied position is synced this long after it changed, so that a deploy's entries share one
sync. After a power cut within that time, the node acts as if it had been cut off that much earlier.
"""


class RestartRecordSyncer:
    """Syncs the applied position, and the directory of start requests with its stop marks."""

    def __init__(self, position: AppliedPosition, requests_dir: Path) -> None:
        self._position = position
        self._requests_dir = requests_dir

    async def run(self) -> None:
        while True:
            await self._position.changed.wait()
            await asyncio.sleep(SYNC_DELAY_S)
            self._position.changed.clear()
            await self.sync_paths(self._position.path, self._requests_dir)

    async def sync_stop_mark(self, alloc: str) -> None:
        """Make it durable that an allocation must stop, and the state that has its successor.

        Call this before the container is signalled. The saved state may lag behind the leader's
        requests, so a node without a leader would otherwise start the container again.
        """
        await self.sync_paths(self._requests_dir / alloc, self._position.path)

    async def sync_paths(self, *paths: Path) -> None:
        """Sync files and directories. Failures are only logged: they must not block a stop."""
        await asyncio.to_thread(_sync_paths, paths)


def _sync_paths(paths: tuple[Path, ...]) -> None:
    for path in paths:
        try:
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        except FileNotFoundError:
            continue
        except OSError as error:
            log.warning("restart_record_not_synced", path=str(path), reason=str(error))
