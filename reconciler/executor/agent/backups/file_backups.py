"""Back up a volume's files as they were at one moment, with a pause that no store can prolong."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import stat
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from datetime import UTC, datetime
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import msgspec

from reconciler.errors import Unprocessable, printable
from reconciler.executor.agent.backups import restic
from reconciler.executor.agent.backups.containers import PauseInterruptedError
from reconciler.executor.agent.backups.loader import STAGING_DIR
from reconciler.executor.agent.backups.volume_mirror import (
    VolumeMirror,
    find_unreadable_file,
    read_file_clock_ns,
    renew_change_times,
)
from reconciler.executor.agent.volumes import sync_filesystem
from reconciler.executor.containerd.database_formats import (
    identify_database_directory,
    is_database_file,
)
from reconciler.executor.storage.mount_table import find_file_system
from reconciler.util.sizes import format_approximate_size

MAX_PAUSE_S = 30.0
"""The limit of a pause. A local disk copies several gigabytes in that time."""
SHORT_PAUSE_S = 4.5
"""The limit of all pauses of a backup that no user asked for. Freezing and thawing may take the
rest of 5 seconds.
"""
SMALL_VOLUME_BYTES, SMALL_VOLUME_FILES = 32 << 20, 2_000
"""A directory within these limits is copied in a fraction of a second, so it needs no first pass.
"""
_DUMPS = {"PostgreSQL": "postgres", "MariaDB": "mariadb", "MySQL": "mysql", "MongoDB": "mongodb"}


class PauseTooLongError(Unprocessable):
    """A copy of files did not finish within the limit of its pause."""

    problem_type = "pause-too-long"
    database = ""
    """The `dump` of the database in the volume, "other" if it has none, or "" if unknown."""


class FileBackup(msgspec.Struct, kw_only=True):
    """One backup of `directory`, to which nothing writes inside `pause`; see
    `BackupContainerController.pause_volume`.

    Without `pause`, the files are read while they are in use. So they are if `has_short_pause` is
    set and that pause is too short, unless they include a database.
    """

    repository: restic.ResticRepository
    directory: Path
    tags: tuple[str, ...]
    first_pass_tags: tuple[str, ...]
    pause: Callable[[Callable[[], None]], AbstractAsyncContextManager[tuple[str, ...]]] | None
    on_progress: Callable[[str], None]
    has_short_pause: bool = False
    has_paused: bool = False
    """Whether a container has had to wait."""
    _first_pass: str = ""
    _paused_s: float = 0.0

    async def run(self) -> restic.ResticSummary:
        """Store the snapshot. Raises MillError if the store fails, or the pause gets too long."""
        if not self.directory.is_dir():
            raise Unprocessable(
                f"volume data is not on this node: directory {self.directory} not found",
                hint="find the volume's node with: mill volume show NAME",
            )
        if find_file_system(self.directory).is_read_only:
            self.on_progress("copying")
            return await self._upload(await self._tag_with_size(self.directory))
        if self.pause is None:
            return await self._upload_without_pause()
        try:
            with contextlib.suppress(PauseInterruptedError):  # the second attempt may raise it
                return await self._upload_with_pause()
            return await self._upload_with_pause()
        except PauseTooLongError:
            if not self.has_short_pause:
                raise
        if database := await asyncio.to_thread(_find_database, self.directory):
            error = PauseTooLongError(
                f"a pause of 5 s is too short to copy the database at {database.path} in the "
                "volume, and a copy without a pause may be damaged"
            )
            error.database = database.dump
            raise error
        return await self._upload_without_pause()

    async def _upload_with_pause(self) -> restic.ResticSummary:
        self._first_pass = ""
        is_small = await asyncio.to_thread(_is_small_directory, self.directory)
        try:
            return await self._upload_mirror(is_small=is_small)
        except OSError as error:
            obstacle = f"this node cannot make a local copy: {error.strerror}"
        if not (is_small or self._first_pass):
            await self._upload_in_use(self.first_pass_tags)
        tags = await self._tag_with_size(self.directory)
        async with self._pause_within_limit(
            lambda: f"the pause includes the upload, as {obstacle}; free or repair the node's disk",
            f", as {obstacle}",
        ):
            return await self._upload(tags, reads_all=is_small)

    async def _tag_with_size(self, directory: Path) -> tuple[str, ...]:
        size_bytes = await asyncio.to_thread(_sum_file_sizes, directory)
        return (*self.tags, f"{restic.SIZE_TAG_PREFIX}{size_bytes}")

    async def _upload(
        self, tags: tuple[str, ...], *, in_use: bool = False, reads_all: bool = False
    ) -> restic.ResticSummary:
        return await restic.back_up_directory(
            self.repository,
            self.directory.parent,
            self.directory.name,
            tags,
            in_use=in_use,
            reads_all=reads_all,
        )

    async def _upload_in_use(self, tags: tuple[str, ...]) -> restic.ResticSummary:
        """Upload the files, so that each write during or after the upload changes their times.

        A write through a memory map does that only if its page has been written to disk.
        """
        self.on_progress("copying while the volume is in use")
        since_ns = read_file_clock_ns()
        await sync_filesystem(self.directory)
        summary = await self._upload(tags, in_use=True)
        await asyncio.to_thread(renew_change_times, self.directory, since_ns)
        return summary

    async def _list_stored_files(self, snapshot: str) -> set[str]:
        files = await restic.list_files(self.repository, snapshot)
        return {path.removeprefix(f"/{self.directory.name}") for path in files}

    async def _upload_without_pause(self) -> restic.ResticSummary:
        """Upload files that may vanish meanwhile. restic reports those like unreadable ones."""
        tags = await self._tag_with_size(self.directory)
        summary = await self._upload_in_use((*tags, restic.UNPAUSED_TAG))
        if summary.is_incomplete:
            stored = await self._list_stored_files(summary.snapshot_id)
            if error := await asyncio.to_thread(find_unreadable_file, self.directory, stored):
                await restic.forget_snapshot(self.repository, summary.snapshot_id)
                raise Unprocessable(
                    f"the backup is incomplete: {error}", hint="check the node's disk"
                )
        return msgspec.structs.replace(summary, is_unpaused=True)

    async def _upload_mirror(self, *, is_small: bool) -> restic.ResticSummary:
        """Mirror the volume during a pause, and upload that. Raises OSError if the disk fails."""
        staging_dir = self.directory.parent / STAGING_DIR
        mirror_dir = staging_dir / f"{self.directory.name}.mirror"
        mirror = VolumeMirror(self.directory, mirror_dir / self.directory.name)
        try:
            await asyncio.to_thread(shutil.rmtree, mirror_dir, ignore_errors=True)
            staging_dir.mkdir(mode=0o700, exist_ok=True)
            mirror_dir.mkdir(mode=0o700)
            if not is_small:
                await self._run_first_pass(mirror)
            async with self._pause_within_limit(lambda: _explain_long_pause(mirror)):
                taken_at = datetime.now(UTC)
                await asyncio.to_thread(mirror.copy_changes)
            await asyncio.to_thread(mirror.finish_directories)
            self.on_progress("uploading")
            return await restic.back_up_directory(
                self.repository,
                mirror_dir,
                self.directory.name,
                await self._tag_with_size(mirror_dir),
                reuse=restic.ParentSnapshot(self._first_pass, mirror.placeholder_count),
                taken_at=taken_at,
            )
        finally:
            mirror.cancelled.set()
            await asyncio.to_thread(shutil.rmtree, mirror_dir, ignore_errors=True)

    async def _run_first_pass(self, mirror: VolumeMirror) -> None:
        await asyncio.to_thread(mirror.add_placeholders)
        summary = await self._upload_in_use(self.first_pass_tags)
        self._first_pass = summary.snapshot_id
        if summary.is_incomplete:
            mirror.keep_placeholders_in(await self._list_stored_files(summary.snapshot_id))

    @contextlib.asynccontextmanager
    async def _pause_within_limit(
        self, explain: Callable[[], str], remark: str = ""
    ) -> AsyncIterator[None]:
        """Pause the volume. The limit counts from the moment at which a container has to wait."""
        assert self.pause is not None, "a backup without a pause has returned earlier"
        limit_s = SHORT_PAUSE_S - self._paused_s if self.has_short_pause else MAX_PAUSE_S
        clock = asyncio.get_running_loop().time
        delays: list[float] = []
        timeout = asyncio.timeout(None)
        is_copying = False
        names = ""

        def note_delay() -> None:
            self.has_paused = True
            delays.append(clock())
            if is_copying and timeout.when() is None:
                timeout.reschedule(delays[0] + limit_s)

        try:
            async with self.pause(note_delay) as frozen, timeout:
                is_copying = True
                names = ", ".join(frozen)
                if frozen or delays:
                    note_delay()
                    await asyncio.sleep(0)  # a limit that is used up allows no copy
                self.on_progress(f"copying ({names} paused{remark})" if names else "copying")
                try:
                    yield
                finally:
                    is_copying = False
                    self._paused_s += clock() - delays[0] if delays else 0
        except TimeoutError:
            raise PauseTooLongError(
                f"the backup was stopped, because it would have paused {names or 'a container'} "
                f"for over {MAX_PAUSE_S:.0f} s",
                hint=explain(),
            ) from None


def _explain_long_pause(mirror: VolumeMirror) -> str:
    """Name the work that took most of a pause, and the ways to avoid it."""
    cause = f"the volume has too many files: {mirror.checked_count:,} were checked for changes"
    if mirror.is_mostly_copying():
        size = format_approximate_size(mirror.changed_bytes)
        cause = f"too much data changes: files of {size} changed, and each is copied whole"
    return f"{cause}; in the `backup` block, set pause = false for uploads, or dump a database"


class _Database(NamedTuple):
    """A database's path in its volume, and its `dump`."""

    path: str
    dump: str = "other"


