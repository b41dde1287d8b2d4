"""The Raft journal: entries, term and vote, made durable before any peer learns of them.

Appends are buffered; `sync` writes everything since the last sync and syncs once (group commit).
After a failed write or sync the journal is closed permanently. A new one can be opened from the
disk's contents (see `disk_and_quorum_recovery.py`).
"""

from __future__ import annotations

import contextlib
import logging
import struct
import zlib

import msgspec

from reconciler.raft.disk import Disk, DiskFile, replace_file_atomically
from reconciler.raft.errors import DiskFailedError, LogCorruptError, LogFailedError

JOURNAL_FILE = "journal"
RESERVE_BYTES = 4 << 20  # the file grows in steps, so that syncing new data updates no metadata

_log = logging.getLogger(__name__)


class Journal:
    """The on-disk store of a node's Raft log entries, current term and vote.

    It holds the entries from `first_index` to `last_entry`, and is never empty once Raft has
    appended one. Raises LogCorruptError on opening, and DiskFailedError from any read or write.

    On opening, the file is verified from its first byte and copied to a new file. The previous
    process's last writes, and the file's name, may exist only in the page cache: unsynced, or never
    to be written because their sync failed (see `disk_and_quorum_recovery.py`).
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._path = disk.full_path_of(JOURNAL_FILE)
        self._pending: list[bytes] = []
        self._file: DiskFile | None = None
        self._failure: DiskFailedError | None = None
        try:
            data = disk.read_uncached(JOURNAL_FILE)
            if data is None:
                self._state = JournalContents()
                self._rewrite()
            else:
                self._state = recover_journal_contents(data, self._path)
                self._log_torn_write()
                self._replace_contents(copy_recovered_records(data, self._state))
        except OSError as error:
            raise self._record_failure(error) from error

    @property
    def first_index(self) -> int:
        return self._state.entries[0].index

    @property
    def last_entry(self) -> RaftEntry:
        return self._state.entries[-1]

    @property
    def term(self) -> int:
        """The current term, as last stored."""
        return self._state.term

    @property
    def voted_for(self) -> str | None:
        """The node that this node voted for in the current term."""
        return self._state.vote

    @property
    def size_bytes(self) -> int:
        """The number of bytes used in the journal file."""
        return self._state.end

    @property
    def has_unsynced_records(self) -> bool:
        """True if any records are waiting for `sync`."""
        return bool(self._pending)

    def __len__(self) -> int:
        return len(self._state.entries)

    def __getitem__(self, at: int) -> RaftEntry:
        """Return an entry by list position, not by log index. Negative positions count from the
        end.
        """
        return self._state.entries[at]

    def slice_entries_by_position(self, position: slice) -> list[RaftEntry]:
        """Return a slice of the entries by list position, not by log index."""
        return self._state.entries[position]

    def copy_entries(self) -> list[RaftEntry]:
        """Return a copy of all entries.

        Thread-safe: copying a list is atomic in the interpreter, as is each change the Raft thread
        makes to it.
        """
        return self._state.entries[:]

    def get_entry(self, index: int) -> RaftEntry | None:
        """Return the entry at `index`, or None if it is not in the journal."""
        entries = self._state.entries
        position = index - entries[0].index
        return entries[position] if 0 <= position < len(entries) else None

    def read_entry_batch(self, index: int, max_bytes: int) -> list[RaftEntry]:
        """Return entries starting at `index`, up to `max_bytes` in total but at least one."""
        entries = self._state.entries
        selected: list[RaftEntry] = []
        size = 0
        for position in range(index - entries[0].index, len(entries)):
            size += len(entries[position].command) + RECORD_OVERHEAD_BYTES
            if selected and size > max_bytes:
                break
            selected.append(entries[position])
        return selected

    def size_of_entries_after(self, index: int) -> int:
        """Return the total size of the entries after `index`."""
        entries = self._state.entries
        following = entries[max(0, index + 1 - entries[0].index) :]
        return (
            sum(len(entry.command) for entry in following) + len(following) * RECORD_OVERHEAD_BYTES
        )

    def first_index_within_size_limit(self, index: int, max_bytes: int) -> int:
        """Return the first log index of the run of entries that ends at `index` and has a total
        size of about `max_bytes`.
        """
        entries = self._state.entries
        position = index - entries[0].index
        size = 0
        while position > 0 and size < max_bytes:
            position -= 1
            size += len(entries[position].command) + RECORD_OVERHEAD_BYTES
        return entries[position].index

    def entries_between(self, after: int, last: int) -> list[RaftEntry]:
        """Return the entries in the range (`after`, `last`], all of which must be in
        the journal.
        """
        entries = self._state.entries
        first = entries[0].index
        assert first <= after + 1 <= last + 1 <= entries[-1].index + 1, "what is committed is held"
        return entries[after + 1 - first : last + 1 - first]

    def has_entry(self, index: int, term: int) -> bool:
        """Return True if the journal has an entry with this index and term."""
        entry = self.get_entry(index)
        return entry is not None and entry.term == term

    def append(self, entry: RaftEntry) -> None:
        """Add the next entry; durable after `sync`."""
        entries = self._state.entries
        assert not entries or entry.index == entries[-1].index + 1, "the log has no gaps"
        entries.append(entry)
        self._pending.append(encode_entry(self._state.end, entry))

    def truncate_from(self, index: int) -> None:
        """Drop the entry at `index` and all later ones. Durable after `sync`."""
        assert self.first_index < index <= self.last_entry.index, "what is cut must be there"
        del self._state.entries[index - self.first_index :]
        self._pending.append(encode_record(TRUNCATE_RECORD, self._state.end, index, 0, b""))

    def store_term_and_vote(self, term: int, vote: str | None) -> None:
        """Make the term and the vote durable before returning."""
        if (term, vote) == (self._state.term, self._state.vote):
            return
        assert term >= self._state.term, "terms never go back"
        self._state.term = term
        self._state.vote = vote
        self._pending.append(encode_vote(self._state.end, term, vote))
        self.sync()

    def sync(self) -> None:
        """Make everything appended durable, with one write and one sync."""
        if not self._pending:
            return
        data = b"".join(self._pending)
        if self._file is None:
            raise self._failure or LogFailedError("the Raft journal is closed", at=self._path)
        try:
            if self._state.end + len(data) > self._reserved_bytes:
                length = max(RESERVE_BYTES, len(data))
                self._file.preallocate(self._reserved_bytes, length)
                self._reserved_bytes += length
            self._file.write_at(self._state.end, data)
            self._file.sync()
        except OSError as error:
            raise self._record_failure(error) from error
        self._pending.clear()
        self._state.end += len(data)

    def compact(self, index: int) -> None:
        """Rewrite the journal without the entries below `index`. A crash leaves either the old or
        the new file.
        """
        del self._state.entries[: max(0, index - self.first_index)]
        self._rewrite_or_fail()

    def reset(self, entry: RaftEntry) -> None:
        """Replace all entries with `entry`, after a snapshot that covers everything up to it."""
        self._state.entries[:] = [entry]
        self._rewrite_or_fail()

    def close(self) -> None:
        """Sync, unless an earlier write failed, and close the file."""
        if self._file is not None:
            self.sync()
            self._seal()
            self._close_file()

    def close_without_sync(self) -> None:
        """Close the file without syncing. Unsynced records may be lost."""
        self._pending.clear()
        self._close_file()

    def _log_torn_write(self) -> None:
        state = self._state
        if state.torn_bytes:
            _log.warning(
                "journal_torn path=%s offset=%d dropped_bytes=%d",
                self._path,
                state.end,
                state.torn_bytes,
            )

    def _seal(self) -> None:
        """Append a redundant vote record before the journal is closed, so that recovery cannot
        mistake corruption of earlier records for an interrupted last write.
        """
        state = self._state
        self._pending.append(encode_vote(state.end, state.term, state.vote))
        self.sync()

    def _rewrite_or_fail(self) -> None:
        try:
            self._rewrite()
        except OSError as error:
            raise self._record_failure(error) from error

    def _rewrite(self) -> None:
        state = self._state
        self._replace_contents(encode_journal_file(state.term, state.vote, state.entries))

    def _replace_contents(self, content: bytes) -> None:
        state = self._state
        self._pending.clear()
        self._close_file()
        state.end = replace_file_atomically(self._disk, JOURNAL_FILE, (content,))
        self._file = self._disk.open(JOURNAL_FILE)
        self._reserved_bytes = state.end

    def _record_failure(self, error: OSError) -> DiskFailedError:
        self._close_file()
        self._failure = DiskFailedError("cannot write the Raft journal", error, self._path)
        return self._failure

    def _close_file(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            # Everything was either synced or abandoned, so an error from close(2) is irrelevant.
            with contextlib.suppress(OSError):
                file.close()


def check_no_gap_after_snapshot(journal: Journal, snapshot_index: int, path: str) -> None:
    """Raise LogCorruptError if entries are missing between the snapshot and the journal."""
    if len(journal) and journal.first_index > snapshot_index:
        raise LogCorruptError(
            f"the Raft log is corrupt: entries {snapshot_index + 1} to {journal.first_index - 1} "
            "are missing "
            "between the snapshot and the journal",
            path,
            0,
        )


# The journal's file format, and recovery after a crash. Pure.
#
# A record is a header (marker, kind, length, batch, index, term), a CRC-32 of header and payload,
# and the payload. `batch` is the offset at which the write containing the record started. A write
# starts only after the previous one was synced. Therefore:
#
# - If a bad record is followed by a valid one whose batch started AFTER it, synced data was damaged
#   and the file cannot be trusted (`LogCorruptError`).
# - Otherwise a crash tore the last write, whose sectors may have reached the disk in any order.
#   Nothing in it was acknowledged, so the file is truncated at the bad record.
#
# A file that was written in full and renamed into place starts with a base record, which gives the
# length that was synced as a unit. Damage below that offset is never a torn write.


MAGIC = b"mill log 1\n"
ENTRY_RECORD = 1
TRUNCATE_RECORD = 2
VOTE_RECORD = 3
BASE_RECORD = 4
COMMAND, NO_OP, CONFIGURATION = b"\0", b"\1", b"\2"  # an entry's first byte, as in pysyncobj
RECORD_MARKER = 0x4CB5  # starts each record, to speed up the search for records after damage
MAX_PAYLOAD_BYTES = 8 << 20  # larger than any entry; bounds a corrupt length field
_HEADER = struct.Struct("<HBxIQQQ")  # marker, kind, payload length, batch, index, term
_CRC = struct.Struct("<I")
_HEADER_WITH_CRC = struct.Struct("<HBxIQQQI")  # both, read at once
RECORD_OVERHEAD_BYTES = _HEADER.size + _CRC.size
_MARKER_BYTES = struct.pack("<H", RECORD_MARKER)


class RaftEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A Raft log entry: the command's bytes, its index (starting at 1) and its term."""

    command: bytes
    index: int
    term: int


