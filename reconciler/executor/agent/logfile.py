"""Write and read an allocation's log files, with timestamps and rotation.

Lines are read in raw blocks, so each reader holds one block in memory rather than a whole log.
`DIR/current` grows to 10 MB and is then rotated to `current.1` and `current.2`; the oldest file is
deleted. A line is `2026-01-31T12:00:00.000001Z stdout TEXT`. Timestamps have a fixed width and are
unique within an allocation, so they sort as text and identify a line. A longer line than
MAX_LINE_BYTES is stored in parts, and all but the last have `+` in place of the space before TEXT.
"""

from __future__ import annotations

import calendar
import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

MAX_FILE_BYTES = 10 * 1024 * 1024
LOG_FILE_NAMES = ("current", "current.1", "current.2")  # newest first
RUNS_FILE = "runs"  # the last timestamp before each of the two newest runs
REMOVED_FILE = "removed"  # the position of the last line that rotation has removed
PIPED_FILE = "piped"  # exists if stdout was piped to the caller of `mill run`
STDERR_MARKER = "Z stderr "
SHIFT_FILE = "shifted"  # the range of timestamps that was last moved back, and how far
MAX_FUTURE_US = 60_000_000
"""Timestamps that are further ahead came from a wrong clock."""
MAX_LINE_BYTES = 16 * 1024  # longer lines are split, to limit a reader's memory
BLOCK_BYTES = 64 * 1024
"""Small, because each of many readers holds a few blocks, but well above the longest line."""
DECODE_CHUNK_BYTES = 16 * 1024
"""How much of a block is decoded at once. Decoded lines take ten times as much memory."""
NOTICE_STREAM = "mill"
"""The stream name of notices that mill inserts while reading. It never appears in a file."""
GAP_STREAM = "gap"
"""The stream name of the `--` between groups of lines around matches. It is never in a file."""
TIMESTAMP_BYTES = 27
_SECOND_US = 1_000_000
_TIMESTAMP_RE = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z")
_MARK_OFFSET = TIMESTAMP_BYTES + len(" stdout")
_MARK_RE = re.compile(rb"^(.{%d})\+" % _MARK_OFFSET, re.MULTILINE)
_LINE_START_RE = re.compile(b"^" + _TIMESTAMP_RE.pattern, re.MULTILINE)
_STREAMS = {name.encode(): name for name in ("stdout", "stderr", NOTICE_STREAM, GAP_STREAM)}


class LogLine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One line of output. `ts` is RFC 3339 UTC with microseconds; `stream` is stdout or stderr."""

    ts: str
    stream: str
    line: str


class LogPosition(msgspec.Struct, frozen=True, array_like=True):
    """A place in a log: the timestamp of the line before it, and the number of lines before it."""

    timestamp: str = ""
    lines: int = 0


class ContinuedLine(bytes):
    """A part of a long line, other than the last."""


class TimestampShift(msgspec.Struct, frozen=True, array_like=True):
    """A correction that moved a log's timestamps from `first` to `last` back by `shift_us`."""

    first: str
    last: str
    shift_us: int

    def apply(self, stamp: str) -> str:
        """Return the new value of a timestamp."""
        if not (self.first <= stamp <= self.last and _TIMESTAMP_RE.fullmatch(stamp.encode())):
            return stamp
        return _format_timestamp(_parse_timestamp_us(stamp) - self.shift_us)


