"""Read the lines of a log that an export has not delivered, and store the export's progress."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog

from reconciler.executor.agent.logfile import (
    LOG_FILE_NAMES,
    LogFollower,
    LogPosition,
    find_end_of_whole_lines,
    find_last_timestamp,
    read_removed_position,
)
from reconciler.executor.rpc.messages import LogExportLoss
from reconciler.versioned_structs import DECODE_ERRORS

log = structlog.get_logger()


class LogCursor(msgspec.Struct):
    """An export's position in one log.

    `attributes` are kept here, because the container's record may leave the state before its lines
    are sent. `size` is the result of `measure_log` when the position last reached the end.
    `is_piped`: standard output went to the caller of `mill run`, and is not exported.
    """

    attributes: dict[str, str]
    position: LogPosition
    size: tuple[int, int] | None = None
    has_unsent_lines: bool = False
    is_piped: bool = False


class ExportProgress(msgspec.Struct):
    """The progress of one export on one node.

    `index` is that of a state with the export's latest settings. A restarted node replays older
    states, whose settings must not apply again. `selection` holds `services` and `access`.
    """

    index: int = 0
    selection: tuple[tuple[str, ...], bool] | None = None
    cursors: dict[str, LogCursor] = {}
    sent_lines: int = 0
    sent_ms: int = 0
    loss: LogExportLoss | None = None


def load_progress(path: Path) -> ExportProgress:
    """Read a progress file. If it is missing or damaged, the export starts from the beginning."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=ExportProgress)
    except FileNotFoundError:
        return ExportProgress()
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("log_export_progress_unreadable", path=str(path), reason=str(error))
        return ExportProgress()


def save_progress(path: Path, progress: ExportProgress) -> None:
    """Replace a progress file. It is not synced: an older one only causes lines to be repeated."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    temp_path = path.with_suffix(".tmp")
    temp_path.write_bytes(msgspec.json.encode(progress))
    temp_path.replace(path)


def measure_log(directory: Path) -> tuple[int, int] | None:
    """Return a value that changes whenever a log grows, or None if it has no current file."""
    try:
        status = (directory / LOG_FILE_NAMES[0]).stat()
    except FileNotFoundError:
        return None
    return status.st_mtime_ns, status.st_size


class LogChunk(NamedTuple):
    """The lines of a log up to the position `end`.

    `size` is set if that is the end of the log. `has_gap`: rotation has removed the lines.
    """

    end: LogPosition
    block: bytes
    size: tuple[int, int] | None
    has_gap: bool = False


class ChunkReader:
    """Reads a log from a given position. Blocking.

    The file stays open between reads, because finding a position again reads up to 10 MB.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._follower: LogFollower | None = None
        self._position: LogPosition | None = None
        self._read_ahead = b""

    def read(self, position: LogPosition, max_bytes: int) -> LogChunk:
        """Return the lines after `position`: as many as fit in `max_bytes`, and at least one."""
        if self._follower is None or self._position != position:
            self.close()
            self._follower = LogFollower(self._directory, position.timestamp, keeps_marks=True)
        size = measure_log(self._directory)
        block = self._read_ahead
        self._read_ahead = b""
        while len(block) < max_bytes and (more := self._follower.read()):
            block += more
        if len(block) >= max_bytes:
            cut = block.rfind(b"\n", 0, max_bytes) + 1 or block.find(b"\n") + 1
            # End before a long line rather than within it, so that it can be joined.
            cut = find_end_of_whole_lines(block[:cut]) or cut
            size, block, self._read_ahead = None, block[:cut], block[cut:]
        # Check after reading: the follower skips files that a rotation has removed meanwhile.
        removed = read_removed_position(self._directory)
        if removed.timestamp > position.timestamp:
            self.close()
            return LogChunk(removed, b"", None, has_gap=True)
        self._position = LogPosition(
            find_last_timestamp(block) or self._follower.last_read_timestamp,
            position.lines + block.count(b"\n"),
        )
        return LogChunk(self._position, block, size)

    def close(self) -> None:
        if self._follower is not None:
            self._follower.close()
        self._follower = None
        self._read_ahead = b""