class JournalRecord(msgspec.Struct, frozen=True):
    """A decoded journal record. `end` is the offset just past it."""

    kind: int
    batch: int
    index: int
    term: int
    payload: bytes
    end: int


class JournalContents(msgspec.Struct):
    """The contents of a journal file: entries, term, vote and the offset for the next write."""

    entries: list[RaftEntry] = msgspec.field(default_factory=list)
    term: int = 0
    vote: str | None = None
    base: int = 0
    end: int = 0
    torn_bytes: int = 0


def encode_record(kind: int, batch: int, index: int, term: int, payload: bytes) -> bytes:
    header = _HEADER.pack(RECORD_MARKER, kind, len(payload), batch, index, term)
    return header + _CRC.pack(zlib.crc32(payload, zlib.crc32(header))) + payload


def encode_entry(batch: int, entry: RaftEntry) -> bytes:
    return encode_record(ENTRY_RECORD, batch, entry.index, entry.term, entry.command)


def encode_vote(batch: int, term: int, vote: str | None) -> bytes:
    """Encode a record of the current term and this node's vote in it."""
    return encode_record(VOTE_RECORD, batch, 0, term, (vote or "").encode())


def decode_record(data: bytes, offset: int) -> JournalRecord | None:
    """Return the record at `offset`, or None if there is no valid record."""
    body = offset + RECORD_OVERHEAD_BYTES
    if body > len(data):
        return None
    marker, kind, length, batch, index, term = _HEADER.unpack_from(data, offset)
    if (
        marker != RECORD_MARKER
        or kind not in (ENTRY_RECORD, TRUNCATE_RECORD, VOTE_RECORD, BASE_RECORD)
        or length > MAX_PAYLOAD_BYTES
    ):
        return None
    end = body + length
    if end > len(data):
        return None
    payload = data[body:end]
    crc = zlib.crc32(payload, zlib.crc32(data[offset : offset + _HEADER.size]))
    if crc != _CRC.unpack_from(data, body - _CRC.size)[0]:
        return None
    return JournalRecord(kind, batch, index, term, payload, end)