class LineSplitter:
    """Splits a byte stream into lines, and holds back the unfinished one in `partial_line`."""

    def __init__(self) -> None:
        self.partial_line = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Add output bytes, and return the lines that they complete, without newlines. Lines longer
        than MAX_LINE_BYTES are split.
        """
        lines = (self.partial_line + data).split(b"\n")
        self.partial_line = lines.pop()
        if (
            len(self.partial_line) <= MAX_LINE_BYTES
            and max(map(len, lines), default=0) <= MAX_LINE_BYTES
        ):
            return lines
        chunks = [chunk for line in lines for chunk in _split_long_line(line)]
        *complete, self.partial_line = _split_long_line(self.partial_line)
        return chunks + complete

    def flush(self) -> list[bytes]:
        """Return and clear the unfinished line, if there is one."""
        rest = self.partial_line
        self.partial_line = b""
        return [rest] if rest else []


class LogFile:
    """Appends timestamped lines to `directory/current`. A full disk drops lines without raising."""

    def __init__(self, directory: Path, file_bytes: int = MAX_FILE_BYTES) -> None:
        self._directory = directory
        self._file_bytes = file_bytes
        self._lost_lines = 0
        last = read_last_lines(directory, 1)
        self._last_us = _parse_timestamp_us(last[0].ts) if last else 0
        self._open()

    def append(self, stream: bytes, lines: list[bytes]) -> None:
        """Append lines of `stream`, each with a unique, increasing timestamp."""
        notice = b""
        if self._lost_lines:
            text = b"mill: %d lines of this log were lost: the disk was full" % self._lost_lines
            notice = self._format_lines(b"stderr", [text])
        # Use one write. Otherwise a disk with room for only the notice would fill up with notices.
        if self._write(notice + self._format_lines(stream, lines)):
            self._lost_lines = 0
        else:
            self._lost_lines += len(lines)

    def mark_container_restart(self) -> None:
        """Record that later lines belong to a new run of the program; see
        `read_container_restart_times`.
        """
        newest = [*read_container_restart_times(self._directory), _format_timestamp(self._last_us)][
            -2:
        ]
        temp_path = self._directory / f".{RUNS_FILE}"
        with suppress(OSError):  # on a full disk, readers fall back to the leader's clock
            temp_path.write_text("\n".join(newest))
            temp_path.replace(self._directory / RUNS_FILE)

    def correct_future_timestamps(self) -> None:
        """Move the timestamps of a clock that was ahead back, so that new lines get true ones."""
        if shift := correct_future_timestamps(self._directory):
            self._last_us = _parse_timestamp_us(shift.last) - shift.shift_us

    def close(self) -> None:
        """Close the file. Nothing is buffered."""
        os.close(self._file)

    def _open(self) -> None:
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        self._file = os.open(self._directory / LOG_FILE_NAMES[0], flags, 0o600)
        self._size = os.fstat(self._file).st_size
        if self._size and os.pread(self._file, 1, self._size - 1) != b"\n":
            self._size += os.write(self._file, b"\n")  # finish a line that was cut off by a kill

    def _format_lines(self, stream: bytes, lines: list[bytes]) -> bytes:
        start_us = max(time.time_ns() // 1000, self._last_us + 1)
        self._last_us = start_us + len(lines) - 1
        blocks = []
        while lines:
            second, us = divmod(start_us, _SECOND_US)
            batch = lines[: _SECOND_US - us]
            lines = lines[_SECOND_US - us :]
            to_second = time.strftime("%Y-%m-%dT%H:%M:%S.", time.gmtime(second)).encode()
            template = to_second + b"%06dZ " + stream + b" %b\n"
            part_template = to_second + b"%06dZ " + stream + b"+%b\n"
            blocks += [
                (part_template if type(pair[1]) is ContinuedLine else template) % pair
                for pair in enumerate(batch, us)
            ]
            start_us += len(batch)
        return b"".join(blocks)

    def _write(self, block: bytes) -> bool:
        try:
            if self._size and self._size + len(block) > self._file_bytes:
                self._rotate()
            if os.write(self._file, block) == len(block):
                self._size += len(block)
                return True
        except OSError:
            pass  # a full or failing disk; the loss is noted in the log once writes succeed again
        with suppress(OSError):
            os.ftruncate(self._file, self._size)
        return False

    def _rotate(self) -> None:
        # Record the removal first, so that no reader finds a gap without its record.
        removed = _measure_oldest_file(self._directory)
        is_recorded = removed is None or _write_removed_position(self._directory, removed)
        for older, newer in ((2, 1), (1, 0)):
            with suppress(FileNotFoundError):
                os.replace(
                    self._directory / LOG_FILE_NAMES[newer], self._directory / LOG_FILE_NAMES[older]
                )
        if removed is not None and not is_recorded:  # a full disk has space now
            _write_removed_position(self._directory, removed)
        full = self._file
        self._open()
        os.close(full)


class LogFollower:
    """Reads an allocation's lines once each, in order, across rotations.

    Blocking; not thread-safe. Without `keeps_marks`, the parts of a long line look like lines.
    """

    def __init__(self, directory: Path, after: str, *, keeps_marks: bool = False) -> None:
        self._directory = directory
        self._keeps_marks = keeps_marks
        self._after = after.encode()
        self._file: BinaryIO | None = None

    @property
    def last_read_timestamp(self) -> str:
        """The timestamp of the last line that was read."""
        return self._after.decode()

    def read(self) -> bytes:
        """Return up to BLOCK_BYTES of the next lines, or b"" if there are no new ones."""
        if self._after > _format_timestamp(time.time_ns() // 1000).encode():
            self._follow_correction()
        if self._file is None:
            self._file = self._open_first_file()
        while self._file is not None:
            # Check before reading, so that the end of a rotated file is final.
            rotated = self._is_rotated(self._file)
            block = _read_complete_lines(self._file)
            lines = _lines_after(block, self._after)
            if lines:
                self._after = _last_timestamp(lines) or self._after
                return lines if self._keeps_marks else _remove_marks(lines)
            if not block:
                if not rotated:
                    return b""
                following = self._open_next_file()
                if following is None:
                    return b""
                self.close()
                self._file = following
        return b""

    def close(self) -> None:
        """Close the file that is being read."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _follow_correction(self) -> None:
        """Move the position with its line, if the log's timestamps have been moved back."""
        with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
            data = (self._directory / SHIFT_FILE).read_bytes()
            moved = msgspec.json.decode(data, type=TimestampShift).apply(self.last_read_timestamp)
            # During another jump, new lines may get timestamps of the same range.
            if moved != self.last_read_timestamp and (
                _read_last_timestamp(self._directory) < self._after
            ):
                self._after = moved.encode()
                self.close()

    def _open_first_file(self) -> BinaryIO | None:
        """Open the newest file that starts at or before `after`, or else the oldest file."""
        with ExitStack() as stack:
            files = _open_all(self._directory, stack)
            first_file = next((f for f in files if _first_timestamp(f) <= self._after), None)
            return _duplicate_file(first_file or (files[-1] if files else None), stack)

    def _open_next_file(self) -> BinaryIO | None:
        """Open the oldest file that starts after the last line read; return None if there
        is none.
        """
        with ExitStack() as stack:
            files = reversed(_open_all(self._directory, stack))
            return _duplicate_file(
                next((f for f in files if _first_timestamp(f) > self._after), None), stack
            )

    def _is_rotated(self, file: BinaryIO) -> bool:
        try:
            return (self._directory / LOG_FILE_NAMES[0]).stat().st_ino != os.fstat(
                file.fileno()
            ).st_ino
        except FileNotFoundError:
            return True