def _find_database(directory: Path) -> _Database | None:
    for parent, directories, files in os.walk(directory):
        path = Path("/", os.path.relpath(parent, directory))
        if kind := identify_database_directory([*directories, *files]):
            return _Database(printable(str(path)), _DUMPS.get(kind, "other"))
        for name in files:
            if is_database_file(f"{parent}/{name}"):
                return _Database(printable(str(path / name)))
    return None


def _stat_entries(directory: Path) -> Iterator[os.stat_result]:
    for parent, directories, files in os.walk(directory):
        for name in (*directories, *files):
            with contextlib.suppress(OSError):
                yield os.lstat(f"{parent}/{name}")


def _is_small_directory(directory: Path) -> bool:
    totals = enumerate(accumulate(entry.st_size for entry in _stat_entries(directory)), 1)
    return all(n <= SMALL_VOLUME_FILES and total <= SMALL_VOLUME_BYTES for n, total in totals)


def _sum_file_sizes(directory: Path) -> int:
    """Return the size of the regular files below a directory, counting hard links once."""
    total, linked_sizes = 0, {}
    for entry in _stat_entries(directory):
        if stat.S_ISREG(entry.st_mode) and entry.st_nlink > 1:
            linked_sizes[entry.st_ino] = entry.st_size
        elif stat.S_ISREG(entry.st_mode):
            total += entry.st_size
    return total + sum(linked_sizes.values())
