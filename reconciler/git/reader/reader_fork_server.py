"""A fork server for git reader processes. The server imports everything once, so each forked child
starts within milliseconds.

The node sends the server one message per command over a control socket: start a child, with the
socket for its jobs and replies, or kill one. Each child runs `_run_child` under resource limits,
and talks to the node directly.

The server reads no external input and holds only the ids of its live children. It kills them all
when the control socket closes, as happens when the node's process dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import resource
import signal
import socket
import sys
import threading
import time
from typing import BinaryIO

import msgspec

from reconciler import IMPORT_ROOT
from reconciler.git.reader.reader_messages import (
    LENGTH_PREFIX,
    PROGRESS_FRAME,
    GitReaderRequest,
    GitReaderResponse,
    ReaderMode,
    RepositoryUnreachable,
    SendBuildContext,
    encode_frame,
)
from reconciler.net.external_http import OUTBOUND_ENV_VARIABLES
from reconciler.util.disposable_processes import start_disposable_process
from reconciler.util.optional_imports import TERMINAL_LIBRARIES, hide_modules

IDLE_TIMEOUT_S = 30.0
"""How long the fork server keeps running without any child. It holds 20 MB, and a new one starts
in 0.2 s, while a push arrives.
"""
REAP_INTERVAL_S = 1.0
"""A killed child has usually exited by then. One that hangs in the kernel (on a dead network disk)
is checked again.
"""
MAX_JOB_BYTES = 8 << 20
"""Large enough for the maximum number of variables of a source."""
MAX_WRITTEN_FILE_BYTES = 64 * 1024
"""The largest file that a child may write outside a commit job: an in-memory file, such as an ssh
key (`transport.py`).
"""
PROGRESS_INTERVAL_S = 0.1
_THREAD_STACK_BYTES = 1 << 20
_MAX_CONTROL_MESSAGE_BYTES = 1_000
_READY_MESSAGE = b"ready"
_INHERITED_ENV_VARS = ("PATH", *OUTBOUND_ENV_VARIABLES)
_BOOTSTRAP_CODE = (
    "import gc, sys; gc.disable(); sys.path.insert(0, sys.argv[1]); "
    "from reconciler.git.reader.reader_fork_server import serve; serve(int(sys.argv[2]))"
)


class _ControlMessage(msgspec.Struct):
    """A command to the fork server: start child number `child`, or kill it if `mode` is None."""

    child: int
    mode: ReaderMode | None = None
    memory_bytes: int = 0
    cpu_s: int = 0
    alarm_s: int = 0


class GitReaderProcess:
    """A handle to a child process that reads repositories. It is unusable once `killed` is set."""

    def __init__(
        self, child_id: int, stdout: asyncio.StreamReader, stdin: asyncio.StreamWriter
    ) -> None:
        self.child_id = child_id
        self.stdout = stdout
        self.stdin = stdin
        self.killed = False


class GitForkServer:
    """Starts and kills the git reader processes of one node, through a fork server that is started
    on demand.
    """

    def __init__(self, idle_s: float = IDLE_TIMEOUT_S) -> None:
        self._idle_s = idle_s
        self._server_process: asyncio.subprocess.Process | None = None
        self._control_socket: socket.socket | None = None
        self._start_lock = asyncio.Lock()
        self._last_child_id = 0
        self._live_child_ids: set[int] = set()
        self._idle_timer: asyncio.TimerHandle | None = None

    async def spawn_reader(
        self, mode: ReaderMode, memory_bytes: int, *, cpu_s: int, alarm_s: int
    ) -> GitReaderProcess:
        """Fork a reader process, which then waits for its first job."""
        self._last_child_id = child_id = self._last_child_id + 1
        message = msgspec.msgpack.encode(
            _ControlMessage(child_id, mode, memory_bytes, cpu_s, alarm_s)
        )
        parent_end, child_end = socket.socketpair()
        with child_end:
            for _ in range(2):
                async with self._start_lock:
                    control = await self._ensure_running()
                try:
                    socket.send_fds(control, [message], [child_end.fileno()])
                    break
                except OSError:  # the server was killed: retry once, then the caller sees EOF
                    self._close_control_socket()
        reader = GitReaderProcess(child_id, *await asyncio.open_connection(sock=parent_end))
        self._live_child_ids.add(child_id)
        return reader

    def kill_reader(self, reader: GitReaderProcess) -> None:
        """Kill a reader and all processes that it started. Safe to repeat."""
        if reader.killed:
            return
        reader.killed = True
        reader.stdin.transport.abort()
        self._live_child_ids.discard(reader.child_id)
        if self._control_socket is not None:
            with contextlib.suppress(OSError):
                self._control_socket.send(msgspec.msgpack.encode(_ControlMessage(reader.child_id)))
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = asyncio.get_running_loop().call_later(self._idle_s, self._stop_if_idle)

    def _stop_if_idle(self) -> None:
        if not self._live_child_ids:
            self._close_control_socket()

    async def close(self) -> None:
        """Stop the fork server and all its children."""
        self._close_control_socket()
        if self._server_process is not None:
            await self._server_process.wait()

    def _close_control_socket(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._control_socket is not None:
            self._control_socket.close()
            self._control_socket = None

    async def _ensure_running(self) -> socket.socket:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if (
            self._control_socket is not None
            and self._server_process is not None
            and self._server_process.returncode is None
        ):
            return self._control_socket
        self._close_control_socket()
        control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        root = IMPORT_ROOT
        env = {name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ}
        # One arena a core, as malloc likes it, would eat the address space that the limit allows.
        env |= {"LC_ALL": "C.UTF-8", "HOME": "/nonexistent", "MALLOC_ARENA_MAX": "2"}
        with child_end:
            self._server_process = await start_disposable_process(
                sys.executable,
                "-I",
                "-c",
                _BOOTSTRAP_CODE,
                root,
                str(child_end.fileno()),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.DEVNULL,
                env=env,
                cwd="/",
                start_new_session=True,
                pass_fds=(child_end.fileno(),),
            )
        control.setblocking(False)
        self._control_socket = control
        # Wait for start-up here, so that it does not count against a repository's timeout.
        await asyncio.get_running_loop().sock_recv(control, len(_READY_MESSAGE))
        return control


def serve(control_fd: int) -> None:
    """Run the fork server until the control socket at `control_fd` closes."""
    with (
        contextlib.suppress(Exception),
        hide_modules(*TERMINAL_LIBRARIES),
    ):
        # A child reports import errors.
        from reconciler.git.reader import reader_process  # noqa: F401
    gc.freeze()  # so that forked children share this memory
    gc.enable()  # disabled by `_BOOTSTRAP_CODE`, since imports create little garbage
    control = socket.socket(fileno=control_fd)
    control.send(_READY_MESSAGE)
    pids: dict[int, int] = {}
    unreaped: list[int] = []
    while True:
        control.settimeout(REAP_INTERVAL_S if unreaped else None)
        with contextlib.suppress(TimeoutError):
            data, sockets, _, _ = socket.recv_fds(control, _MAX_CONTROL_MESSAGE_BYTES, 1)
            if not data:
                break
            message = msgspec.msgpack.decode(data, type=_ControlMessage)
            if message.mode:
                (child_fd,) = sockets
                pids[message.child] = os.fork() or _enter_child(message, child_fd)
                os.close(child_fd)
            elif child := pids.pop(message.child, 0):
                _kill_process_group(child)
                unreaped.append(child)
        unreaped = [child for child in unreaped if not os.waitpid(child, os.WNOHANG)[0]]
    for child in pids.values():
        _kill_process_group(child)


def _kill_process_group(child: int) -> None:
    """Kill a child and its process group. The child is not reaped yet, so its pid cannot have been
    reused.
    """
    for kill in (os.killpg, os.kill):  # it may not have a session yet
        with contextlib.suppress(ProcessLookupError):
            kill(child, signal.SIGKILL)


def _enter_child(message: _ControlMessage, socket_fd: int) -> int:
    """Run as a forked child, with the socket as stdin and stdout. Never returns."""
    try:
        os.setsid()
        os.dup2(socket_fd, 0)
        os.dup2(socket_fd, 1)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        with open(0, "rb", closefd=False) as jobs, open(1, "wb", closefd=False) as replies:
            _run_child(message, jobs, replies)
    finally:
        os._exit(1)


# The child process, which may be killed at any moment.
#
# In `heads` mode it serves many polls, each in its own thread. In `commit` mode it reads one
# commit, or sends a build context in frames before its reply, and then waits for more jobs for the
# same repository.


def _run_child(message: _ControlMessage, jobs: BinaryIO, replies: BinaryIO) -> None:
    """Apply the resource limits before reading any external input, then serve jobs.

    A `cpu_s` or `alarm_s` of 0 sets no such limit, for the long-lived child that serves polls.
    """
    _set_soft_limit(resource.RLIMIT_AS, message.memory_bytes)
    _set_soft_limit(resource.RLIMIT_FSIZE, MAX_WRITTEN_FILE_BYTES)
    _set_soft_limit(resource.RLIMIT_CORE, 0)
    if message.cpu_s:
        _set_soft_limit(resource.RLIMIT_CPU, message.cpu_s)
    signal.alarm(message.alarm_s)  # exit even if the parent was killed and cannot kill this child
    # The default of 8 MiB counts against the memory limit.
    threading.stack_size(_THREAD_STACK_BYTES)
    if message.mode == "heads":
        _serve_head_jobs(jobs, replies)
    else:
        _serve_commit_jobs(jobs, replies)
    os._exit(0)  # not sys.exit: threads that hang in a read must not hold the process


def _set_soft_limit(kind: int, limit: int) -> None:
    """Set a soft resource limit. The hard limit stays, because the next job may need a
    higher one.
    """
    resource.setrlimit(kind, (limit, resource.getrlimit(kind)[1]))


def _serve_commit_jobs(jobs: BinaryIO, replies: BinaryIO) -> None:
    """Serve jobs one at a time, each within its own limits."""
    while (job := _read_job(jobs)) is not None:
        signal.alarm(job.alarm_s)
        _set_soft_limit(resource.RLIMIT_AS, job.bounds.memory_bytes)
        _set_soft_limit(resource.RLIMIT_FSIZE, job.bounds.cache_bytes + job.bounds.fetched_bytes)
        used = resource.getrusage(resource.RUSAGE_SELF)
        _set_soft_limit(
            resource.RLIMIT_CPU, int(used.ru_utime + used.ru_stime) + 1 + job.bounds.cpu_s
        )
        _run_job_and_reply(job, replies, threading.Lock())
        signal.alarm(0)  # a parent that dies now closes the socket


def _serve_head_jobs(jobs: BinaryIO, replies: BinaryIO) -> None:
    lock = threading.Lock()
    while (job := _read_job(jobs)) is not None:
        threading.Thread(target=_run_job_and_reply, args=(job, replies, lock), daemon=True).start()


def _read_job(jobs: BinaryIO) -> GitReaderRequest | None:
    """Read the next job. Return None if the parent has closed the socket or died."""
    header = jobs.read(LENGTH_PREFIX.size)
    if len(header) < LENGTH_PREFIX.size:
        return None
    (size,) = LENGTH_PREFIX.unpack(header)
    assert size <= MAX_JOB_BYTES, "the parent sends small jobs only"
    return msgspec.msgpack.decode(jobs.read(size), type=GitReaderRequest)


def _run_job_and_reply(job: GitReaderRequest, replies: BinaryIO, lock: threading.Lock) -> None:
    """Send the reply to a job. A build context precedes it as length-prefixed chunks, of which the
    last is empty.
    """
    next_progress_at = 0.0

    def send(chunk: bytes) -> None:
        nonlocal next_progress_at
        if time.monotonic() >= next_progress_at:
            next_progress_at = time.monotonic() + PROGRESS_INTERVAL_S
            signal.alarm(job.alarm_s)
            replies.write(PROGRESS_FRAME)
            replies.flush()
        if chunk:
            replies.write(LENGTH_PREFIX.pack(len(chunk)) + chunk)

    try:
        # Import here, so that a broken installation yields an error reply and not a silent exit.
        from reconciler.git.reader import reader_process

        result = reader_process.run_query(job.query, job.bounds, send)
    except MemoryError:
        # Other threads may be affected too: the parent retries all jobs in new children.
        os._exit(3)
    except Exception as error:  # noqa: BLE001  # reported, so that the parent can log it
        result = RepositoryUnreachable(
            f"the git reader failed: {type(error).__name__}: {error}"[:300]
        )
    data = encode_frame(GitReaderResponse(job.number, result))
    with lock:
        if isinstance(job.query, SendBuildContext):
            replies.write(LENGTH_PREFIX.pack(0))
        replies.write(data)
        replies.flush()
