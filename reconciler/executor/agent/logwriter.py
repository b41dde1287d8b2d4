"""The log process, which copies container output to log files. One runs per node.

It outlives the agent. Its only state is its directory: an allocation is attached if it has FIFOs in
`DIR/ALLOC`, so the process resumes by itself after a kill. Each FIFO is opened for reading *and*
writing, so a writer's exit is not an EOF and a restart in place needs no action. While this process
is down, a container blocks once its pipe is full, but never sees a broken pipe, because the shim
holds a read end too.

While the agent is down, it also kills singletons whose lease has expired, and task runs that have
exceeded their timeout (`singleton_lease.py`).

It masks each container's secrets (`log_masking.py`). They never touch a disk: the agent passes them
on standard input when it starts this process, and in a memory file when it attaches a container.

Requests arrive on the Unix socket `DIR/.control`, one per connection (see `logs.py`). A newer
version takes over by requesting a handover, in which unfinished lines are passed in a file.
"""

from __future__ import annotations

import fcntl
import os
import resource
import selectors
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import assert_never

import msgspec

from reconciler.companion.process_directory import (
    EXIT_TIMEOUT_S,
    CompanionProcessDirectory,
    notify_parent_ready_and_read_config,
)
from reconciler.executor.agent.log_masking import OutputMasker
from reconciler.executor.agent.logfile import LineSplitter, LogFile, correct_future_timestamps
from reconciler.executor.agent.singleton_lease import (
    LEASE_CHECK_INTERVAL_S,
    is_alloc_killed_on_lease_expiry,
    kill_if_lease_expired,
)
from reconciler.util.files import owner_only_file_opener
from reconciler.versioned_structs import DECODE_ERRORS

PARTIAL_LINES_FILE = ".rests"
"""Passes unfinished lines to the next log process. No allocation ID starts with a dot."""
STREAMS = ("stdout", "stderr")
READ_BYTES = 128 * 1024  # per stream and turn, so that a noisy stream cannot starve the others
PIPE_BYTES = 1024 * 1024  # how much a container can write while this process restarts
MAX_REQUEST_BYTES = 4096
# More than a pipe holds; stops a drain if a writer never pauses.
MAX_DRAIN_READS = 4 * PIPE_BYTES // READ_BYTES


class _LogWriterRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of requests to the log process."""


class _AllocLogRequest(_LogWriterRequest, frozen=True):
    alloc: str


class StartCapturingOutputRequest(_AllocLogRequest, frozen=True, tag="Attach"):
    """A request to create the allocation's FIFOs, if they are missing, and start reading them.

    The texts to mask may exceed a message's size, so they arrive as a file descriptor beside it.
    """


class StopCapturingOutputRequest(_AllocLogRequest, frozen=True, tag="Detach"):
    """A request to log the remaining output, including unfinished lines, and remove the FIFOs."""


class MarkContainerRestartRequest(_AllocLogRequest, frozen=True, tag="Begin"):
    """A request that the log writer finish the output of a container's previous run and mark its
    next start in the log.
    """


class DrainLogRequest(_AllocLogRequest, frozen=True, tag="Drain"):
    """A request to log all pending output of an exited container, including unfinished lines."""


class CopyOutputToFifosRequest(_AllocLogRequest, frozen=True, tag="Tap"):
    """A request to copy the container's output to two FIFOs that a client reads."""

    stdout: str
    stderr: str


class FlushOutputFifosRequest(_AllocLogRequest, frozen=True, tag="Flush"):
    """A request to send an exited container's remaining output to its tap (the FIFOs that an
    attached client reads) and close the tap.
    """


class RemoveLogRequest(_AllocLogRequest, frozen=True, tag="Remove"):
    """A request to stop logging the allocation and delete its files."""


class CorrectTimestampsRequest(_AllocLogRequest, frozen=True, tag="Correct"):
    """A request to move the allocation's timestamps back, if they are in the future."""


class PingLogWriterRequest(_LogWriterRequest, frozen=True, tag="Ping"):
    """A request that checks whether the log process responds."""


