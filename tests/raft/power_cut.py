"""Work out what a real directory would hold after a power cut, from the system calls that sync it.

The simulated disk replaces `OsDisk`, so it cannot notice a missing system call. This module
assumes only what POSIX promises: `fsync` or `fdatasync` makes a file's contents durable, and
`fsync` of its directory makes its name durable.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest


class SyncedFiles:
    """The names and contents of a directory's files, as they were last synced."""

    def __init__(self, directory: Path, open_files: contextlib.ExitStack) -> None:
        self._directory = directory
        self._open_files = open_files
        self._inodes: dict[str, int] = {}
        self._contents: dict[int, bytes] = {}
        self._is_name_synced = False
        self._lock = threading.Lock()

    def record_sync(self, sync: Callable[[int], None], descriptor: int) -> None:
        sync(descriptor)
        link = Path(f"/proc/self/fd/{descriptor}")
        with self._lock:
            if link.readlink() == self._directory:
                files = (path for path in self._directory.iterdir() if path.is_file())
                self._inodes = {path.name: self._pin_inode(path) for path in files}
            elif link.readlink() == self._directory.parent:
                self._is_name_synced = self._directory.exists()
            elif link.readlink().parent == self._directory and link.is_file():
                self._contents[self._pin_inode(link)] = link.read_bytes()

    def _pin_inode(self, path: Path) -> int:
        """Return a file's inode number, and keep the file open so that no other file reuses it."""
        descriptor = os.open(path, os.O_RDONLY)
        self._open_files.callback(os.close, descriptor)
        return os.fstat(descriptor).st_ino

    def copy_survivors(self, destination: Path) -> Path:
        """Create a directory with only the data that is sure to survive a power cut now."""
        destination.mkdir(parents=True)
        with self._lock:
            for name, inode in self._inodes.items() if self._is_name_synced else ():
                (destination / name).write_bytes(self._contents.get(inode, b""))
        return destination


@contextlib.contextmanager
def recording_syncs(directory: Path) -> Iterator[SyncedFiles]:
    with contextlib.ExitStack() as open_files, pytest.MonkeyPatch.context() as patch:
        synced = SyncedFiles(directory.resolve(), open_files)
        for name in ("fsync", "fdatasync"):
            patch.setattr(os, name, functools.partial(synced.record_sync, getattr(os, name)))
        yield synced