def recover_journal_contents(data: bytes, path: str) -> JournalContents:
    """Parse a journal file. Raises LogCorruptError with the file and offset.

    Only a torn final write is dropped; `torn_bytes` gives its size.
    """
    if not data.startswith(MAGIC):
        raise LogCorruptError("the Raft journal has an invalid header", path, 0)
    state = JournalContents(end=len(MAGIC))
    while (record := decode_record(data, state.end)) is not None:
        if record.batch > state.end:
            raise LogCorruptError("a Raft journal record is at the wrong offset", path, state.end)
        _replay_record(state, record, path)
        state.end = record.end
        if record.kind == ENTRY_RECORD:
            _replay_entries(state, data)
    if state.end < state.base or state.base == 0:
        raise LogCorruptError("a Raft journal record is corrupt", path, state.end)
    # Megabytes may be preallocated. One comparison is much faster than stripping byte by byte.
    if not data.endswith(bytes(len(data) - state.end)):
        _check_torn_write(data, state, path)
        state.torn_bytes = len(data[state.end :].rstrip(b"\0"))
    return state


def encode_journal_file(term: int, vote: str | None, entries: list[RaftEntry]) -> bytes:
    """Encode a complete journal file as one batch at offset 0: magic, base record, vote and
    entries.
    """
    content = encode_vote(0, term, vote) + b"".join(encode_entry(0, entry) for entry in entries)
    base = len(MAGIC) + RECORD_OVERHEAD_BYTES + len(content)
    return MAGIC + encode_record(BASE_RECORD, 0, base, 0, b"") + content