class StopLogWriterRequest(_LogWriterRequest, frozen=True, tag="Stop"):
    """A request to write all unfinished lines and exit."""


class HandOverLogsRequest(_LogWriterRequest, frozen=True, tag="Leave"):
    """A request from a newer log writer process that the running one save its unfinished lines and
    exit.

    The newer process already has the FIFOs open.
    """


class LogWriterConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The startup settings of the log process. `instead`: take over from an older version."""

    folder: str
    instead: bool = False
    masked_texts: dict[str, list[bytes]] = {}
    """The texts to mask, by allocation. Output may already wait in the FIFOs."""


class LogWriterResponse(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The log writer process's response to any control request. `error` is empty on success."""

    error: str = ""


LogWriterRequest = (
    StartCapturingOutputRequest
    | StopCapturingOutputRequest
    | MarkContainerRestartRequest
    | DrainLogRequest
    | CopyOutputToFifosRequest
    | FlushOutputFifosRequest
    | RemoveLogRequest
    | CorrectTimestampsRequest
    | PingLogWriterRequest
    | StopLogWriterRequest
    | HandOverLogsRequest
)
PartialLines = dict[str, bytes]
"""Unfinished lines, keyed by the relative path of their FIFO."""


def log_writer_process_handle(directory: Path) -> CompanionProcessDirectory:
    """Return the handle for finding and contacting the log process that serves a directory."""
    module = "reconciler.executor.agent.logwriter"  # __name__ is "__main__" in the process itself
    return CompanionProcessDirectory(
        directory, module, ".control", ".lock", ".trouble", socket.SOCK_SEQPACKET
    )


def output_fifo_path(directory: Path, alloc: str, stream: str) -> Path:
    """Return the path of the FIFO to which the runtime writes `stream` of `alloc`."""
    return directory / alloc / f"{stream}.fifo"


class _OutputTap:
    """A copy of a stream's output for an attached client, written to `pipe`."""

    def __init__(self, pipe: int) -> None:
        self.pipe = pipe
        self._buffer = bytearray()
        self._is_closed = False

    def enqueue(self, data: bytes) -> None:
        """Buffer data until the next `write`. The buffer holds at most one pipe's capacity."""
        if not self._is_closed:
            self._buffer += data

    def write(self) -> bool:
        """Write buffered data. Return True if all was written or the reader has left."""
        try:
            while self._buffer:
                del self._buffer[: os.write(self.pipe, self._buffer)]
        except BlockingIOError:
            return False
        except OSError:
            self._is_closed = True
            self._buffer.clear()
        return True


