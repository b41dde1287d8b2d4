"""An archive of compacted Raft snapshots and journals, from which past states are rebuilt."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable
from pathlib import Path

import msgspec

from reconciler.errors import NotFound
from reconciler.raft import journal
from reconciler.raft.errors import LogCorruptError
from reconciler.raft.journal import RaftEntry
from reconciler.raft.snapshot import (
    HEADER_BYTES,
    MAX_SNAPSHOT_BYTES,
    SNAPSHOT_FILE,
    RaftSnapshot,
    decode_snapshot,
    snapshot_index_from_header,
)

# The archive retains compacted files for a while, so that past states can be rebuilt.
#
# When a new snapshot is taken, the old snapshot and the journal leading from it are hard-linked
# into the archive (link(2)). No data is copied, and both files keep their checksums. The log never
# writes to a file it has replaced, so archived files do not change.
#
# The archive must never block the log: a failure is logged, and that part of the history is lost.


ARCHIVE_DIR = "archive"
MAX_ARCHIVE_AGE_S = 7 * 24 * 3600.0
MAX_ARCHIVE_FILES = 4096
"""Bounds the directory scan if snapshots are small. At 8 MiB each it is never reached."""
MAX_REPLAY_BYTES = 256 << 20
"""Limit on the commands replayed for one query: many times the amount between two snapshots."""

_ARCHIVE_FILE_RE = re.compile(r"(snapshot)-(\d{1,19})|(journal)-(\d{1,19})-(\d{1,19})", re.ASCII)
_log = logging.getLogger(__name__)


class IndexNotRetainedError(NotFound):
    """The requested index is no longer retained. `oldest` is the next index that is available."""

    problem_type = "not-held"

    def __init__(self, index: int, oldest: int) -> None:
        super().__init__(
            f"index {index} is no longer retained; the next available index is {oldest}",
            hint=f"request index {oldest} or later",
        )
        self.index = index
        self.oldest = oldest


class SnapshotAndEntriesToReplay(msgspec.Struct, frozen=True):
    """The data needed to rebuild a past state.

    `base` is the snapshot state at `base_index`, or None for the empty state. `commands` are the
    later commands with their indexes.
    """

    base_index: int
    base: bytes | None
    commands: list[tuple[int, bytes]]


class _JournalSegment(msgspec.Struct, frozen=True):
    """An archived journal with at least the entries in (`base`, `last`], all committed."""

    base: int
    last: int
    path: Path


class _ArchiveListing(msgspec.Struct, frozen=True):
    snapshots: dict[int, Path]
    segments: list[_JournalSegment]


def _free_bytes(directory: Path) -> int:
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize


class CompactedLogArchive:
    """An archive of old Raft snapshots and journals, from which past cluster states can be rebuilt.

    It is the `archive` subdirectory of the log directory. `now` returns seconds since the epoch.
    Files are added in the Raft thread; `read_history` may run concurrently in any other.
    """

    def __init__(
        self,
        log_dir: Path,
        now: Callable[[], float],
        *,
        max_age_s: float = MAX_ARCHIVE_AGE_S,
        max_bytes: int = MAX_SNAPSHOT_BYTES,
        free_bytes: Callable[[Path], int] = _free_bytes,
    ) -> None:
        self._log_dir = log_dir
        self._directory = log_dir / ARCHIVE_DIR
        self._now = now
        self._max_age_s = max_age_s
        self._max_bytes = max_bytes
        self._free_bytes = free_bytes
        self._corrupt_paths: set[Path] = set()

    def archive_snapshot_and_journal(self, base: int, last: int) -> None:
        """Archive the snapshot at `base` (0 for none) and the journal up to `last`, before they are
        replaced.

        `last` must be applied and synced. Never raises.
        """
        try:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            if base:
                self._link(SNAPSHOT_FILE, f"snapshot-{base}")
            if last > base:
                self._link(journal.JOURNAL_FILE, f"journal-{base}-{last}")
            self._prune()
            _sync_directory(self._directory)
        except OSError as error:
            _log.warning("archive_failed path=%s reason=%s", self._directory, error)

    def read_history(self, index: int, live: list[RaftEntry]) -> SnapshotAndEntriesToReplay:
        """Return the snapshot and commands that produce the state at an applied `index`.

        `live` is a copy of the journal's entries taken before the call, so entries compacted
        meanwhile are either in it or in the archive. Raises IndexNotRetainedError.
        """
        listing = self._list_files()
        for base in sorted({0, *listing.snapshots}, reverse=True):
            if base > index:
                continue
            entries = self._entries_between(base, index, live, listing.segments)
            if entries is None:
                continue
            if base == 0:
                return SnapshotAndEntriesToReplay(0, None, _extract_commands(entries))
            # If the current snapshot was replaced after its index was read, it is now in the
            # archive.
            for path in (listing.snapshots[base], self._directory / f"snapshot-{base}"):
                stored = self._read_snapshot(path)
                if stored is not None and stored.index == base:
                    return SnapshotAndEntriesToReplay(
                        base, stored.state, _extract_commands(entries)
                    )
        later_indexes = [
            base
            for base, path in listing.snapshots.items()
            if base > index and path not in self._corrupt_paths
        ]
        raise IndexNotRetainedError(
            index, min(later_indexes, default=live[-1].index if live else index + 1)
        )

    def _list_files(self) -> _ArchiveListing:
        snapshots: dict[int, Path] = {}
        segments: list[_JournalSegment] = []
        for name in self._file_names():
            match = _ARCHIVE_FILE_RE.fullmatch(name)
            if match is None:
                continue
            if match[1]:
                snapshots[int(match[2])] = self._directory / name
            else:
                segments.append(
                    _JournalSegment(int(match[4]), int(match[5]), self._directory / name)
                )
        current = self._snapshot_index()
        if current is not None:
            snapshots[current] = self._log_dir / SNAPSHOT_FILE
        return _ArchiveListing(snapshots, sorted(segments, key=lambda item: (item.base, item.last)))

    def _file_names(self) -> list[str]:
        try:
            return os.listdir(self._directory)
        except OSError:
            return []

    def _snapshot_index(self) -> int | None:
        """Return the current snapshot's index. A snapshot that is being replaced is also in the
        archive.
        """
        try:
            with (self._log_dir / SNAPSHOT_FILE).open("rb") as file:
                return snapshot_index_from_header(file.read(HEADER_BYTES))
        except OSError:
            return None

    def _entries_between(
        self, base: int, index: int, live: list[RaftEntry], segments: list[_JournalSegment]
    ) -> list[RaftEntry] | None:
        """Return the entries in (`base`, `index`], or None if any is missing or they are
        too large.
        """
        entries: list[RaftEntry] = []
        size = 0
        while base < index:
            batch = _slice_entries(live, base, index) or self._entries_from_segments(
                base, index, segments
            )
            if not batch:
                return None
            size += sum(len(entry.command) for entry in batch)
            if size > MAX_REPLAY_BYTES:
                return None
            entries += batch
            base = batch[-1].index
        return entries

    def _entries_from_segments(
        self, base: int, index: int, segments: list[_JournalSegment]
    ) -> list[RaftEntry]:
        for segment in reversed(segments):
            if segment.base <= base < segment.last and segment.path not in self._corrupt_paths:
                batch = _slice_entries(self._read_segment(segment), base, min(index, segment.last))
                if batch:
                    return batch
        return []

    def _read_segment(self, segment: _JournalSegment) -> list[RaftEntry]:
        path = segment.path
        try:
            return journal.recover_journal_contents(path.read_bytes(), str(path)).entries
        except OSError:
            return []  # it was just pruned
        except LogCorruptError as error:
            self._mark_corrupt(path, error)
            return []

    def _read_snapshot(self, path: Path) -> RaftSnapshot | None:
        try:
            return decode_snapshot(path.read_bytes(), str(path))
        except OSError:
            return None
        except LogCorruptError as error:
            self._mark_corrupt(path, error)
            return None

    def _mark_corrupt(self, path: Path, error: LogCorruptError) -> None:
        _log.error("archive_damaged reason=%s", error)
        if (
            path.parent == self._directory
        ):  # the current snapshot gets replaced, and the log handles its errors
            self._corrupt_paths.add(path)

    def _link(self, source: str, name: str) -> None:
        target = self._directory / name
        # After a crash between this link and the compaction, the same name is used again, and the
        # file may have grown.
        target.unlink(missing_ok=True)
        os.link(self._log_dir / source, target)

    def _prune(self) -> None:
        """Delete the oldest files until the archive is within its age, size and count limits.

        A snapshot is deleted together with the journals that start at it, because it is needed as
        long as any of their entries is recent.
        """
        listing = self._list_files()
        current = self._log_dir / SNAPSHOT_FILE
        paths = [(base, path) for base, path in listing.snapshots.items() if path != current]
        paths += [(segment.base, segment.path) for segment in listing.segments]
        groups: dict[int, dict[Path, os.stat_result]] = {}
        for base, path in paths:
            groups.setdefault(base, {})[path] = path.stat()
        files = sum(map(len, groups.values()))
        total = sum(stat.st_size for group in groups.values() for stat in group.values())
        oldest_s = self._now() - self._max_age_s
        limit = min(self._max_bytes, self._free_bytes(self._directory))
        for _, group in sorted(groups.items()):
            is_recent = max(stat.st_mtime for stat in group.values()) >= oldest_s
            if is_recent and total <= limit and files <= MAX_ARCHIVE_FILES:
                return
            for path, stat in group.items():
                path.unlink()
                files = files - 1
                total = total - stat.st_size


def _slice_entries(entries: list[RaftEntry], base: int, index: int) -> list[RaftEntry]:
    """Return the entries in (`base`, `index`], or an empty list if the first of them is missing."""
    if not entries or not entries[0].index <= base + 1 <= entries[-1].index:
        return []
    first = entries[0].index
    return entries[base + 1 - first : index + 1 - first]


def _extract_commands(entries: list[RaftEntry]) -> list[tuple[int, bytes]]:
    """Return the state machine commands with their indexes, skipping Raft's internal entries."""
    return [
        (entry.index, entry.command[1:])
        for entry in entries
        if entry.command[:1] == journal.COMMAND
    ]


def _sync_directory(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
