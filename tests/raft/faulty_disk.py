"""A real directory whose writes and syncs fail from the n-th operation until it is repaired."""

from __future__ import annotations

import os
from pathlib import Path

from reconciler.raft.disk import OsDisk, OsFile


class DiskFaults:
    """The fault schedule that a test controls. It persists when the directory is reopened."""

    def __init__(self) -> None:
        self.operations: list[str] = []
        self._fail_from: int | None = None
        self._errno = 0

    def fail_from(self, number: int, code: int) -> None:
        """Make operation `number` (counted from 0) and all later ones fail with errno `code`."""
        self._fail_from, self._errno = number, code

    def repair(self) -> None:
        self._fail_from = None

    def record_or_fail(self, name: str) -> None:
        self.operations.append(name)
        if self._fail_from is not None and len(self.operations) > self._fail_from:
            raise OSError(self._errno, os.strerror(self._errno))


class FaultyFile:
    def __init__(self, file: OsFile, faults: DiskFaults) -> None:
        self._file, self._faults = file, faults

    def write_at(self, offset: int, data: bytes) -> None:
        try:
            self._faults.record_or_fail("write")
        except OSError:
            self._file.write_at(offset, data[: len(data) // 2])
            raise
        self._file.write_at(offset, data)

    def preallocate(self, offset: int, length: int) -> None:
        self._faults.record_or_fail("reserve")
        self._file.preallocate(offset, length)

    def sync(self) -> None:
        self._faults.record_or_fail("sync")
        self._file.sync()

    def close(self) -> None:
        self._file.close()


class FaultyDisk:
    def __init__(self, directory: Path, faults: DiskFaults) -> None:
        self._disk, self._faults = OsDisk(directory), faults

    def read(self, name: str) -> bytes | None:
        return self._disk.read(name)

    def read_uncached(self, name: str) -> bytes | None:
        return self._disk.read_uncached(name)

    def create(self, name: str) -> FaultyFile:
        self._faults.record_or_fail("create")
        return FaultyFile(self._disk.create(name), self._faults)

    def open(self, name: str) -> FaultyFile:
        return FaultyFile(self._disk.open(name), self._faults)

    def rename(self, old: str, new: str) -> None:
        self._faults.record_or_fail("rename")
        self._disk.rename(old, new)

    def remove(self, name: str) -> None:
        self._disk.remove(name)

    def sync_directory(self) -> None:
        self._faults.record_or_fail("sync_directory")
        self._disk.sync_directory()

    def full_path_of(self, name: str) -> str:
        return self._disk.full_path_of(name)

    def close(self) -> None:
        self._disk.close()