def find_start_of_last_lines(
    directory: Path, count: int, after: str = "", until: str = "~", containing: str = ""
) -> str:
    """Return the timestamp after which a reader must start to get only the last `count` lines of an
    allocation's log.

    Returns `after` if there are no more lines than that. Only lines after `after`, up to `until`
    and with the text `containing` are counted. Blocking.
    """
    lower_bound = after.encode()
    upper_bound = until.encode()
    text = containing.encode()
    with ExitStack() as stack:
        for file in _open_all(directory, stack):
            for line in _lines_backwards(file):
                stamp = line[:TIMESTAMP_BYTES]
                if not _TIMESTAMP_RE.fullmatch(stamp):
                    continue
                if stamp <= lower_bound:
                    return after
                if stamp <= upper_bound and text in line:
                    if not count:
                        return stamp.decode()
                    count -= 1
    return after


def iter_blocks_newest_first(directory: Path, stack: ExitStack) -> Iterator[bytes]:
    """Return an iterator over a log's blocks, newest first. `stack` closes the files."""
    return (block for file in _open_all(directory, stack) for block in _blocks_backwards(file))


def extract_timestamps(block: bytes) -> list[str]:
    """Return the timestamps of a block's complete lines."""
    return [
        line[:TIMESTAMP_BYTES].decode()
        for line in block.split(b"\n")[:-1]
        if _TIMESTAMP_RE.match(line)
    ]


