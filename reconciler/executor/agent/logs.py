"""The agent's interface to allocation logs: attach containers and read their output.

A separate process (`logwriter.py`), which outlives the agent, writes the logs. Reading needs only
the files (`logfile.py`), so it works while that process is down.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import AsyncGenerator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import msgspec
import structlog

from reconciler.companion import process_launcher
from reconciler.errors import MillError
from reconciler.executor.agent import logwriter
from reconciler.executor.agent.logfile import (
    LOG_FILE_NAMES,
    PIPED_FILE,
    LogFollower,
    LogLine,
    extract_timestamps,
    filter_log_lines,
    find_start_of_last_lines,
    format_notice_log_line,
    has_no_lines_after_timestamp,
    iter_blocks_newest_first,
    parse_timestamp_s,
    read_container_restart_times,
    read_last_lines,
    read_last_lines_including_stderr,
)
from reconciler.executor.agent.logsearch import LogLineFilter, MatchContext
from reconciler.executor.agent.singleton_lease import (
    EXPIRED,
    mark_alloc_to_kill_on_lease_expiry,
    read_lease_expiry,
    write_lease_expiry,
)
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.linux_syscalls import memfd_create

RESPONSE_TIMEOUT_S = 10.0
RETRY_DELAY_S = 0.02
SUPERVISE_INTERVAL_S = 6.0
FOLLOW_POLL_INTERVAL_S = 0.1  # the maximum delay of a follower
DRAIN_QUIET_PERIOD_S = 0.05
"""A log that has not grown for this long after its container's exit is complete."""
MAX_DRAIN_CHECKS = 20
LAG_NOTICE_THRESHOLD_S = 5.0
"""A reader that lags by this much gets a notice, and another each time the lag doubles."""

log = structlog.get_logger()
_ALLOC_ID_RE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,200}")


class LogProcessError(MillError):
    """The log process cannot be started, or rejected a request. `at` is its directory."""

    problem_type = "logs-failed"


