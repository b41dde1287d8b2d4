"""Raft snapshots, which replace all entries up to an index, and the archive of compacted files."""

from __future__ import annotations

import logging
import os
import re
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from reconciler.errors import NotFound
from reconciler.raft import journal, settings_and_members
from reconciler.raft.disk import Disk, replace_file_atomically
from reconciler.raft.errors import DiskFailedError, LogCorruptError
from reconciler.raft.journal import RaftEntry
from reconciler.raft.settings_and_members import Membership
from reconciler.versioned_structs import DECODE_ERRORS

SNAPSHOT_FILE = "snapshot"
MAGIC = b"mill snapshot 2\n"
MAGIC_V1 = b"mill snapshot 1\n"  # the old format, without the membership
MAX_SNAPSHOT_BYTES = (
    1 << 30
)  # real states are megabytes; bounds what a peer can make this node buffer
_HEADER = struct.Struct("<QQQ")  # index, term, length of the body
_CRC = struct.Struct("<I")  # of header and body
_MEMBERS_LENGTH = struct.Struct("<I")  # starts the body; the membership and then the state follow
HEADER_BYTES = len(MAGIC) + _HEADER.size + _CRC.size


class RaftSnapshot(msgspec.Struct, frozen=True):
    """The state after applying the entry with this `index` and `term`.

    `members` is the membership at that index, or None in a version 1 file.
    """

    index: int
    term: int
    state: bytes
    members: Membership | None = None


def encode_snapshot(snapshot: RaftSnapshot) -> bytes:
    """Encode a snapshot for disk and network: magic, header, checksum, membership and state."""
    members = (
        b""
        if snapshot.members is None
        else settings_and_members.encode_membership(snapshot.members)
    )
    prefix = _MEMBERS_LENGTH.pack(len(members)) + members
    header = _HEADER.pack(snapshot.index, snapshot.term, len(prefix) + len(snapshot.state))
    crc = zlib.crc32(snapshot.state, zlib.crc32(prefix, zlib.crc32(header)))
    return b"".join((MAGIC, header, _CRC.pack(crc), prefix, snapshot.state))


def decode_snapshot(data: bytes, path: str) -> RaftSnapshot:
    """Verify and decode a snapshot. Raises LogCorruptError."""
    start = HEADER_BYTES
    if len(data) < start or not data.startswith((MAGIC, MAGIC_V1)):
        raise LogCorruptError("the Raft snapshot has an invalid header", path, 0)
    index, term, length = _HEADER.unpack_from(data, len(MAGIC))
    header, body = data[len(MAGIC) : len(MAGIC) + _HEADER.size], data[start:]
    if len(body) != length:
        raise LogCorruptError(
            f"the Raft snapshot has {len(body)} bytes, expected {length}", path, len(data)
        )
    if zlib.crc32(body, zlib.crc32(header)) != _CRC.unpack_from(data, start - _CRC.size)[0]:
        raise LogCorruptError(
            "the Raft snapshot is corrupt: its checksum does not match", path, start
        )
    if data.startswith(MAGIC_V1):
        return RaftSnapshot(index, term, body)
    try:
        return RaftSnapshot(index, term, *_split_body(body))
    except (struct.error, *DECODE_ERRORS) as error:
        raise LogCorruptError(
            f"invalid member list in the Raft snapshot: {error}", path, start
        ) from error


def _split_body(body: bytes) -> tuple[bytes, Membership | None]:
    (size,) = _MEMBERS_LENGTH.unpack_from(body)
    end = _MEMBERS_LENGTH.size + size
    members = (
        settings_and_members.decode_membership(body[_MEMBERS_LENGTH.size : end]) if size else None
    )
    return body[end:], members


def snapshot_index_from_header(header: bytes) -> int | None:
    """Return the Raft log index in a snapshot file's header, without verifying the checksum, or
    None if the header is not a snapshot's.
    """
    if len(header) < HEADER_BYTES or not header.startswith((MAGIC, MAGIC_V1)):
        return None
    index: int = _HEADER.unpack_from(header, len(MAGIC))[0]
    return index


class SnapshotStore:
    """Stores this node's single snapshot. The old one remains until its replacement is durable."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.path = disk.full_path_of(SNAPSHOT_FILE)

    def load(self) -> RaftSnapshot | None:
        """Return the verified snapshot, or None if there is none. Raises LogCorruptError or
        DiskFailedError.
        """
        data = self.read()
        return None if data is None else decode_snapshot(data, self.path)

    def verify_and_rewrite(self) -> None:
        """Verify the snapshot on disk and write it to a new file. Raises LogCorruptError or
        DiskFailedError.
        """
        try:
            data = self._disk.read_uncached(SNAPSHOT_FILE)
        except OSError as error:
            raise DiskFailedError("cannot read the Raft snapshot", error, self.path) from error
        if data is not None:
            decode_snapshot(data, self.path)
            self.store(data)

    def read(self) -> bytes | None:
        """Return the raw snapshot file, for sending to a follower. Raises DiskFailedError."""
        try:
            return self._disk.read(SNAPSHOT_FILE)
        except OSError as error:
            raise DiskFailedError("cannot read the Raft snapshot", error, self.path) from error

    def store(self, data: bytes) -> None:
        """Replace the snapshot with `data`, as returned by `encode`. Raises DiskFailedError."""
        try:
            replace_file_atomically(self._disk, SNAPSHOT_FILE, (data,))
        except OSError as error:
            raise DiskFailedError("cannot write the Raft snapshot", error, self.path) from error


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
        self.index, self.oldest = index, oldest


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


class LogArchive:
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
        self._log_dir, self._directory = log_dir, log_dir / ARCHIVE_DIR
        self._now = now
        self._max_age_s, self._max_bytes = max_age_s, max_bytes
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
                files, total = files - 1, total - stat.st_size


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