def has_no_lines_after_timestamp(block: bytes, after: str) -> bool:
    """Return whether a block of log lines is non-empty and has no line with a timestamp later than
    `after`.
    """
    return b"" < _last_timestamp(block) <= after.encode()


def read_last_lines(
    directory: Path, count: int, after: str = "", until: str = "~"
) -> list[LogLine]:
    """Return the last `count` lines between two timestamps. All are held in memory at once."""
    follower = LogFollower(directory, find_start_of_last_lines(directory, count, after, until))
    lines: list[LogLine] = []
    try:
        while len(lines) < count and (block := follower.read()):
            lines += [line for line in parse_log_lines(block) if line.ts <= until]
    finally:
        follower.close()
    return lines[:count]


def read_last_lines_including_stderr(directory: Path, count: int) -> list[LogLine]:
    """Return the last `count` log lines, making sure that they include the final stderr lines of
    the container's latest run.

    The two streams arrive through separate pipes, so their relative order is not the program's, and
    buffered stdout is often written at exit. Either can push a fatal error out of a plain tail. Up
    to half of the lines are reserved for stderr. Piped stdout is left out: a `read` token sees
    these lines.
    """
    if (directory / PIPED_FILE).exists():
        return _last_errors(directory, count, after="")[::-1]
    errors = _last_errors(
        directory, (count + 1) // 2, after=max(read_container_restart_times(directory), default="")
    )
    others = [line for line in read_last_lines(directory, count) if line not in errors]
    recent = others[max(0, len(others) + len(errors) - count) :]
    return sorted((*errors, *recent), key=lambda line: line.ts)


def _last_errors(directory: Path, count: int, after: str) -> list[LogLine]:
    """Return the last `count` lines of stderr that are later than `after`, newest first."""
    errors: list[LogLine] = []
    with ExitStack() as stack:
        for file in _open_all(directory, stack):
            for block in _blocks_backwards(file):
                if len(errors) >= count or has_no_lines_after_timestamp(block, after):
                    return errors[:count]
                if STDERR_MARKER.encode() in block:  # decoding 30 MB of stdout would take seconds
                    errors += [
                        line
                        for line in reversed(parse_log_lines(block))
                        if line.stream == "stderr" and line.ts > after
                    ]
    return errors[:count]


def filter_log_lines(block: bytes, until: str, containing: str) -> bytes:
    """Return the lines of a block that are not later than `until` and have the
    text `containing`.
    """
    if (until == "~" or _last_timestamp(block) <= until.encode()) and not containing:
        return block
    upper_bound = until.encode()
    text = containing.encode()
    return b"".join(
        line + b"\n"
        for line in block.split(b"\n")[:-1]
        if line[:TIMESTAMP_BYTES] <= upper_bound and text in line
    )


def read_container_restart_times(directory: Path) -> list[str]:
    """Return the log timestamps that mark the container's two latest starts, oldest first, if they
    were recorded.

    Each is the last timestamp before that start.
    """
    try:
        timestamps = (directory / RUNS_FILE).read_text().split("\n")
    except OSError, UnicodeDecodeError:
        return []
    return (
        timestamps
        if all(_TIMESTAMP_RE.fullmatch(timestamp.encode()) for timestamp in timestamps)
        else []
    )


def correct_future_timestamps(directory: Path) -> TimestampShift | None:
    """Move a log's last lines back so that they end now, if they are in the future. Blocking.

    Timestamps must increase, so otherwise all later lines would be in the future too. The lines
    since the clock's jump are moved, or all lines if there was no jump. They are overwritten in
    place, newest last, so that the order holds at every moment. Raises OSError.
    """
    last = _read_last_timestamp(directory).decode()
    shift_us = _parse_timestamp_us(last) - time.time_ns() // 1000 if last else 0
    if shift_us <= MAX_FUTURE_US:
        return None
    with ExitStack() as stack:
        first, first_us = last, _parse_timestamp_us(last)
        for block in iter_blocks_newest_first(directory, stack):
            for stamp in reversed(extract_timestamps(block)):
                if (stamp_us := _parse_timestamp_us(stamp)) < first_us - shift_us:
                    break
                first = stamp
                first_us = stamp_us
            else:
                continue
            break
    shift = TimestampShift(first, last, shift_us)
    for name in reversed(LOG_FILE_NAMES):
        with suppress(FileNotFoundError), (directory / name).open("r+b") as file:
            while block := _read_complete_lines(file):
                if find_last_timestamp(block) >= first:
                    moved = _LINE_START_RE.sub(lambda m: shift.apply(m[0].decode()).encode(), block)
                    os.pwrite(file.fileno(), moved, file.tell() - len(block))
    with suppress(OSError):  # On a full disk, readers miss lines until the old timestamps pass.
        if restarts := read_container_restart_times(directory):
            (directory / RUNS_FILE).write_text("\n".join(map(shift.apply, restarts)))
        if (removed := read_removed_position(directory)).timestamp:
            position = LogPosition(shift.apply(removed.timestamp), removed.lines)
            _write_removed_position(directory, position)
        (directory / SHIFT_FILE).write_bytes(msgspec.json.encode(shift))
    return shift