class _FifoStream:
    """One open output FIFO of an allocation."""

    def __init__(
        self, path: Path, name: str, file: LogFile, partial_line: bytes, masked_texts: list[bytes]
    ) -> None:
        with suppress(FileExistsError):
            os.mkfifo(path, 0o600)
        self.path = path
        self._name = name.encode()
        self._file = file
        self._splitter = LineSplitter()
        self.masker = OutputMasker(masked_texts)
        self.tap: _OutputTap | None = None
        self._append(self._splitter.feed(self.masker.feed(partial_line)))
        self.pipe = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        with suppress(OSError):  # a host may forbid more than 64 KiB
            fcntl.fcntl(self.pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def read(self) -> bool:
        """Log up to READ_BYTES of pending output. Return False if there was none."""
        try:
            data = os.read(self.pipe, READ_BYTES)
        except BlockingIOError:
            return False
        if self.tap is not None:
            self.tap.enqueue(data)
        self._append(self._splitter.feed(self.masker.feed(data)))
        return True

    def end_line(self) -> None:
        """Log the unfinished line as a complete one."""
        self._append(self._splitter.feed(self.masker.flush()) + self._splitter.flush())

    def finish(self) -> None:
        """Log the unfinished line and close the FIFO."""
        self.end_line()
        os.close(self.pipe)

    @property
    def partial_line(self) -> bytes:
        """The line that is held back until its newline arrives."""
        return self._splitter.partial_line + self.masker.mask(self.masker.partial_line)

    def discard_partial_line(self) -> None:
        """Discard the unfinished line, which was handed to the next log process."""
        self.masker.flush()
        self._splitter.flush()

    def drain(self) -> None:
        """Log all output that is pending in the pipe."""
        for _ in range(MAX_DRAIN_READS):
            if not self.read():
                return

    def unlink(self) -> None:
        """Remove the FIFO, which marks the allocation as detached."""
        self.path.unlink(missing_ok=True)

    def _append(self, lines: list[bytes]) -> None:
        if lines:
            self._file.append(self._name, lines)


class LogWriter:
    """Writes the logs of all allocations in one directory, from a single selector loop."""

    def __init__(
        self, directory: Path, control: socket.socket, masked_texts: dict[str, list[bytes]]
    ) -> None:
        self._directory = directory
        self._selector = selectors.DefaultSelector()
        self._attached: dict[str, tuple[LogFile, list[_FifoStream]]] = {}
        self._leased: set[str] = set()
        self._stopping = False
        self._partial_lines = _consume_partial_lines(directory)
        self._register_reader(control, self._make_acceptor(control))
        for path in sorted(directory.glob(f"*/{STREAMS[0]}.fifo")):
            alloc = path.parent.name
            try:
                self.start_capturing_output(alloc, masked_texts.get(alloc, []))
            except OSError as error:  # one broken directory must not stop the other logs
                sys.stderr.write(f"{path}: {error}\n")

    def serve(self) -> None:
        """Run until stopped, then write all unfinished lines to their files."""
        wakeup_reader, wakeup_writer = socket.socketpair()
        wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(wakeup_writer.fileno())
        signal.signal(signal.SIGTERM, lambda *_: None)
        self._register_reader(wakeup_reader, self.stop)
        while not self._stopping:
            for key, _ in self._selector.select(LEASE_CHECK_INTERVAL_S if self._leased else None):
                if self._stopping:
                    break  # leave unread output for the next process
                if self._selector.get_map().get(key.fd) is key:
                    # Not closed earlier in this iteration.
                    key.data()
            for alloc in self._leased:
                kill_if_lease_expired(self._directory / alloc, time.monotonic())
        for alloc in list(self._attached):
            self._close(alloc)

    def stop(self) -> None:
        """End the loop after the current iteration."""
        self._stopping = True

    def hand_over_to_next_process(self) -> None:
        """Save unfinished lines for the next process and stop. If saving fails, log them as they
        are.
        """
        pipes = [stream for _, streams in self._attached.values() for stream in streams]
        partial_lines = {
            str(p.path.relative_to(self._directory)): p.partial_line
            for p in pipes
            if p.partial_line
        }
        if not partial_lines or _save_partial_lines(self._directory, partial_lines):
            for pipe in pipes:
                pipe.discard_partial_line()
        self.stop()

    def start_capturing_output(self, alloc: str, masked_texts: list[bytes]) -> None:
        """Create the allocation's FIFOs, if they are missing, and start reading them."""
        if alloc in self._attached:
            for stream in self._attached[alloc][1]:
                stream.masker.add_texts(masked_texts)
            return
        log_dir = self._directory / alloc
        log_dir.mkdir(mode=0o700, exist_ok=True)
        file = LogFile(log_dir)
        streams = [
            _FifoStream(
                output_fifo_path(self._directory, alloc, name),
                name,
                file,
                self._partial_lines.pop(f"{alloc}/{name}.fifo", b""),
                masked_texts,
            )
            for name in STREAMS
        ]
        self._attached[alloc] = (file, streams)
        self._track_lease(alloc)
        for stream in streams:
            self._register_reader(stream.pipe, partial(self._read, stream))

    def stop_capturing_output(self, alloc: str) -> None:
        """Log the allocation's remaining output and remove its FIFOs."""
        if alloc not in self._attached:
            return
        for stream in self._attached[alloc][1]:
            stream.drain()
        for stream in self._close(alloc):
            stream.unlink()

    def mark_container_restart(self, alloc: str) -> None:
        """Log the remaining output of a container's previous run, and mark its next start in the
        log.
        """
        self._track_lease(alloc)
        if alloc in self._attached:
            self.write_pending_output(alloc)
            self._attached[alloc][0].mark_container_restart()

    def write_pending_output(self, alloc: str) -> None:
        """Log all pending output of an allocation, including unfinished lines."""
        for stream in self._attached.get(alloc, (None, ()))[1]:
            stream.drain()
            stream.end_line()

    def copy_output_to_fifos(self, alloc: str, fifos: tuple[str, str]) -> None:
        """Start copying the allocation's stdout and stderr to the given FIFOs."""
        if alloc not in self._attached:
            raise FileNotFoundError(
                f"cannot stream the container's output: {alloc} is not attached to the log process"
            )
        for stream, path in zip(self._attached[alloc][1], fifos, strict=True):
            stream.tap = _OutputTap(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC))

    def flush_output_to_attached_client(self, alloc: str) -> None:
        """Send an allocation's remaining output to its taps (the FIFOs that an attached client
        reads), and close them.
        """
        for stream in self._attached.get(alloc, (None, ()))[1]:
            if stream.tap is not None:
                stream.drain()
                self._finish_tap(stream)

    def delete_alloc_logs(self, alloc: str) -> None:
        """Stop logging the allocation and delete its files."""
        self._close(alloc)
        with suppress(FileNotFoundError):
            shutil.rmtree(self._directory / alloc)

    def _read(self, stream: _FifoStream) -> None:
        """Read from a container's output FIFO, and pause it while its tap (the copy for an attached
        client) cannot accept more data.
        """
        stream.read()
        tap = stream.tap
        if tap is None or tap.write():
            return

        def on_writable() -> None:
            if tap.write():
                self._selector.unregister(tap.pipe)
                self._register_reader(stream.pipe, partial(self._read, stream))

        self._selector.unregister(stream.pipe)
        self._selector.register(tap.pipe, selectors.EVENT_WRITE, on_writable)

    def _finish_tap(self, stream: _FifoStream) -> None:
        """Stop copying a stream to its attached client, and close that pipe once its buffer is
        written. Logging continues.
        """
        tap = stream.tap
        stream.tap = None
        if tap is None:
            return

        def on_writable() -> None:
            if tap.write():
                self._selector.unregister(tap.pipe)
                os.close(tap.pipe)

        if tap.pipe in self._selector.get_map():
            self._selector.unregister(tap.pipe)
            self._register_reader(stream.pipe, partial(self._read, stream))
        self._selector.register(tap.pipe, selectors.EVENT_WRITE, on_writable)

    def _close(self, alloc: str) -> list[_FifoStream]:
        self._leased.discard(alloc)
        file, streams = self._attached.pop(alloc, (None, []))
        for stream in streams:
            self._finish_tap(stream)
            self._selector.unregister(stream.pipe)
            stream.finish()
        if file is not None:
            file.close()
        return streams

    def _track_lease(self, alloc: str) -> None:
        if is_alloc_killed_on_lease_expiry(self._directory / alloc):
            self._leased.add(alloc)

    def _register_reader(self, source: int | socket.socket, callback: Callable[[], object]) -> None:
        self._selector.register(source, selectors.EVENT_READ, callback)

    def _make_acceptor(self, control: socket.socket) -> Callable[[], None]:
        def accept() -> None:
            with suppress(OSError):
                client = control.accept()[0]
                client.setblocking(False)
                self._register_reader(client, lambda: self._respond(client))

        return accept

    def _respond(self, client: socket.socket) -> None:
        self._selector.unregister(client)
        with client, suppress(OSError):  # a client that disconnected needs no response
            message, fds, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 1)
            masked_texts = b""
            if fds:
                with open(fds[0], "rb") as file:
                    masked_texts = file.read()
            reply = self._handle_request(message, masked_texts)
            client.send(msgspec.msgpack.encode(reply))

    def _handle_request(self, message: bytes, masked_texts: bytes) -> LogWriterResponse:
        try:
            request: LogWriterRequest = msgspec.msgpack.decode(message, type=LogWriterRequest)
            match request:
                case StartCapturingOutputRequest(alloc):
                    self.start_capturing_output(
                        alloc, msgspec.json.decode(masked_texts or b"[]", type=list[bytes])
                    )
                case StopCapturingOutputRequest(alloc):
                    self.stop_capturing_output(alloc)
                case MarkContainerRestartRequest(alloc):
                    self.mark_container_restart(alloc)
                case DrainLogRequest(alloc):
                    self.write_pending_output(alloc)
                case CopyOutputToFifosRequest(alloc, stdout, stderr):
                    self.copy_output_to_fifos(alloc, (stdout, stderr))
                case FlushOutputFifosRequest(alloc):
                    self.flush_output_to_attached_client(alloc)
                case RemoveLogRequest(alloc):
                    self.delete_alloc_logs(alloc)
                case CorrectTimestampsRequest(alloc) if alloc in self._attached:
                    self._attached[alloc][0].correct_future_timestamps()
                case CorrectTimestampsRequest(alloc):
                    correct_future_timestamps(self._directory / alloc)
                case PingLogWriterRequest():
                    pass
                case StopLogWriterRequest():
                    self.stop()
                case HandOverLogsRequest():
                    self.hand_over_to_next_process()
                case _:
                    assert_never(request)
        except (OSError, *DECODE_ERRORS) as error:
            return LogWriterResponse(str(error))
        return LogWriterResponse()