class LogStore:
    """The agent's interface for capturing, reading and deleting the container logs of one node.

    The logs are in a root-only `directory`. Create one instance per node process. `process_label`
    is the node's network namespace, which `ps` shows on the log process's command line.
    """

    def __init__(self, directory: Path, process_label: str = "") -> None:
        self._directory = directory.absolute()
        self._companion = logwriter.log_writer_process_handle(self._directory)
        self._process_label = process_label
        self._start_lock = asyncio.Lock()
        # Keep each FIFO open here too, so that a container's last output stays in the pipe even if
        # the log process is killed and the container exits before it is back.
        self._fifo_fds: dict[str, list[int]] = {}
        self.masked_texts: dict[str, list[bytes]] = {}
        """The texts to mask in each allocation's log. Set them before the log process starts."""
        self.upgrade_error = ""
        """Why an older log process could not be replaced, or ""."""

    @property
    def directory(self) -> Path:
        """The directory with a subdirectory for each log."""
        return self._directory

    async def ensure_log_writer_running(self) -> None:
        """Start the log writer process unless it is already running and responding. It reopens all
        attached FIFOs by itself.

        Raises LogProcessError if it cannot be started.
        """
        async with self._start_lock:
            deadline = time.monotonic() + process_launcher.START_TIMEOUT_S
            while not await asyncio.to_thread(self._is_responding):
                if time.monotonic() > deadline:
                    raise LogProcessError(
                        "cannot collect container logs: the log process is not responding",
                        hint="check free disk space and the log of this node",
                        at=str(self._directory),
                    )
                await self._start(take_over=False)
                await asyncio.sleep(RETRY_DELAY_S)

    async def keep_log_writer_running(self) -> None:
        """Restart the log process whenever it exits, until cancelled.

        While it is down, containers block on their output and Envoy buffers its own.
        """
        while True:
            await sleep_until_next_tick(SUPERVISE_INTERVAL_S)
            with suppress(LogProcessError, OSError):
                await self.ensure_log_writer_running()

    async def upgrade_log_process(self) -> None:
        """Replace a log process of another mill version without losing or splitting lines.

        On failure the old process continues, and `upgrade_error` has the reason.
        """
        async with self._start_lock:
            if not await process_launcher.is_companion_process_outdated(self._companion):
                return
            try:
                await self._start(take_over=True)
            except LogProcessError as error:
                self.upgrade_error = str(error)
                log.warning("log_process_not_renewed", reason=str(error))
            else:
                self.upgrade_error = ""
                log.info("log_process_renewed")

    def kill_alloc_on_lease_expiry(self, alloc: str, lease_path: Path, cgroup: str) -> None:
        """Make the log writer process kill an allocation when the node's singleton lease expires,
        even if the agent is down.

        The allocation must be attached. Takes effect at the next `mark_container_restart`.
        """
        mark_alloc_to_kill_on_lease_expiry(
            self._directory / _validate_alloc_id(alloc), lease_path, cgroup
        )

    def kill_alloc_after(self, alloc: str, delay_s: float, cgroup: str) -> None:
        """Make the log writer process kill an allocation shortly after a delay, even if the agent
        is down. This gives the allocation a lease of its own, which nothing extends.
        """
        lease_path = self._deadline_path(alloc)
        write_lease_expiry(lease_path, time.monotonic() + delay_s)
        self.kill_alloc_on_lease_expiry(alloc, lease_path, cgroup)

    def read_deadline(self, alloc: str) -> float | None:
        """Return the monotonic time at which the delay of `kill_alloc_after` ends, or None."""
        deadline = read_lease_expiry(self._deadline_path(alloc))
        return None if deadline == EXPIRED else deadline

    def _deadline_path(self, alloc: str) -> Path:
        return self._directory / _validate_alloc_id(alloc) / "deadline"

    async def start_capturing_output(self, alloc: str) -> tuple[str, str]:
        """Start logging an allocation, and return the paths of its stdout and stderr FIFOs.

        Idempotent. Restarting the container in place needs no new call.
        """
        await self._request(logwriter.StartCapturingOutputRequest(_validate_alloc_id(alloc)))
        paths = self.output_fifo_paths(alloc)
        if alloc not in self._fifo_fds:
            flags = os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC
            self._fifo_fds[alloc] = [os.open(path, flags) for path in paths]
        return paths

    def output_fifo_paths(self, alloc: str) -> tuple[str, str]:
        """Return the paths of an allocation's stdout and stderr FIFOs, which may not exist yet."""
        stdout, stderr = (
            logwriter.output_fifo_path(self._directory, _validate_alloc_id(alloc), stream)
            for stream in logwriter.STREAMS
        )
        return str(stdout), str(stderr)

    async def correct_future_timestamps(self) -> None:
        """Move the timestamps of all logs back, if they are in the future."""
        for alloc in self.list_allocs():
            try:
                await self._request(logwriter.CorrectTimestampsRequest(alloc))
            except LogProcessError as error:
                log.warning("log_timestamps_not_corrected", alloc=alloc, reason=error.what)

    async def mark_container_restart(self, alloc: str) -> None:
        """Record in an allocation's log that its container is starting again. Call this before each
        start of an attached container.
        """
        try:
            await self._request(logwriter.MarkContainerRestartRequest(_validate_alloc_id(alloc)))
        except (
            LogProcessError
        ) as error:  # an older log process, which could not be replaced, lacks this request
            log.warning("run_not_noted", alloc=alloc, reason=error.what)

    async def wait_until_output_logged(self, alloc: str) -> None:
        """Wait until the log has all output of a container that has exited.

        The shim may still be copying output when it reports the exit, and it does not signal when
        it is done.
        """
        current = self._directory / _validate_alloc_id(alloc) / LOG_FILE_NAMES[0]
        with suppress(OSError):
            for _ in range(MAX_DRAIN_CHECKS):
                size = current.stat().st_size
                await asyncio.sleep(DRAIN_QUIET_PERIOD_S)
                if current.stat().st_size == size:
                    break
        try:
            await self._request(logwriter.DrainLogRequest(alloc))
        except LogProcessError as error:  # the log process of an earlier version lacks this request
            log.warning("log_not_drained", alloc=alloc, reason=error.what)

    async def copy_output_to_fifos(self, alloc: str, stdout: Path, stderr: Path) -> None:
        """Copy an attached allocation's raw output to two FIFOs that are open for reading.

        A slow reader blocks the output. If the reader leaves, only logging continues.
        """
        (self._directory / _validate_alloc_id(alloc) / PIPED_FILE).touch()
        await self._request(
            logwriter.CopyOutputToFifosRequest(_validate_alloc_id(alloc), str(stdout), str(stderr))
        )

    async def flush_output_to_attached_client(self, alloc: str) -> None:
        """Send an exited container's remaining output to its tap (the FIFOs that an attached client
        reads), and close the tap.
        """
        await self._request(logwriter.FlushOutputFifosRequest(_validate_alloc_id(alloc)))

    async def stop_capturing_output(self, alloc: str) -> None:
        """Log the remaining output of an exited container and remove its FIFOs."""
        await self._request(logwriter.StopCapturingOutputRequest(_validate_alloc_id(alloc)))
        self._close_fifos(alloc)

    async def remove(self, alloc: str) -> None:
        """Delete the allocation's log, if it exists."""
        await self._request(logwriter.RemoveLogRequest(_validate_alloc_id(alloc)))
        self._close_fifos(alloc)

    def list_allocs(self) -> list[str]:
        """Return the sorted IDs of the allocations that have a log on this node."""
        return sorted(
            p.name
            for p in self._directory.iterdir()
            if _ALLOC_ID_RE.fullmatch(p.name) and (p / "current").exists()
        )

    def list_log_directories(self) -> set[str]:
        """Return the names of all logs. Unlike `list_allocs`, this includes a log that is in the
        middle of a rotation.
        """
        with os.scandir(self._directory) as entries:
            return {e.name for e in entries if _ALLOC_ID_RE.fullmatch(e.name) and e.is_dir()}

    async def tail(
        self, alloc: str, lines: int, after: str = "", until: str = "~"
    ) -> list[LogLine]:
        """Return the last few lines, oldest first, or none if the allocation has no log."""
        return await asyncio.to_thread(
            read_last_lines, self._directory / _validate_alloc_id(alloc), lines, after, until
        )

    async def tail_including_stderr(self, alloc: str, lines: int) -> list[LogLine]:
        """Return the last lines, oldest first, always including the last lines of stderr."""
        return await asyncio.to_thread(
            read_last_lines_including_stderr, self._directory / _validate_alloc_id(alloc), lines
        )

    async def read_container_restart_times(self, alloc: str) -> list[str]:
        """Return the log timestamps that mark the container's two latest starts, oldest first, if
        they were recorded.
        """
        return await asyncio.to_thread(
            read_container_restart_times, self._directory / _validate_alloc_id(alloc)
        )

    async def find_start_of_last_lines(
        self, alloc: str, lines: int, after: str = "", until: str = "~", containing: str = ""
    ) -> str:
        """Return the time after which the last `lines` lines that pass the filters were written."""
        directory = self._directory / _validate_alloc_id(alloc)
        return await asyncio.to_thread(
            find_start_of_last_lines, directory, lines, after, until, containing
        )

    async def find_start_of_last_matching_lines(
        self, alloc: str, lines: int, after: str, until: str, grep: str
    ) -> str:
        """Return the timestamp after which a reader must start to get the last `lines` log lines
        that match `grep`, between `after` and `until`.
        """
        with ExitStack() as stack:
            matcher = stack.enter_context(closing(LogLineFilter(grep)))
            blocks = iter_blocks_newest_first(self._directory / _validate_alloc_id(alloc), stack)
            while (block := await asyncio.to_thread(next, blocks, None)) is not None:
                if has_no_lines_after_timestamp(block, after):
                    break
                matches = extract_timestamps(
                    await matcher.select(filter_log_lines(block, until, ""))
                )
                if len(matches) > lines:
                    return max(after, matches[-lines - 1])
                lines -= len(matches)
        return after

    async def read(
        self,
        alloc: str,
        after: str = "",
        until: str = "~",
        containing: str = "",
        *,
        follow: bool = True,
        grep: str = "",
        lines_before: int = 0,
        lines_after: int = 0,
    ) -> AsyncGenerator[bytes]:
        """Yield raw blocks of the lines after `after`; with `follow`, continue until the log ends.

        A log ends when its allocation is detached or removed, or if it was never attached. Raises
        PatternError if `grep` is invalid or too expensive.
        """
        directory = self._directory / _validate_alloc_id(alloc)
        follower = LogFollower(directory, after)
        matcher = LogLineFilter(grep)
        context = MatchContext(lines_before, lines_after)
        caught_up = False
        notice_threshold_s = LAG_NOTICE_THRESHOLD_S
        try:
            while follower.last_read_timestamp <= until:
                # Check before reading: once the FIFO is gone, the files are complete.
                ended = not logwriter.output_fifo_path(
                    self._directory, alloc, logwriter.STREAMS[0]
                ).exists()
                last = follower.last_read_timestamp
                block = await asyncio.to_thread(follower.read)
                if not block:
                    if ended or not follow:
                        return
                    caught_up = True
                    notice_threshold_s = LAG_NOTICE_THRESHOLD_S
                    await asyncio.sleep(FOLLOW_POLL_INTERVAL_S)
                    continue
                lag_s = (
                    time.time() - parse_timestamp_s(follower.last_read_timestamp)
                    if caught_up
                    else 0.0
                )
                if lag_s > notice_threshold_s:
                    notice_threshold_s = 2 * lag_s
                    yield format_notice_log_line(
                        last or follower.last_read_timestamp,
                        f"{lag_s:.0f} s behind: the container writes logs faster than "
                        "this client reads them",
                    )
                block = filter_log_lines(block, until, containing)
                if selected := context.expand(block, await matcher.select(block)):
                    yield selected
        finally:
            matcher.close()
            follower.close()

    async def stop(self) -> None:
        """Stop the log process, if it is running, and wait for it to exit. The logs are kept."""
        for alloc in list(self._fifo_fds):
            self._close_fifos(alloc)
        await asyncio.to_thread(self._request_stop)

    async def _request(self, request: logwriter.LogWriterRequest) -> None:
        try:
            reply = await asyncio.to_thread(self._send_request, request)
        except OSError:  # not running, or killed midway; all requests are idempotent
            await self.ensure_log_writer_running()
            try:
                reply = await asyncio.to_thread(self._send_request, request)
            except OSError as error:
                raise LogProcessError(
                    f"cannot reach the process that collects container logs on this node: {error}",
                    hint="check free disk space and the log of this node",
                    at=str(self._directory),
                ) from error
        if reply.error:
            raise LogProcessError(
                f"cannot collect container logs: this node's log collector reported: {reply.error}",
                hint="check free disk space and the log of this node",
                at=str(self._directory),
            )

    def _is_responding(self) -> bool:
        try:
            return not self._send_request(logwriter.PingLogWriterRequest()).error
        except OSError:
            return False

    def _request_stop(self) -> None:
        with suppress(OSError), self._companion.connect(RESPONSE_TIMEOUT_S) as control:
            control.send(msgspec.msgpack.encode(logwriter.StopLogWriterRequest()))
            while control.recv(logwriter.MAX_REQUEST_BYTES):
                pass  # the reply, then the end of the connection
        try:
            self._companion.wait_for_exit()
        except TimeoutError as error:
            raise LogProcessError(
                "timed out waiting for this node's container log collector to stop",
                hint="check free disk space and the log of this node",
                at=str(self._directory),
            ) from error

    def _send_request(self, request: logwriter.LogWriterRequest) -> logwriter.LogWriterResponse:
        with self._companion.connect(RESPONSE_TIMEOUT_S) as control, ExitStack() as stack:
            fds = []
            if isinstance(request, logwriter.StartCapturingOutputRequest):
                file = stack.enter_context(open(memfd_create("masked texts"), "w+b"))
                file.write(msgspec.json.encode(self.masked_texts.get(request.alloc, [])))
                file.seek(0)
                fds.append(file.fileno())
            socket.send_fds(control, [msgspec.msgpack.encode(request)], fds)
            response = control.recv(logwriter.MAX_REQUEST_BYTES)
        if not response:
            raise ConnectionResetError(
                "this node's container log collector exited before it responded to the agent"
            )
        return msgspec.msgpack.decode(response, type=logwriter.LogWriterResponse)

    async def _start(self, *, take_over: bool) -> None:
        config = logwriter.LogWriterConfig(str(self._directory), take_over, self.masked_texts)
        try:
            async with process_launcher.spawn_companion_process(
                self._companion, self._process_label
            ) as process:
                await process.start(msgspec.json.encode(config))
        except TimeoutError as error:
            raise LogProcessError(
                "timed out waiting for this node's container log collector to start",
                hint="check free disk space and the log of this node",
                at=str(self._directory),
            ) from error
        except process_launcher.CompanionProcessStartError as error:
            reason = str(error).splitlines()[-1]
            raise LogProcessError(
                f"cannot collect container logs: cannot start the log process: {reason}",
                at=str(self._directory),
            ) from error

    def _close_fifos(self, alloc: str) -> None:
        for pipe in self._fifo_fds.pop(alloc, []):
            os.close(pipe)


def _validate_alloc_id(alloc: str) -> str:
    if not _ALLOC_ID_RE.fullmatch(alloc):
        raise ValueError(
            f"cannot locate container logs: invalid allocation ID {alloc!r}: not a "
            "valid directory name"
        )
    return alloc
