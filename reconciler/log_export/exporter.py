"""Send one node's logs to one receiver, at least once and in order for each container.

The log files are the only buffer. The log process writes them, so nothing here can block a
container.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from reconciler.executor.agent.logfile import LogPosition, read_removed_position
from reconciler.executor.agent.logwriter import STREAMS, output_fifo_path
from reconciler.executor.rpc.messages import INGRESS_LOG, LogExportLoss, LogExportReport
from reconciler.executor.storage.disk_usage import is_nearly_full
from reconciler.fsm.state import State
from reconciler.language.spec import LogExportSpec
from reconciler.log_export import otlp
from reconciler.log_export.cursors import (
    ChunkReader,
    LogChunk,
    LogCursor,
    load_progress,
    measure_log,
    save_progress,
)
from reconciler.log_export.receiver import ReceiverClient
from reconciler.log_export.records import ResourceLogs, parse_records
from reconciler.log_export.selection import LogSelector, describe_log, remove_stdout
from reconciler.util.clock import Clock
from reconciler.util.clock_jumps import settled_time_ms

log = structlog.get_logger()

PROBE_SERVICE = "mill.export"
"""The `service.name` of the line that tests a receiver. No service has a dot in its name."""
MAX_BATCH_BYTES = 256 * 1024
"""Of the log files. As JSON, that is under 2 MB, and receivers commonly accept 4 MB or more."""
MIN_RETRY_DELAY_S = 2.0
MAX_RETRY_DELAY_S = 30.0
MAX_RETRY_AFTER_S = 600.0
ALARM_DELAY_MS = 30_000
"""A receiver may be unavailable for this long, as for a restart, without an alarm."""
LOSS_ALARM_DURATION_MS = 3_600_000
UNSENT_LOG_RETENTION_MS = 86_400_000
"""How long after its last line an unsent log outlives its container's record."""


class _Batch(NamedTuple):
    """The chunks of one request, by log. `line_count` omits the lines that are left out."""

    chunks: dict[str, LogChunk]
    line_count: int
    logs: list[ResourceLogs]


