"""The Raft log's file system interface, which tests and simulations can replace.

Nothing is retried. After a failed write or sync the disk's contents are unknown (the kernel may
have dropped the dirty pages), so the caller must close its files. `disk_and_quorum_recovery.py`
reopens them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Protocol

from reconciler.raft.errors import DiskFailedError, LogFailedError
from reconciler.util.files import sync_directory


class DiskFile(Protocol):
    """The interface of one open file in the Raft log directory, which tests can replace. All
    methods raise OSError.
    """

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data` to the file at `offset`. It is durable only after `sync`."""
        ...

    def preallocate(self, offset: int, length: int) -> None:
        """Preallocate a zero-filled range, so that later syncs do not update metadata."""
        ...

    def sync(self) -> None:
        """Block until everything written is durable."""
        ...

    def close(self) -> None:
        """Close the file without syncing it."""
        ...


class Disk(Protocol):
    """A directory of Raft files. All methods raise OSError."""

    def read(self, name: str) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        ...

    def read_uncached(self, name: str) -> bytes | None:
        """Read the file from disk, first dropping its clean pages from the page cache."""
        ...

    def create(self, name: str) -> DiskFile:
        """Create an empty file, replacing any existing file of that name."""
        ...

    def open(self, name: str) -> DiskFile:
        """Open an existing file for writing."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing it. Durable only after `sync_directory`."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        ...

    def sync_directory(self) -> None:
        """Block until the directory entries are durable."""
        ...

    def full_path_of(self, name: str) -> str:
        """Return the file's full path, for use in messages."""
        ...


def replace_file_atomically(disk: Disk, name: str, parts: Iterable[bytes]) -> int:
    """Atomically replace the contents of the file `name` and return the new size.

    Writes and syncs a temporary file, renames it and syncs the directory, so the old contents
    remain until the new ones are durable.
    """
    temp_name = f"{name}.new"
    offset = 0
    try:
        file = disk.create(temp_name)
        try:
            for part in parts:
                file.write_at(offset, part)
                offset += len(part)
            file.sync()
        finally:
            file.close()
    except OSError:
        # A partial file must not keep a full disk full. Report the original error.
        with contextlib.suppress(OSError):
            disk.remove(temp_name)
        raise
    disk.rename(temp_name, name)
    disk.sync_directory()
    return offset


class OsFile:
    """A `DiskFile` backed by a file descriptor."""

    def __init__(self, path: Path, flags: int) -> None:
        self._fd = os.open(path, flags | os.O_CLOEXEC, 0o600)

    def write_at(self, offset: int, data: bytes) -> None:
        """Write all of `data`, continuing after short writes."""
        view = memoryview(data)
        while view:
            written = os.pwrite(self._fd, view, offset)
            view = view[written:]
            offset += written

    def preallocate(self, offset: int, length: int) -> None:
        """Preallocate `length` bytes of the file at `offset`, and make the new file length durable
        immediately.
        """
        os.posix_fallocate(self._fd, offset, length)
        os.fsync(self._fd)

    def sync(self) -> None:
        """Flush the data and the file length with fdatasync(2)."""
        os.fdatasync(self._fd)

    def close(self) -> None:
        os.close(self._fd)


class OsDisk:
    """A real directory, accessible only to root and locked by one process at a time."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not (directory / "lock").exists():
                sync_directory(directory.parent)  # or a power failure may lose the new directory
            self._lock_fd = os.open(
                directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
        except OSError as error:
            raise DiskFailedError(
                "cannot open the Raft log directory", error, str(directory)
            ) from error
        try:
            fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._lock_fd)
            raise LogFailedError(
                "the Raft log is locked by another process",
                at=str(directory),
                hint="stop the other agent first",
            ) from error

    def read(self, name: str) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""
        try:
            return (self._directory / name).read_bytes()
        except FileNotFoundError:
            return None

    def read_uncached(self, name: str) -> bytes | None:
        """Read the file from disk. Dirty pages still come from the cache (posix_fadvise(2))."""
        with contextlib.suppress(FileNotFoundError):
            fd = os.open(self._directory / name, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            finally:
                os.close(fd)
        return self.read(name)

    def create(self, name: str) -> OsFile:
        return OsFile(self._directory / name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)

    def open(self, name: str) -> OsFile:
        return OsFile(self._directory / name, os.O_RDWR)

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically within the directory (rename(2))."""
        os.replace(self._directory / old, self._directory / new)

    def remove(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)

    def sync_directory(self) -> None:
        """Fsync the directory; otherwise a power failure may undo a rename."""
        sync_directory(self._directory)

    def full_path_of(self, name: str) -> str:
        """Return the file's full path, for use in messages."""
        return str(self._directory / name)

    def close(self) -> None:
        """Release the directory lock."""
        os.close(self._lock_fd)