def _read_last_timestamp(directory: Path) -> bytes:
    with ExitStack() as stack:
        blocks = iter_blocks_newest_first(directory, stack)
        return next(filter(None, map(_last_timestamp, blocks)), b"")


def read_removed_position(directory: Path) -> LogPosition:
    """Return the position up to which rotation has removed a log's lines."""
    try:
        return msgspec.json.decode((directory / REMOVED_FILE).read_bytes(), type=LogPosition)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return LogPosition()


def _measure_oldest_file(directory: Path) -> LogPosition | None:
    """Return the position at the end of the file that the next rotation removes, if any."""
    earlier = read_removed_position(directory)
    try:
        with (directory / LOG_FILE_NAMES[-1]).open("rb") as file:
            count = sum(block.count(b"\n") for block in iter(lambda: file.read(BLOCK_BYTES), b""))
            timestamp = find_last_timestamp(next(_blocks_backwards(file), b""))
    except OSError:
        return None
    return LogPosition(timestamp, earlier.lines + count) if timestamp > earlier.timestamp else None


def _write_removed_position(directory: Path, position: LogPosition) -> bool:
    temp_path = directory / f".{REMOVED_FILE}"
    try:
        temp_path.write_bytes(msgspec.json.encode(position))
        temp_path.replace(directory / REMOVED_FILE)
    except OSError:
        return False
    return True


def find_last_timestamp(block: bytes) -> str:
    """Return the timestamp of a block's last line, or "" if it has none."""
    return _last_timestamp(block).decode()


def format_notice_log_line(stamp: str, text: str) -> bytes:
    """Format a notice from mill as a log line that follows the line with the given timestamp."""
    return f"{stamp} {NOTICE_STREAM} {text}\n".encode()


def parse_timestamp_s(stamp: str) -> float:
    """Convert a log timestamp to seconds since the epoch."""
    return _parse_timestamp_us(stamp) / _SECOND_US


def _format_timestamp(us: int) -> str:
    second, rest = divmod(us, _SECOND_US)
    return time.strftime("%Y-%m-%dT%H:%M:%S.", time.gmtime(second)) + f"{rest:06d}Z"


def parse_log_lines(block: bytes) -> list[LogLine]:
    """Parse a block of raw log file bytes into log lines, skipping any that were truncated when the
    writer was killed.
    """
    lines = []
    for line in block.split(b"\n"):
        stamp, _, rest = line.partition(b" ")
        name, space, text = rest.partition(b" ")
        stream = _STREAMS.get(name)
        if space and stream and _TIMESTAMP_RE.fullmatch(stamp):
            lines.append(LogLine(stamp.decode(), stream, text.decode(errors="replace")))
    return lines


def split_log_block_into_chunks(block: bytes) -> Iterator[bytes]:
    """Split a block at line ends into chunks of up to DECODE_CHUNK_BYTES, or one longer line."""
    start = 0
    while start < len(block):
        end = (
            block.rfind(b"\n", start, start + DECODE_CHUNK_BYTES) + 1
            or block.find(b"\n", start) + 1
            or len(block)
        )
        yield block[start:end]
        start = end


