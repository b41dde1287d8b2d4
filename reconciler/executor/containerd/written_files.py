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
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count, islice
from pathlib import Path, PurePosixPath
from typing import Literal

import msgspec

from reconciler.executor.containerd import database_formats, file_kinds
from reconciler.executor.containerd.rescue_record import WrittenDatabase
from reconciler.executor.containerd.rootfs import OverlayFileEntry, find_overlay_directory_entry
from reconciler.util.linux_syscalls import read_birth_time_ns

SEARCH_TIMEOUT_S, MAX_SEARCHED_ENTRIES, MAX_DEPTH = 5.0, 100_000, 64
"""The limits of a search, which delays the next container of a service with a volume."""
MAX_LISTED_NAMES, MAX_SUBDIRECTORIES = 500_000, 20_000
"""The limits for one directory, whose listing must not use up the search's time."""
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
    is_in_database: bool = False
    database_kind: str = ""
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
    `open_files` are examined first.
    """

    def __init__(
        self,
        layers: Sequence[Path],
        workdir: PurePosixPath,
        mounts: Collection[PurePosixPath],
        health_changes_ns: Sequence[int],
        open_files: Collection[PurePosixPath] = (),
    ) -> None:
        self._root = WrittenDirectory(_ROOT, OverlayFileEntry((), tuple(layers[1:])))
        self._layer = layers[0]
        self._databases: dict[PurePosixPath, str] = {}
        self._workdir = workdir
        self._mounts = mounts
        self._uncoverable = {workdir}.union(*(path.parents for path in (workdir, *mounts)))
        self._health_changes_ns = health_changes_ns
        self._deadline = time.monotonic() + SEARCH_TIMEOUT_S
        self._entries_left = MAX_SEARCHED_ENTRIES
        self._open_names: dict[PurePosixPath, set[str]] = {}
        for file in open_files:
            for path in (file, *file.parents[:-1]):
                self._open_names.setdefault(path.parent, set()).add(path.name)
        self._unexamined = {_ROOT}
        self._steps: list[tuple[int, int, Callable[[], None]]] = []
        self._step_numbers = count()

    def find_data(self) -> list[DirectoryToRescue]:
        """Return the directories to rescue. Blocks.

        The cheapest step comes first. A directory costs as much as its parent times the number of
        its siblings, and its files as much as itself times their number. So a large directory or
        a wide tree gets only what the others leave of the search's limits.
        """
        self._add_step(1, partial(self._list_directory, self._root, 1))
        while self._steps and self._is_within_limits():
            with contextlib.suppress(OSError):  # the directory stays unexamined
                heappop(self._steps)[-1]()
        self._add_up(self._root)
        return list(self._select(self._root))

    def find_databases(self) -> list[WrittenDatabase]:
        """Return the databases among the data to rescue that a header or a marker shows. Blocks."""
        parts = sorted(self.find_data(), key=lambda part: -len(part.path.parts))
        databases = []
        for path, kind in sorted(self._databases.items())[:MAX_REPORTED_DATABASES]:
            part = next(part for part in parts if path.is_relative_to(part.path))
            databases.append(
                WrittenDatabase(
                    path=to_valid_text(str(path)),
                    directory=to_valid_text(str(part.path)),
                    new_path=self.suggest_new_path(part.path) if part.names else "",
                    kind=kind,
                )
            )
        return databases

    def find_remainder(
        self, rescued: Sequence[DirectoryToRescue], left_out: Sequence[DirectoryToRescue]
    ) -> DirectoryToRescue | None:
        """Return one directory with the `left_out` data, and with everything that was not examined
        and is not among the `rescued`. Call this once those have been moved. Raises OSError.
        """
        taken = {part.path for part in rescued if not part.names}
        taken |= {part.path / name for part in rescued for name in part.entries}
        paths = [path for path in self._unexamined if taken.isdisjoint((path, *path.parents))]
        paths += [part.path for part in left_out]
        if not paths:
            return None
        top = PurePosixPath(os.path.commonpath(paths))
        entries = tuple(str(path.relative_to(top)) for path in self._list_movable_entries(top))
        has_database = any(part.has_database for part in left_out)
        size = sum(part.bytes for part in left_out)
        return DirectoryToRescue(top, size, has_database, entries) if entries else None

    def _list_movable_entries(self, directory: PurePosixPath) -> Iterator[PurePosixPath]:
        with self._open(directory) as host_path, os.scandir(host_path) as entries:
            listed = [(entry.name, entry.is_dir(follow_symlinks=False)) for entry in entries]
        for name, is_directory in listed:
            path = directory / name
            if path in self._mounts or (is_directory and self._is_disposable(path)):
                continue
            if is_directory and path in self._uncoverable:
                yield from self._list_movable_entries(path)
            else:
                yield path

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
        return self._entries_left > 0 and time.monotonic() < self._deadline

    def _add_step(self, cost: int, step: Callable[[], None]) -> None:
        heappush(self._steps, (cost, next(self._step_numbers), step))

    @contextlib.contextmanager
    def _open(self, directory: PurePosixPath) -> Iterator[Path]:
        """Yield a path that stays the directory, even if a link replaces it or a parent."""
        descriptor = os.open(self._layer, os.O_PATH | os.O_DIRECTORY)
        try:
            for name in directory.parts[1:]:
                parent = descriptor
                descriptor = os.open(
                    name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent
                )
                os.close(parent)
            yield Path(f"/proc/self/fd/{descriptor}")
        finally:
            os.close(descriptor)

    def _list_directory(self, directory: WrittenDirectory, cost: int) -> None:
        """Examine a directory's likely databases, and leave the rest to later steps."""
        self._entries_left -= 1
        open_names = self._open_names.get(directory.path, set())
        subdirectories = []
        likely_databases = set()
        file_count = 0
        with self._open(directory.path) as host_path, os.scandir(host_path) as entries:
            for entry in islice(entries, MAX_LISTED_NAMES):
                if entry.is_dir(follow_symlinks=False):
                    subdirectories.append(entry.name)
                    continue
                file_count += 1
                if database_formats.has_database_name(entry.name):
                    likely_databases.add(entry.name)
            is_listed = next(entries, None) is None and len(subdirectories) <= MAX_SUBDIRECTORIES
            first_names = [*open_names, *islice(likely_databases, MAX_REPORTED_DATABASES)]
            self._add_files(directory, host_path, first_names)
        directory.database_kind = database_formats.identify_database_directory(
            [*directory.file_sizes, *subdirectories]
        )
        subdirectories.sort(key=lambda name: name not in open_names)
        for name in subdirectories[:MAX_SUBDIRECTORIES]:
            child_cost = cost if name in open_names else cost * len(subdirectories)
            self._add_directory(directory, name, child_cost)
        if is_listed:
            self._add_step(cost * file_count, partial(self._examine_files, directory))

    def _examine_files(self, directory: WrittenDirectory) -> None:
        with self._open(directory.path) as host_path, os.scandir(host_path) as entries:
            names = (entry.name for entry in entries if not entry.is_dir(follow_symlinks=False))
            if self._add_files(directory, host_path, names):
                self._unexamined.remove(directory.path)

    def _add_files(
        self, directory: WrittenDirectory, host_path: Path, names: Iterable[str]
    ) -> bool:
        """Examine the regular files among `names`. Return False at the search's limits."""
        mounted = {path.name for path in self._mounts if path.parent == directory.path}
        for name in names:
            if not self._is_within_limits():
                return False
            self._entries_left -= 1
            with contextlib.suppress(FileNotFoundError, BlockingIOError):  # it is in use
                status = os.lstat(f"{host_path}/{name}")
                if stat.S_ISREG(status.st_mode) and name not in mounted:
                    self._add_file(directory, host_path, name, status)
        return True

    def _is_disposable(self, path: PurePosixPath) -> bool:
        # An app may be installed in /usr/lib/shop, or be called travel-log.
        holds_app = self._workdir.is_relative_to(path) and self._workdir.name != "tmp"
        return not holds_app and bool(file_kinds.DISPOSABLE_DIRECTORY_RE.fullmatch(str(path)))

    def _add_directory(self, parent: WrittenDirectory, name: str, cost: int) -> None:
        path = parent.path / name
        if path in self._mounts or self._is_disposable(path):
            return
        self._unexamined.add(path)
        if len(path.parts) > MAX_DEPTH:
            return
        image = _find_in_image(parent.image, name)
        if image is not None and not _is_directory(image):
            image = None
        child = WrittenDirectory(path, image, parent.is_in_database or bool(parent.database_kind))
        parent.children.append(child)
        self._add_step(cost, partial(self._list_directory, child, cost))

    def _add_up(self, directory: WrittenDirectory) -> None:
        """Add the findings below a directory to its own."""
        directory.bytes = sum(directory.file_sizes.values())
        for child in directory.children:
            self._add_up(child)
            directory.bytes += child.bytes
            directory.has_data |= child.has_data
            directory.has_database |= child.has_database
            directory.has_generated_code |= child.has_generated_code
        directory.has_programs = _has_programs(directory)
        if directory.database_kind and directory.has_data and not directory.is_in_database:
            directory.has_database = True
            self._databases[directory.path] = directory.database_kind

    def _add_file(
        self, directory: WrittenDirectory, host_path: Path, name: str, status: os.stat_result
    ) -> None:
        if original := _find_in_image(directory.image, name):
            before = original.layer_paths[0].lstat()
            if (before.st_size, before.st_mtime_ns) == (status.st_size, status.st_mtime_ns):
                return  # overlayfs also copies a file for chown, or if it is opened for writing
        directory.file_sizes[name] = status.st_blocks * 512
        owner = database_formats.strip_journal_suffix(name)
        # LevelDB has its latest writes only in a file such as 000003.log.
        is_journal = directory.database_kind and re.fullmatch(r"\d+\.log", name)
        if file_kinds.DISPOSABLE_FILE_RE.fullmatch(name) and not is_journal:
            return
        if owner != name and not status.st_size:
            return
        owner_path = f"{host_path}/{owner}"
        # Unlike the modification time, ctime is also new for a file that was unpacked or moved.
        period = bisect_left(self._health_changes_ns, status.st_ctime_ns)
        # A restart may write to a database, which hides the time of the earlier writes.
        is_database = (
            period > 0
            and not file_kinds.SAMPLE_FILE_RE.fullmatch(name)
            and database_formats.is_database_file(owner_path)
        )
        is_part_of_database = directory.is_in_database or directory.database_kind
        if (
            period % 2
            or is_database
            or (period and is_part_of_database)
            or (period and self._was_written_while_healthy(host_path / name, status))
        ):
            directory.data_files.add(owner if is_database else name)
            directory.has_data = True
            directory.has_database |= is_database
            if is_database and (kind := database_formats.identify_database_file(owner_path)):
                self._databases[directory.path / owner] = kind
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
        is_database = bool(directory.database_kind)
        if self._can_be_volume(directory, children):
            yield DirectoryToRescue(directory.path, directory.bytes, directory.has_database)
            return
        created = [c for c in children if c.image is None and c.path not in self._uncoverable]
        if is_database:
            created = [c for c in children if c.path not in self._uncoverable]
        elif len(created) <= MAX_SIBLING_VOLUMES:
            created = [c for c in created if not _PLAIN_NAME_RE.fullmatch(c.path.name)]
        names = directory.data_files | {child.path.name for child in created}
        if names:
            entries = {*directory.file_sizes, *names}
            if is_database:
                with self._open(directory.path) as host_path:
                    entries.update(entry.name for entry in host_path.iterdir())
            yield DirectoryToRescue(
                directory.path,
                sum(directory.file_sizes.values()) + sum(child.bytes for child in created),
                directory.has_database,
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