def copy_recovered_records(data: bytes, state: JournalContents) -> bytes:
    """Return a complete journal file with the records that `recover` read from `data`.

    The records are copied rather than re-encoded, which takes less than a tenth of the time at
    startup. Each keeps its offset, so its batch still starts at or before it. The new base record
    states that all of them were synced as a unit.
    """
    body = len(MAGIC) + RECORD_OVERHEAD_BYTES
    base = encode_record(BASE_RECORD, 0, state.end, 0, b"")
    return b"".join((MAGIC, base, memoryview(data)[body : state.end]))


def _replay_entries(state: JournalContents, data: bytes) -> None:
    """Replay a run of consecutive entry records on a fast path.

    This inlines `decode_record` and `_replay_record`, and reads 100,000 entries in a third of the
    time. It stops at any other record and leaves that to those two functions.
    """
    last = state.entries[-1]
    index = last.index
    term = last.term
    end = state.end
    unpack = _HEADER_WITH_CRC.unpack_from
    crc32 = zlib.crc32
    append = state.entries.append
    while (body := end + RECORD_OVERHEAD_BYTES) <= len(data):
        marker, kind, length, batch, entry_index, entry_term, crc = unpack(data, end)
        stop = body + length
        if (
            marker != RECORD_MARKER
            or kind != ENTRY_RECORD
            or length > MAX_PAYLOAD_BYTES
            or stop > len(data)
        ):
            break
        if batch > end or entry_index != index + 1 or entry_term < term:
            break
        payload = data[body:stop]
        if crc32(payload, crc32(data[end : end + _HEADER.size])) != crc:
            break
        append(RaftEntry(payload, entry_index, entry_term))
        index = entry_index
        term = entry_term
        end = stop
    state.end = end


def _replay_record(state: JournalContents, record: JournalRecord, path: str) -> None:
    if record.kind == BASE_RECORD:
        if state.end != len(MAGIC):
            raise LogCorruptError(
                "the Raft journal is corrupt: it has a duplicate base record "
                "(the record of its first index)",
                path,
                state.end,
            )
        state.base = record.index
        return
    if record.kind == VOTE_RECORD:
        if record.term < state.term:
            raise LogCorruptError(
                "the Raft journal is corrupt: the term in the Raft journal decreases",
                path,
                state.end,
            )
        try:
            state.term, state.vote = record.term, record.payload.decode() or None
        except UnicodeDecodeError:
            raise LogCorruptError(
                "the Raft journal has an invalid vote record", path, state.end
            ) from None
        return
    entries = state.entries
    if record.kind == TRUNCATE_RECORD:
        if not entries or not entries[0].index < record.index <= entries[-1].index:
            raise LogCorruptError(
                f"the Raft journal has an invalid truncation record for index {record.index}",
                path,
                state.end,
            )
        del entries[record.index - entries[0].index :]
        return
    if entries and (record.index != entries[-1].index + 1 or record.term < entries[-1].term):
        raise LogCorruptError(
            "the Raft journal is corrupt, because its entries are out of order: entry "
            f"{record.index} of term {record.term} follows entry "
            f"{entries[-1].index} of term {entries[-1].term}",
            path,
            state.end,
        )
    entries.append(RaftEntry(record.payload, record.index, record.term))


def _check_torn_write(data: bytes, state: JournalContents, path: str) -> None:
    """Raise LogCorruptError if a valid record after the damage belongs to a later write."""
    offset = data.find(_MARKER_BYTES, state.end + 1)
    while offset >= 0:
        record = decode_record(data, offset)
        if record is not None and record.batch > state.end:
            raise LogCorruptError(
                "a Raft journal record is corrupt and is followed by valid records", path, state.end
            )
        offset = data.find(_MARKER_BYTES, offset + 1 if record is None else record.end)
