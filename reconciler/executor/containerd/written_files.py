"""Find the directories in which a container wrote data. No link is followed.

The container may still run, and replace any file or directory during the search.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from itertools import count
from pathlib import Path, PurePosixPath
from typing import Literal

import msgspec

from reconciler.executor.containerd import database_formats, file_kinds
from reconciler.executor.containerd.rescue_record import WrittenDatabase
from reconciler.executor.containerd.rootfs import OverlayFileEntry, find_overlay_directory_entry
from reconciler.util.linux_syscalls import read_birth_time_ns

SEARCH_TIMEOUT_S, MAX_SEARCHED_ENTRIES, MAX_DEPTH = 5.0, 100_000, 64
"""The limits of a search, which delays the next container of a service with a volume."""
IMAGE_TIMEOUT_S = 1.0
"""The extra time to look for code in the image. After it, directories are assumed to hold code."""
MAX_REPORTED_DATABASES = 1000
"""Keeps the response small, although an app may have a database for each of its users."""
MAX_SIBLING_VOLUMES = 5
"""If more sibling directories than this hold data, the app probably creates them at run time, for
example one per user.
"""
_ROOT = PurePosixPath("/")
_SYSTEM_DIRECTORY_RE = re.compile(r"/(etc|home|opt|root|usr(/local|/share|/src)?|var(/lib)?)?")
_PLAIN_NAME_RE = re.compile(r"[\w.@+ -]+")


class WrittenDirectory(msgspec.Struct):
    """A directory of the writable layer. `bytes` and the flags include its subdirectories."""

    path: PurePosixPath
    image: OverlayFileEntry | None
    children: list[WrittenDirectory] = []
    file_sizes: dict[str, int] = {}
    data_files: set[str] = set()
    bytes: int = 0
    has_data: bool = False
    has_database: bool = False
    has_generated_code: bool = False
    """True if a start of the container wrote code here."""
    has_programs: bool = False
    """True if the data looks like code that was compiled after the container became healthy."""


class DirectoryToRescue(msgspec.Struct, frozen=True):
    """A directory with data to rescue.

    If a volume cannot be mounted at `path`, only the `entries` are rescued, and `names` lists the
    entries that hold data.
    """

    path: PurePosixPath
    bytes: int
    has_database: bool
    entries: tuple[str, ...] = ()
    names: tuple[str, ...] = ()


class WrittenFileSearch:
    """One search of a container's `layers`, of which the first is the writable one.

    `health_changes_ns` alternates between the times of becoming healthy and of starting again.
    """

    def __init__(
        self,
        layers: Sequence[Path],
        workdir: PurePosixPath,
        mounts: Collection[PurePosixPath],
        health_changes_ns: Sequence[int],
    ) -> None:
        self._root = WrittenDirectory(_ROOT, OverlayFileEntry((), tuple(layers[1:])))
        self._layer = layers[0]
        self._sqlite_files: set[PurePosixPath] = set()
        self._workdir = workdir
        self._mounts = mounts
        self._uncoverable = {workdir}.union(*(path.parents for path in (workdir, *mounts)))
        self._health_changes_ns = health_changes_ns
        self._deadline = time.monotonic() + SEARCH_TIMEOUT_S
        self._entries_left = MAX_SEARCHED_ENTRIES
        self.is_complete = True

    def find_data(self) -> list[DirectoryToRescue]:
        """Return the directories to rescue. Blocks.

        The search is breadth-first, so that one large tree does not use up its limits before the
        other directories are seen.
        """
        pending = deque([self._root])
        scanned = []
        while pending and self._is_within_limits():
            directory = pending.popleft()
            try:
                self._scan(directory)
            except OSError:
                self.is_complete = False
            scanned.append(directory)
            pending += directory.children
        for directory in reversed(scanned):
            directory.has_programs = _has_programs(directory)
            for child in directory.children:
                directory.bytes += child.bytes
                directory.has_data |= child.has_data
                directory.has_database |= child.has_database
                directory.has_generated_code |= child.has_generated_code
        return list(self._select(self._root))

    def find_sqlite_databases(self) -> list[WrittenDatabase]:
        """Return the files with SQLite's header among the data to rescue. Blocks."""
        parts = sorted(self.find_data(), key=lambda part: -len(part.path.parts))
        databases = []
        for path in sorted(self._sqlite_files)[:MAX_REPORTED_DATABASES]:
            part = next(part for part in parts if part.path in path.parents)
            databases.append(
                WrittenDatabase(
                    path=to_valid_text(str(path)),
                    directory=to_valid_text(str(part.path)),
                    new_path=self.suggest_new_path(part.path) if part.names else "",
                )
            )
        return databases

    def suggest_new_path(self, path: PurePosixPath) -> str:
        """Return an unused directory for the data that is among the code in `path`.

        Each `path` gets its own, so that a database does not end up among public files.
        """
        stem = "data"
        if path != self._workdir:
            stem = "-".join(["data", *re.findall(r"[A-Za-z0-9]+", path.name)])
        taken = {child.path.name for child in self._root.children}
        names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
        return next(
            f"/{name}"
            for name in names
            if name not in taken
            and _ROOT / name not in self._uncoverable
            and _find_in_image(self._root.image, name) is None
        )

    def _is_within_limits(self) -> bool:
        if self._entries_left > 0 and time.monotonic() < self._deadline:
            return True
        self.is_complete = False
        return False

    @contextlib.contextmanager
    def _open(self, directory: WrittenDirectory) -> Iterator[Path]:
        """Yield a path that stays the directory, even if a link replaces it or a parent."""
        descriptor = os.open(self._layer, os.O_PATH | os.O_DIRECTORY)
        try:
            for name in directory.path.parts[1:]:
                parent = descriptor
                descriptor = os.open(
                    name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent
                )
                os.close(parent)
            yield Path(f"/proc/self/fd/{descriptor}")
        finally:
            os.close(descriptor)

    def _scan(self, directory: WrittenDirectory) -> None:
        mounted = {path.name for path in self._mounts if path.parent == directory.path}
        with self._open(directory) as host_path, os.scandir(host_path) as entries:
            for entry in entries:
                if not self._is_within_limits():
                    return
                self._entries_left -= 1
                if entry.name in mounted:
                    continue
                with contextlib.suppress(FileNotFoundError, BlockingIOError):  # it is in use
                    if entry.is_dir(follow_symlinks=False):
                        self._add_directory(directory, entry.name)
                    elif entry.is_file(follow_symlinks=False):
                        self._add_file(directory, entry)

    def _add_directory(self, parent: WrittenDirectory, name: str) -> None:
        path = parent.path / name
        # An app may be installed in /usr/lib/shop, or be called travel-log.
        holds_app = self._workdir.is_relative_to(path) and self._workdir.name != "tmp"
        if not holds_app and file_kinds.DISPOSABLE_DIRECTORY_RE.fullmatch(str(path)):
            return
        if len(path.parts) > MAX_DEPTH:
            self.is_complete = False
            return
        image = _find_in_image(parent.image, name)
        if image is not None and not _is_directory(image):
            image = None
        parent.children.append(WrittenDirectory(path, image))

    def _add_file(self, directory: WrittenDirectory, file: os.DirEntry[str]) -> None:
        name = file.name
        status = file.stat(follow_symlinks=False)
        if original := _find_in_image(directory.image, name):
            before = original.layer_paths[0].lstat()
            if (before.st_size, before.st_mtime_ns) == (status.st_size, status.st_mtime_ns):
                return  # overlayfs also copies a file for chown, or if it is opened for writing
        directory.file_sizes[name] = status.st_blocks * 512
        directory.bytes += directory.file_sizes[name]
        owner = database_formats.strip_journal_suffix(name)
        if file_kinds.DISPOSABLE_FILE_RE.fullmatch(name) or (owner != name and not status.st_size):
            return
        owner_path = file.path.removesuffix(name) + owner
        # Unlike the modification time, ctime is also new for a file that was unpacked or moved.
        period = bisect_left(self._health_changes_ns, status.st_ctime_ns)
        # A restart may write to a database, which hides the time of the earlier writes.
        is_database = (
            period > 0
            and not file_kinds.SAMPLE_FILE_RE.fullmatch(name)
            and database_formats.is_database_file(owner_path)
        )
        if period % 2 or is_database or (period and self._was_written_while_healthy(file, status)):
            directory.data_files.add(owner if is_database else name)
            directory.has_data = True
            directory.has_database |= is_database
            if is_database and database_formats.identify_database_file(owner_path) == "SQLite":
                self._sqlite_files.add(directory.path / owner)
        elif file_kinds.CODE_FILE_RE.fullmatch(name) and status.st_size:
            directory.has_generated_code = True

    def _was_written_while_healthy(self, path: os.PathLike[str], status: os.stat_result) -> bool:
        """Check a file's mtime and birth time, because a later start's chown changes its ctime."""
        return any(
            time_ns <= status.st_ctime_ns and bisect_left(self._health_changes_ns, time_ns) % 2
            for time_ns in (status.st_mtime_ns, read_birth_time_ns(path))
        )

    def _select(self, directory: WrittenDirectory) -> Iterator[DirectoryToRescue]:
        """Yield the topmost directories that a volume may cover, and the data outside them."""
        children = [child for child in directory.children if child.has_data]
        is_database = bool(database_formats.identify_database_directory(directory.file_sizes))
        if self._can_be_volume(directory, children):
            yield DirectoryToRescue(
                directory.path, directory.bytes, directory.has_database or is_database
            )
            return
        created = [c for c in children if c.image is None and c.path not in self._uncoverable]
        if len(created) <= MAX_SIBLING_VOLUMES and not is_database:
            created = [c for c in created if not _PLAIN_NAME_RE.fullmatch(c.path.name)]
        names = directory.data_files | {child.path.name for child in created}
        if names:
            entries = {*directory.file_sizes, *names}
            if is_database:
                with self._open(directory) as host_path:
                    entries.update(entry.name for entry in host_path.iterdir())
            yield DirectoryToRescue(
                directory.path,
                sum(directory.file_sizes.values()) + sum(child.bytes for child in created),
                is_database or directory.has_database,
                tuple(sorted(name for name in entries if self._is_movable(directory, name))),
                tuple(sorted(names)),
            )
        for child in children:
            if child.path.name not in names:
                yield from self._select(child)

    def _is_movable(self, directory: WrittenDirectory, name: str) -> bool:
        path = directory.path / name
        return path not in self._mounts and path not in self._uncoverable

    def _can_be_volume(self, directory: WrittenDirectory, children: list[WrittenDirectory]) -> bool:
        if (
            directory.path in self._uncoverable
            or directory.has_generated_code
            or directory.has_programs
            or _SYSTEM_DIRECTORY_RE.fullmatch(str(directory.path))
        ):
            return False
        content = self._classify_image_files(directory)
        if content == "samples" and not directory.data_files:
            # Prefer public/uploads to public, but uploads to uploads/2027.
            return _are_created_at_run_time(children)
        return content != "code"

    def _classify_image_files(
        self, directory: WrittenDirectory
    ) -> Literal["none", "samples", "code"]:
        """Classify the image's files that would no longer be updated if this were a volume."""
        content: Literal["none", "samples"] = "none"
        pending = deque([directory.image] if directory.image else [])
        while pending:
            parent = pending.popleft()
            for name in {path.name for layer in parent.layer_paths for path in layer.iterdir()}:
                if time.monotonic() > self._deadline + IMAGE_TIMEOUT_S:
                    return "code"
                entry = find_overlay_directory_entry(parent, name)
                if entry is None or file_kinds.PLACEHOLDER_FILE_RE.fullmatch(name):
                    continue
                if _is_directory(entry):
                    pending.append(entry)
                    continue
                is_seed = parent is directory.image and name in directory.data_files
                database = entry.layer_paths[0].parent / database_formats.strip_journal_suffix(name)
                if file_kinds.CODE_FILE_RE.fullmatch(name) or not (
                    is_seed
                    or file_kinds.SAMPLE_FILE_RE.fullmatch(name)
                    or database_formats.is_database_file(database)
                ):
                    return "code"
                content = "samples"
        return content


def to_valid_text(name: str) -> str:
    return os.fsencode(name).decode(errors="replace")


def _has_programs(directory: WrittenDirectory) -> bool:
    """Return True if a directory holds compiled code, not uploads that include a few programs.

    A service without a health check is healthy before it has compiled its code.
    """
    programs = list(filter(file_kinds.PROGRAM_FILE_RE.fullmatch, directory.data_files))
    if 2 * len(programs) > len(directory.data_files):
        return True
    children = [child for child in directory.children if child.has_data]
    tolerated = len(children) // 2 if _are_created_at_run_time(children) else 0
    return sum(child.has_programs for child in children) > tolerated


def _are_created_at_run_time(siblings: Sequence[WrittenDirectory]) -> bool:
    """Return True if an app seems to create these directories, such as one per user or year."""
    return len(siblings) > MAX_SIBLING_VOLUMES or any(
        re.search(r"\d", sibling.path.name) for sibling in siblings
    )


def _find_in_image(directory: OverlayFileEntry | None, name: str) -> OverlayFileEntry | None:
    return find_overlay_directory_entry(directory, name) if directory else None


def _is_directory(entry: OverlayFileEntry) -> bool:
    return stat.S_ISDIR(entry.layer_paths[0].lstat().st_mode)