class LogExporter:
    """Runs one export on one node. `scan` may be called while `send_pending` is waiting."""

    def __init__(
        self,
        spec: LogExportSpec,
        node: str,
        logs_dir: Path,
        progress_path: Path,
        get_state: Callable[[], State],
        receiver: ReceiverClient,
        clock: Clock,
    ) -> None:
        self.spec = spec
        self._node = node
        self._logs_dir = logs_dir
        self._progress_path = progress_path
        self._get_state = get_state
        self._receiver = receiver
        self._clock = clock
        self._progress = load_progress(progress_path)
        # Lines that rotation removed before the export selected their log are no loss.
        self._is_new = self._progress.selection != (spec.services, spec.access)
        self._progress.selection = spec.services, spec.access
        self._progress.index = max(self._progress.index, get_state().index)
        self._selector = LogSelector(spec, get_state())
        self._unselected: set[str] = set()
        self._readers: dict[str, ChunkReader] = {}
        self._batch_bytes = MAX_BATCH_BYTES
        self._backoff_s = 0.0
        self._error = ""
        self._failing_since_ms = 0
        self._is_misconfigured = False
        self._is_saved = False
        self._has_pending_lines = asyncio.Event()

    def build_report(self) -> LogExportReport:
        """Return the export's status for the node's heartbeat."""
        now_ms = self._clock.wall_ms()
        progress = self._progress
        is_lasting = self._is_misconfigured or now_ms - self._failing_since_ms >= ALARM_DELAY_MS
        return LogExportReport(
            name=self.spec.name,
            sent_lines=progress.sent_lines,
            sent_ms=progress.sent_ms,
            failing_since_ms=self._failing_since_ms,
            error=self._error if is_lasting else "",
            loss=self._find_recent_loss(),
        )

    def list_logs_to_keep(self) -> set[str]:
        """Return the logs with unsent lines that the periodic clean-up should not remove yet."""
        disk = shutil.disk_usage(self._logs_dir)
        if is_nearly_full(disk.total, disk.free):
            return set()
        oldest_ns = (settled_time_ms(self._clock.wall_ms()) - UNSENT_LOG_RETENTION_MS) * 1_000_000
        return {
            name
            for name, cursor in self._progress.cursors.items()
            if (size := measure_log(self._logs_dir / name))
            and size != cursor.size
            and size[0] > oldest_ns
        }

    def scan(self, log_names: set[str]) -> None:
        """Notice the logs that are new, have grown or were removed since the last scan."""
        state = self._get_state()
        cursors = self._progress.cursors
        if new_names := log_names - cursors.keys() - self._unselected:
            self._selector = LogSelector(self.spec, state)
        for name in sorted(new_names):
            if attributes := describe_log(state, self._node, name):
                start = read_removed_position(self._logs_dir / name) if self._is_new else None
                is_piped = name in state.runs and state.runs[name].piped
                cursors[name] = LogCursor(attributes, start or LogPosition(), is_piped=is_piped)
                self._is_saved = False
        self._is_new = False
        self._unselected &= log_names
        for name, cursor in list(cursors.items()):
            if not self._selector.is_selected(cursor.attributes["service.name"]):
                self._unselected.add(name)
            elif name in log_names:
                size = measure_log(self._logs_dir / name)
                if size and size[1] and size != cursor.size and not cursor.has_unsent_lines:
                    cursor.has_unsent_lines = True
                    self._is_saved = False
                continue
            elif cursor.has_unsent_lines:
                self._record_loss(0, f"the log of {name} was removed before it was sent")
            del cursors[name]
            self._is_saved = False
        if self._readers.keys() - cursors.keys() or any(
            cursor.has_unsent_lines for cursor in cursors.values()
        ):
            self._has_pending_lines.set()
        if new_names or self._failing_since_ms or not self._has_pending_lines.is_set():
            self._save()  # otherwise the next batch does

    async def wait_for_pending_lines(self) -> None:
        """Wait until a scan finds work for `send_pending`."""
        await self._has_pending_lines.wait()

    async def send_pending(self) -> float:
        """Send batches until no lines are left or a request fails.

        Returns the seconds to wait before a retry, or 0 if there was no failure.
        """
        while names := self._list_pending():
            batch = await self._read_batch(names)
            self._skip_rotated_lines(batch)
            result = (
                await self._receiver.send(
                    self.spec, self._get_state(), batch.logs, self._build_probe()
                )
                if batch.line_count
                else None
            )
            if result is not None and result.kind in ("unavailable", "misconfigured"):
                self._close_readers()
                self._save()
                return self.record_failure(result)
            blocks = [chunk.block for chunk in batch.chunks.values()]
            is_divisible = sum(block.count(b"\n") for block in blocks) > 1
            if result is not None and result.kind == "too_large" and is_divisible:
                self._batch_bytes = max(sum(map(len, blocks)) // 2, 1)
                continue
            if result is not None:
                self._record_final_result(batch, result)
            has_more = self._advance(batch)
            self._save()
            if not has_more:
                break
        self._clear_failure()
        self._has_pending_lines.clear()
        return 0.0

    def record_failure(self, result: otlp.ExportResult) -> float:
        """Record a failed attempt, and return the seconds to wait before the next one."""
        if result.reason != self._error:
            log.warning("log_export_failed", export=self.spec.name, reason=result.reason)
        self._error, self._is_misconfigured = result.reason, result.kind == "misconfigured"
        self._failing_since_ms = self._failing_since_ms or self._clock.wall_ms()
        self._backoff_s = min(max(2 * self._backoff_s, MIN_RETRY_DELAY_S), MAX_RETRY_DELAY_S)
        jittered_s = self._backoff_s * random.uniform(0.5, 1.0)  # noqa: S311
        return max(jittered_s, min(result.retry_after_s, MAX_RETRY_AFTER_S))

    async def close(self) -> None:
        self._close_readers()
        await self._receiver.close()

    def _list_pending(self) -> list[str]:
        """Return the logs with unsent lines, the one that has waited longest first."""
        cursors = self._progress.cursors
        for name in self._readers.keys() - cursors.keys():
            self._readers.pop(name).close()
        return [name for name, cursor in cursors.items() if cursor.has_unsent_lines]

    async def _read_batch(self, names: list[str]) -> _Batch:
        cursors = {name: self._progress.cursors[name] for name in names}
        reading = asyncio.ensure_future(asyncio.to_thread(self._read_and_parse, cursors))
        try:
            return await asyncio.shield(reading)
        except asyncio.CancelledError:
            await asyncio.wait([reading])  # the thread uses the readers, which `close` closes
            raise

    def _read_and_parse(self, cursors: dict[str, LogCursor]) -> _Batch:
        chunks = {}
        logs = []
        remaining_bytes = self._batch_bytes
        for name, cursor in cursors.items():
            if name not in self._readers:
                self._readers[name] = ChunkReader(self._logs_dir / name)
            is_complete = not output_fifo_path(self._logs_dir, name, STREAMS[0]).exists()
            chunk = chunks[name] = self._readers[name].read(cursor.position, remaining_bytes)
            if is_complete and chunk.size:
                self._readers.pop(name).close()
            block = remove_stdout(chunk.block) if cursor.is_piped else chunk.block
            if block := self._selector.remove_own_requests(block) if name == INGRESS_LOG else block:
                logs.append(ResourceLogs(cursor.attributes, parse_records(block)))
            remaining_bytes -= len(chunk.block)
            if remaining_bytes <= 0 or (chunk.block and not chunk.size):
                break
        return _Batch(chunks, sum(len(records) for _, records in logs), logs)

    def _build_probe(self) -> ResourceLogs:
        text = "the receiver refused a batch; this line tests whether it accepts others"
        return ResourceLogs(
            {
                "service.name": PROBE_SERVICE,
                "service.instance.id": self._node,
                "host.name": self._node,
            },
            [(self._clock.wall_ms() * 1_000_000, "stderr", text, False)],
        )

    def _skip_rotated_lines(self, batch: _Batch) -> None:
        for name, chunk in batch.chunks.items():
            cursor = self._progress.cursors.get(name)
            if cursor is not None and chunk.has_gap:
                self._record_loss(
                    max(chunk.end.lines - cursor.position.lines, 0),
                    f"the log of {name} was rotated before its lines were sent",
                )
                cursor.position = chunk.end

    def _record_final_result(self, batch: _Batch, result: otlp.ExportResult) -> None:
        self._clear_failure()
        if result.kind == "accepted":
            lost = min(result.rejected_lines, batch.line_count)
            if lost < batch.line_count:
                self._progress.sent_lines += batch.line_count - lost
                self._progress.sent_ms = self._clock.wall_ms()
            self._batch_bytes = min(self._batch_bytes * 33 // 32 + 1, MAX_BATCH_BYTES)
        else:
            lost = batch.line_count
            self._batch_bytes = MAX_BATCH_BYTES
        if lost:
            self._record_loss(lost, result.reason)

    def _advance(self, batch: _Batch) -> bool:
        """Move the cursors past a batch, and return whether another batch may have more lines."""
        cursors = self._progress.cursors
        for name, chunk in batch.chunks.items():
            # Move it to the end, so that one busy container cannot starve the others.
            if cursor := cursors.pop(name, None):
                cursors[name] = cursor
                cursor.position, cursor.size = chunk.end, chunk.size
                cursor.has_unsent_lines = chunk.size is None
        self._is_saved = False
        return any(chunk.block or chunk.has_gap for chunk in batch.chunks.values())

    def _clear_failure(self) -> None:
        self._error = ""
        self._failing_since_ms = 0
        self._backoff_s = 0.0

    def _find_recent_loss(self) -> LogExportLoss | None:
        loss = self._progress.loss
        return (
            loss if loss and self._clock.wall_ms() - loss.at_ms < LOSS_ALARM_DURATION_MS else None
        )

    def _record_loss(self, lines: int, reason: str) -> None:
        """Record lines that will never be delivered; 0 stands for an unknown number."""
        log.warning("log_export_lost_lines", export=self.spec.name, lines=lines, reason=reason)
        now_ms = self._clock.wall_ms()
        earlier = self._find_recent_loss() or LogExportLoss(since_ms=now_ms)
        self._progress.loss = LogExportLoss(
            lines=earlier.lines + lines,
            has_uncounted_lines=earlier.has_uncounted_lines or not lines,
            reason=reason,
            since_ms=earlier.since_ms,
            at_ms=now_ms,
        )
        self._is_saved = False

    def _save(self) -> None:
        if not self._is_saved:
            # On a full disk, keep exporting. A restart then repeats some lines.
            with suppress(OSError):
                save_progress(self._progress_path, self._progress)
                self._is_saved = True

    def _close_readers(self) -> None:
        while self._readers:
            self._readers.popitem()[1].close()