def _split_long_line(line: bytes) -> list[bytes]:
    """Split a line at MAX_LINE_BYTES, but never inside a UTF-8 character (RFC 3629)."""
    chunks: list[bytes] = []
    while len(line) > MAX_LINE_BYTES:
        cut = MAX_LINE_BYTES
        while cut > MAX_LINE_BYTES - 4 and line[cut] & 0xC0 == 0x80:
            cut -= 1
        chunks.append(ContinuedLine(line[:cut]))
        line = line[cut:]
    return [*chunks, line]


def _remove_marks(block: bytes) -> bytes:
    has_marks = b"Z stdout+" in block or b"Z stderr+" in block
    return _MARK_RE.sub(rb"\1 ", block) if has_marks else block


def find_end_of_whole_lines(block: bytes) -> int:
    """Return the length of a block without the parts of an unfinished long line at its end."""
    end = len(block)
    while end and _MARK_RE.match(block, start := block.rfind(b"\n", 0, end - 1) + 1):
        end = start
    return end


def _parse_timestamp_us(ts: str) -> int:
    seconds = calendar.timegm((int(ts[:4]), *(int(ts[at : at + 2]) for at in range(5, 18, 3))))
    return seconds * _SECOND_US + int(ts[20:26])


def _read_complete_lines(file: BinaryIO) -> bytes:
    """Read the next block of complete lines, leaving an unfinished line for the next call."""
    block = file.read(BLOCK_BYTES)
    end = block.rfind(b"\n") + 1
    file.seek(end - len(block), os.SEEK_CUR)
    return block[:end]


def _lines_after(block: bytes, after: bytes) -> bytes:
    """Return the block from its first line after `after`. A truncated line joins the next one."""
    if _last_timestamp(block) <= after:
        return b""
    start = 0
    while block[start : start + TIMESTAMP_BYTES] <= after:
        start = block.index(b"\n", start) + 1
    return block[start:]


def _last_timestamp(block: bytes) -> bytes:
    """Return the last valid timestamp in a block, or b"" if there is none."""
    end = len(block)
    while end > 0:
        start = block.rfind(b"\n", 0, end - 1) + 1
        stamp = block[start : start + TIMESTAMP_BYTES]
        if _TIMESTAMP_RE.fullmatch(stamp):
            return stamp
        end = start
    return b""


def _first_timestamp(file: BinaryIO) -> bytes:
    """Return the file's first timestamp or, if it is empty, a value that sorts after any."""
    start = os.pread(file.fileno(), TIMESTAMP_BYTES, 0)
    return start if len(start) == TIMESTAMP_BYTES else b"~"


def _blocks_backwards(file: BinaryIO) -> Iterator[bytes]:
    """Yield the file from its end, in blocks that start at the beginning of a line."""
    end = file.seek(0, os.SEEK_END)
    rest = b""
    while end:
        start = max(0, end - BLOCK_BYTES)
        raw = os.pread(file.fileno(), end - start, start) + rest
        cut = (raw.find(b"\n") + 1 or len(raw)) if start else 0
        rest = raw[:cut]
        yield _remove_marks(raw[cut:])
        end = start


def _lines_backwards(file: BinaryIO) -> Iterator[bytes]:
    for block in _blocks_backwards(file):
        yield from reversed(block.split(b"\n"))


def _open_all(directory: Path, stack: ExitStack) -> list[BinaryIO]:
    """Open the existing log files, newest first, retrying if a rotation happens meanwhile."""
    for _ in range(10):  # a rotation takes 10 MB of output; even one retry is rare
        files: list[BinaryIO] = []
        for name in LOG_FILE_NAMES:
            with suppress(FileNotFoundError):
                files.append(stack.enter_context((directory / name).open("rb")))
        if [os.fstat(file.fileno()).st_ino for file in files] == _inodes(directory):
            break
        stack.close()
    return files


def _inodes(directory: Path) -> list[int]:
    inodes = []
    for name in LOG_FILE_NAMES:
        with suppress(FileNotFoundError):
            inodes.append((directory / name).stat().st_ino)
    return inodes


def _duplicate_file(file: BinaryIO | None, stack: ExitStack) -> BinaryIO | None:
    """Return `file` with a new descriptor, because `stack` closes the original."""
    if file is None:
        return None
    return os.fdopen(os.dup(file.fileno()), "rb")
