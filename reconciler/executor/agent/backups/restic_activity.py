"""Watch a running restic: report its progress and retries, and notice if it stalls.

restic 0.14 reports no progress for a restore, and waits for a silent store without a limit. So
progress is measured by the kernel's counters of its reads and writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from reconciler.util.sizes import format_approximate_size

POLL_INTERVAL_S = 1.0
MIN_REPORT_INTERVAL_S, MAX_REPORT_INTERVAL_S = 2.0, 30.0
"""Between these limits, the interval is a tenth of the time so far. Each report is a line of
output.
"""
STALL_NOTICE_S, STALL_TIMEOUT_S = 20.0, 600.0
"""The time without progress until the user sees a notice, and until restic is stopped."""
MIN_PROGRESS_BYTES = 256 << 10
"""More than restic's retries, lock refreshes and status lines add up to within the timeout."""
_BACKUP_STATUS_RE = re.compile(rb'"total_bytes":(\d+),"bytes_done":(\d+)[,}]')
_RETRY_RE = re.compile(r"returned error, retrying after [^ ]+: (.*)")


def find_last_retry_error(stderr_lines: Sequence[str]) -> str:
    """Return the error of the last request that restic repeated, or ""."""
    return next((m[1] for line in reversed(stderr_lines) if (m := _RETRY_RE.search(line))), "")


class ResticActivity:
    """The activity of one restic process, whose latest error lines are in `stderr_lines`.

    `transferred_bytes` counts a stream's content. With `writes_files`, the process's own writes
    are counted instead. `verb` describes those bytes; if it is "", they are not reported.
    """

    def __init__(self, stderr_lines: Sequence[str], verb: str, *, writes_files: bool) -> None:
        self._stderr_lines = stderr_lines
        self._verb = verb
        self._writes_files = writes_files
        self._is_waiting_for_peer = False
        self.transferred_bytes = 0
        self.total_bytes = 0

    def read_backup_status(self, output: bytes) -> None:
        """Take the progress of a backup of files from restic's JSON output."""
        for total, done in _BACKUP_STATUS_RE.findall(output):
            self.total_bytes = int(total)
            self.transferred_bytes = int(done)

    @contextlib.contextmanager
    def waiting_for_peer(self) -> Iterator[None]:
        """Do not blame the store for the time that a database takes to write or load a chunk."""
        self._is_waiting_for_peer = True
        try:
            yield
        finally:
            self._is_waiting_for_peer = False

    async def watch_until_stalled(
        self, pid: int, on_status: Callable[[str], None], max_silence_s: float
    ) -> None:
        """Pass the status to `on_status` now and then. Return once the process has stalled."""
        clock = asyncio.get_running_loop().time
        started_at = progressed_at = reported_at = clock()
        last_io_bytes = 0
        last_status = ""
        while clock() - progressed_at < min(STALL_TIMEOUT_S, max_silence_s):
            await asyncio.sleep(POLL_INTERVAL_S)
            now = clock()
            counters = _read_io_counters(pid)
            if self._writes_files and counters and counters[1] >= MIN_PROGRESS_BYTES:
                self.transferred_bytes = counters[1]
            is_active = not counters or sum(counters) - last_io_bytes >= MIN_PROGRESS_BYTES
            if is_active or self._is_waiting_for_peer:
                progressed_at = now
                last_io_bytes = sum(counters)
            interval_s = min(
                max(MIN_REPORT_INTERVAL_S, (now - started_at) / 10), MAX_REPORT_INTERVAL_S
            )
            status = self._describe(now - progressed_at)
            if status != last_status and now - reported_at >= interval_s:
                reported_at = now
                last_status = status
                on_status(status)

    def _describe(self, stalled_s: float) -> str:
        parts = []
        if self._verb and self.transferred_bytes:
            amount = format_approximate_size(self.transferred_bytes)
            if total := self.total_bytes:  # The kernel also counts restic's writes to its cache.
                done = min(self.transferred_bytes, total)
                amount = f"{format_approximate_size(done)} of {format_approximate_size(total)}"
            parts.append(f"{amount} {self._verb}")
        if error := find_last_retry_error(self._stderr_lines):
            parts.append(f"retrying after the store's last error: {error}")
        elif stalled_s >= STALL_NOTICE_S:
            parts.append("waiting for the backup store to respond")
        return "; ".join(parts)


def _read_io_counters(pid: int) -> tuple[int, ...]:
    """Return the bytes that a process has read and written, or () if they are unknown."""
    try:
        lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    except OSError:
        return ()
    return tuple(int(line.split()[1]) for line in lines[:2])
