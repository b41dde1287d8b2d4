"""An agent's newest term, on a disk that may lose unsynced data and directory entries."""

from __future__ import annotations

import contextlib
import os
import random
import stat
from collections.abc import Iterator
from pathlib import Path

from reconciler.executor.agent.server import LeaderTermStore


class PowerCutTermStore(LeaderTermStore):
    """The real term store on a real file, tracking which content could survive a power cut.

    A file's content is durable after it is synced, and its name after its directory is synced
    (POSIX).
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, timeout_s=None)  # real time must not affect a simulation
        self._file = path
        self._durable: bytes | None = (
            None  # content that survives any power cut; None means no file
        )
        self._possible: list[bytes | None] = []  # content that may survive instead

    def save(self, term: int) -> None:
        with _record_syncs() as synced:
            super().save(term)
        content = self._read_content()
        inode = self._file.stat().st_ino if self._file.exists() else 0
        if inode not in synced:
            content, synced = b"", []
        if synced[-1:] == [0]:
            self._durable, self._possible = content, []
        else:
            self._possible.append(content)

    def cut_power(self, rng: random.Random) -> None:
        """Replace the file with a random one of the contents that could survive."""
        survivor = rng.choice([self._durable, *self._possible]) if self._possible else self._durable
        self._possible, self._durable = [], survivor
        self._file.unlink(missing_ok=True)
        if survivor is not None:
            self._file.write_bytes(survivor)

    def _read_content(self) -> bytes | None:
        return self._file.read_bytes() if self._file.exists() else None


@contextlib.contextmanager
def _record_syncs() -> Iterator[list[int]]:
    """Yield a list that collects synced inodes in order, with 0 for a directory."""
    synced: list[int] = []
    sync = os.fsync

    def record_fsync(descriptor: int) -> None:
        status = os.fstat(descriptor)
        synced.append(0 if stat.S_ISDIR(status.st_mode) else status.st_ino)

    os.fsync = record_fsync
    try:
        yield synced
    finally:
        os.fsync = sync
