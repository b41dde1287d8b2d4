"""Back up a volume's files as they were at one moment, with a pause that no store can prolong."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import msgspec

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backups import restic
from reconciler.executor.agent.backups.loader import STAGING_DIR
from reconciler.executor.agent.backups.volume_mirror import VolumeMirror

MAX_PAUSE_S = 30.0
"""The limit of a pause. A local disk copies several gigabytes in that time."""
SMALL_VOLUME_BYTES, SMALL_VOLUME_FILES = 32 << 20, 2_000
"""A directory within these limits is copied in a fraction of a second, so it needs no first pass.
"""


class FileBackup(msgspec.Struct, frozen=True, kw_only=True):
    """One backup of `directory`, whose containers `holders` are frozen inside `pause`."""

    repository: restic.ResticRepository
    directory: Path
    tags: tuple[str, ...]
    first_pass_tags: tuple[str, ...]
    holders: tuple[str, ...]
    pause: Callable[[tuple[str, ...]], AbstractAsyncContextManager[None]]
    on_progress: Callable[[str], None]

    async def run(self) -> restic.ResticSummary:
        """Store the snapshot. Raises MillError if the store fails, or the pause gets too long."""
        if not self.directory.is_dir():
            raise Unprocessable(
                f"volume data is not on this node: directory {self.directory} not found",
                hint="find the volume's node with: mill volume show NAME",
            )
        if not self.holders:
            self.on_progress("copying")
            return await self._upload(self.directory.parent)
        if summary := await self._upload_mirror():
            return summary
        self.on_progress(f"copying ({self._names} paused, as this node has no room for a copy)")
        async with self._pause_within_limit(
            "free disk space on this node, so that the pause does not wait for the backup store"
        ):
            return await self._upload(self.directory.parent)

    @property
    def _names(self) -> str:
        return ", ".join(self.holders)

    async def _upload(self, parent_dir: Path) -> restic.ResticSummary:
        return await restic.back_up_directory(
            self.repository, parent_dir, self.directory.name, self.tags
        )

    async def _upload_mirror(self) -> restic.ResticSummary | None:
        """Mirror the volume during a pause, and upload that. Return None if there is no room."""
        staging_dir = self.directory.parent / STAGING_DIR
        mirror_dir = staging_dir / f"{self.directory.name}.mirror"
        mirror = VolumeMirror(self.directory, mirror_dir / self.directory.name)
        try:
            await asyncio.to_thread(shutil.rmtree, mirror_dir, ignore_errors=True)
            staging_dir.mkdir(mode=0o700, exist_ok=True)
            mirror_dir.mkdir(mode=0o700)
            is_small = await asyncio.to_thread(_is_small_directory, self.directory)
            first_pass = "" if is_small else await self._run_first_pass(mirror)
            self.on_progress(f"copying ({self._names} paused)")
            async with self._pause_within_limit(
                "too much data changes while the volume is copied: back it up when it is less "
                "busy, or back up a dump instead of its files"
            ):
                await asyncio.to_thread(mirror.copy_changes)
            self.on_progress("uploading")
            return await restic.back_up_directory(
                self.repository,
                mirror_dir,
                self.directory.name,
                self.tags,
                reuse=restic.ParentSnapshot(first_pass, mirror.placeholder_count),
            )
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                return None
            raise Unprocessable(
                f"cannot copy {error.filename}: {error.strerror}", hint="check the node's disk"
            ) from error
        finally:
            mirror.cancelled.set()
            await asyncio.to_thread(shutil.rmtree, mirror_dir, ignore_errors=True)

    async def _run_first_pass(self, mirror: VolumeMirror) -> str:
        """Upload the volume while it is in use, and return the id of that snapshot."""
        self.on_progress("copying while the volume is in use")
        await asyncio.to_thread(mirror.add_placeholders)
        name = self.directory.name
        summary = await restic.back_up_directory(
            self.repository, self.directory.parent, name, self.first_pass_tags, in_use=True
        )
        if summary.is_incomplete:
            files = await restic.list_files(self.repository, summary.snapshot_id)
            mirror.keep_placeholders_in({path.removeprefix(f"/{name}") for path in files})
        return summary.snapshot_id

    @contextlib.asynccontextmanager
    async def _pause_within_limit(self, hint: str) -> AsyncIterator[None]:
        try:
            async with self.pause(self.holders), asyncio.timeout(MAX_PAUSE_S):
                yield
        except TimeoutError:
            raise Unprocessable(
                f"the backup was stopped, because it would have paused {self._names} for over "
                f"{MAX_PAUSE_S:.0f} s",
                hint=hint,
            ) from None


def _is_small_directory(directory: Path) -> bool:
    count = total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            count += 1
            with contextlib.suppress(OSError):
                total += os.lstat(Path(parent, name)).st_size
            if total > SMALL_VOLUME_BYTES or count > SMALL_VOLUME_FILES:
                return False
    return True