def main() -> int:
    """Start the log process as a daemon. The parent returns 0 once the child is serving.

    Also returns 0 if another process already serves the directory. Errors go to standard error.
    """
    config = msgspec.json.decode(notify_parent_ready_and_read_config(), type=LogWriterConfig)
    directory = Path(config.folder)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    companion = log_writer_process_handle(directory)
    with ExitStack() as open_fifos:
        try:
            companion.acquire_lock()
        except TimeoutError:
            if not config.instead:
                return 0
            _take_over(companion, open_fifos)
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        control = companion.listen(64)
        companion.daemonize()
        writer = LogWriter(directory, control, config.masked_texts)
    writer.serve()
    return 0


def _take_over(companion: CompanionProcessDirectory, open_fifos: ExitStack) -> None:
    """Stop the previous log process and lock the directory.

    All FIFOs are held open meanwhile, so that their content survives even if a container exits.
    """
    for path in companion.path.glob("*/*.fifo"):
        with suppress(FileNotFoundError):
            open_fifos.callback(os.close, os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC))
    previous = companion.find_running_process()
    # A process too old to record its version supports only a stop, which ends partial lines.
    request = (
        HandOverLogsRequest()
        if previous is not None and previous.version
        else StopLogWriterRequest()
    )
    with companion.connect(EXIT_TIMEOUT_S) as control:
        control.send(msgspec.msgpack.encode(request))
        reply = msgspec.msgpack.decode(control.recv(MAX_REQUEST_BYTES), type=LogWriterResponse)
    if reply.error:
        raise OSError(
            "cannot collect container logs: cannot take over from the previous log "
            f"process: {reply.error}"
        )
    companion.acquire_lock(EXIT_TIMEOUT_S)


def _consume_partial_lines(directory: Path) -> PartialLines:
    """Read and delete the unfinished lines that the previous process saved."""
    try:
        partial_lines = msgspec.msgpack.decode(
            (directory / PARTIAL_LINES_FILE).read_bytes(), type=PartialLines
        )
    except (FileNotFoundError, *DECODE_ERRORS):
        # missing, or corrupted by a power cut; the rest of each line is still logged
        partial_lines = {}
    (directory / PARTIAL_LINES_FILE).unlink(missing_ok=True)
    return partial_lines


def _save_partial_lines(directory: Path, partial_lines: PartialLines) -> bool:
    try:
        with open(directory / PARTIAL_LINES_FILE, "wb", opener=owner_only_file_opener) as file:
            file.write(msgspec.msgpack.encode(partial_lines))
    except OSError as error:
        sys.stderr.write(f"{PARTIAL_LINES_FILE}: {error}\n")
        (directory / PARTIAL_LINES_FILE).unlink(missing_ok=True)
        return False
    return True


if __name__ == "__main__":  # an earlier version starts it this way while its package is replaced
    sys.exit(main())
