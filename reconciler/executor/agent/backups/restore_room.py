"""Keep restores and tests of backups out of the disk's reserve, which the services need."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from reconciler.errors import MillError
from reconciler.executor.storage.disk_usage import measure_free_bytes
from reconciler.executor.storage.mount_table import find_file_system
from reconciler.util.disk_limits import DISK_RESERVE_DIVISOR, compute_disk_reserve_bytes
from reconciler.util.sizes import format_approximate_size

POLL_INTERVAL_S = 0.02
"""A fast disk writes 40 MB in this time, which is less than the reserve of the smallest disk."""
_NO_ROOM = "no space left on this node's disk for a restored copy"
_HINT = (
    "the volume is unchanged: free disk space, move the volume to a larger node, or see "
    "docs/reference/backups.md#if-the-disk-has-no-room-for-the-restored-copy"
)


class NoRoomForRestoreError(MillError):
    """The node's disk cannot hold a restored copy. This says nothing about the backup."""

    problem_type = "no-room-for-restore"


class RestoreRoomGuard:
    """Shares the free space of the disk of `directory` among this node's restores."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._claimed_bytes = 0
        self._released = asyncio.Event()

    async def run[T](
        self, restore: Callable[[], Awaitable[T]], min_bytes: int, scratch_dir: Path
    ) -> T:
        """Run a restore that writes at least `min_bytes`, and temporary files to the disk of
        `scratch_dir`.

        Raises NoRoomForRestoreError if the data cannot fit, or once a disk reaches its reserve.
        """
        await self.wait_for_room(min_bytes)
        watched = [self._directory]
        with contextlib.suppress(FileNotFoundError):
            if not describe_shortage([scratch_dir]):
                watched.append(scratch_dir)
        self._claimed_bytes += min_bytes
        task = asyncio.ensure_future(restore())
        try:
            while not task.done():
                await asyncio.wait({task}, timeout=POLL_INTERVAL_S)
                if shortage := await asyncio.to_thread(describe_shortage, watched):
                    raise NoRoomForRestoreError(f"{_NO_ROOM}: {shortage}", hint=_HINT)
            return task.result()
        finally:
            self._claimed_bytes -= min_bytes
            self._released.set()
            self._released = asyncio.Event()
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait for the restores that may need the same space. restic allocates a large file at
        once, so it could not be stopped in time.

        Raises NoRoomForRestoreError if the data cannot fit.
        """
        if find_file_system(self._directory).type == "zfs":
            return  # it compresses files, so their size proves nothing
        while size_bytes:
            released = self._released
            free_bytes = await asyncio.to_thread(measure_free_bytes, self._directory)
            if released.is_set():
                continue
            reserve_bytes = get_reserve_bytes(os.statvfs(self._directory))
            if size_bytes + self._claimed_bytes <= free_bytes - reserve_bytes:
                return
            if not self._claimed_bytes:
                raise NoRoomForRestoreError(
                    f"{_NO_ROOM}: the backup needs {format_approximate_size(size_bytes)}"
                    f", but {self._directory} has {format_approximate_size(free_bytes)} free, and "
                    f"keeps {format_approximate_size(reserve_bytes)} in reserve",
                    hint=_HINT,
                )
            await released.wait()


def get_reserve_bytes(disk: os.statvfs_result) -> int:
    return compute_disk_reserve_bytes(disk.f_blocks * disk.f_frsize)


def describe_shortage(directories: list[Path]) -> str:
    """Say which directory's disk has reached its reserve, or return ""."""
    for directory in directories:
        disk = os.statvfs(directory)
        if disk.f_bavail * disk.f_frsize < (reserve_bytes := get_reserve_bytes(disk)):
            reserve = format_approximate_size(reserve_bytes)
            return f"stopped at the reserve of {reserve} on the disk of {directory}"
        if disk.f_favail < disk.f_files // DISK_RESERVE_DIVISOR:
            return f"stopped at the reserve of inodes on the disk of {directory}"
    return ""
