"""Serve exec sessions: run a command in a container, attach to a task run, or copy files.

A session is one `ExecRequest` call between nodes: a request, then frames in both directions
(`reconciler/executor/rpc/exec_session_frames.py`), ending with an exit frame. If the client
disconnects, the command is terminated.
"""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Literal, NamedTuple, assert_never
from weakref import WeakKeyDictionary

import msgspec
import structlog

from reconciler.errors import Malformed, MillError, Unprocessable
from reconciler.executor.agent.port_forward import PortForwarder
from reconciler.executor.containerd.client import (
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeNotFoundError,
)
from reconciler.executor.containerd.containers import find_running_pid, parse_signal
from reconciler.executor.containerd.exec import (
    HANGUP_GRACE_S,
    KILLED_EXIT_CODE,
    ExecFifos,
    ExecOptions,
    ExecProcess,
    FlushCallback,
    attach_to_main_process,
    kill_orphaned_execs,
    start_exec,
)
from reconciler.executor.containerd.rootfs import get_container_record
from reconciler.executor.rpc.exec_session_frames import (
    EXIT_CONNECTION_LOST,
    OUTPUT_CHUNK_BYTES,
    STDERR,
    STDIN,
    STDOUT,
    EofFrame,
    ExitFrame,
    ResizeFrame,
    SignalFrame,
    decode_frame,
    encode_control_frame,
    encode_frame,
)
from reconciler.executor.rpc.messages import (
    AttachRequest,
    CopyInRequest,
    CopyOutRequest,
    ExecRequest,
    ExecSessionRequest,
    PortForwardRequest,
)
from reconciler.util.disposable_processes import start_disposable_process

log = structlog.get_logger()

MAX_EXEC_SESSIONS = 100
"""The limit per node. Each session holds a few descriptors and up to 2 MiB in pipes."""
OUTPUT_IDLE_TIMEOUT_S = 2.0
"""Child processes may hold a command's output open after it exits. Stop waiting once the output has
been idle for this long; containerd allows another 2 s.
"""
SHUTDOWN_GRACE_S = 1.0
ATTACH_TIMEOUT_S = 30.0
"""How long a container waits for a client to attach."""
EXIT_NOT_FOUND, EXIT_NOT_EXECUTABLE = 127, 126
"""The exit codes that shells use."""
_MAX_EXIT_POLLS = 4
_POLL_INTERVAL_S = 0.1
DEFAULT_SHELL = ("sh",)
END_OF_INPUT = b"\x04"
"""Ctrl-D, which ends the input of a terminal."""

NO_SHELL_MESSAGE = (
    "the image has no shell: specify a program after --; mill cp works without a shell"
)

NOT_FOUND_ERRORS = ("executable file not found", "no such file or directory")
NOT_EXECUTABLE_ERRORS = ("permission denied", "is a directory", "exec format error", "chdir")
"""Parts of runc's error messages about the program or its working directory."""

FrameSender = Callable[[bytes], Awaitable[object]]


class ClientDisconnectedError(Exception):
    """The client of an exec session has disconnected."""


class ExecSessionManager:
    """Serves the sessions in which clients run commands in, attach to or copy files from one node's
    containers.

    `directory` holds the sessions' files, and outlives the agent.
    """

    def __init__(self, client: ContainerdClient, directory: Path) -> None:
        self._client = client
        self.directory = directory
        self._active_count = 0
        self._forwarder = PortForwarder(client)
        self._cleanup_tasks: set[asyncio.Task[None]] = set()
        self._unattached: dict[str, ExecProcess] = {}
        self._notices: WeakKeyDictionary[ExecProcess, str] = WeakKeyDictionary()
        self._grace_s = HANGUP_GRACE_S

    def create_fifos(self, alloc: str, *, terminal: bool) -> ExecFifos:
        """Create the terminal or pipe FIFOs of an interactive container that is about to start."""
        return ExecFifos.create(self.directory, alloc, terminal=terminal)

    async def make_container_attachable(
        self, alloc: str, fifos: ExecFifos, pid: int, flush: FlushCallback | None, notice: str = ""
    ) -> None:
        """Offer a running container to the first client that attaches; stop it if none does.

        That client gets `notice` on standard error, before any output.
        """
        self._unattached[alloc] = await attach_to_main_process(
            self._client, alloc, fifos, pid, flush
        )
        self._notices[self._unattached[alloc]] = notice
        self._spawn_cleanup(self._terminate_unless_attached(alloc, self._unattached[alloc]))

    async def kill_leftover_commands(self) -> None:
        """End the commands that a previous agent process left behind.

        Their grace period passes in the background, so that it does not delay the agent's start.
        """
        self._spawn_cleanup(kill_orphaned_execs(self._client, self.directory, self._grace_s))
        await asyncio.sleep(0)  # lets it list them before a new command starts

    async def serve_session(
        self, request: ExecSessionRequest, frames: AsyncIterator[bytes], send: FrameSender
    ) -> None:
        """Serve one exec session from its start until its command exits. The end of `frames` means
        that the client disconnected.
        """
        if isinstance(request, PortForwardRequest):
            await self._forwarder.serve(request, frames, send)
            return
        if self._active_count >= MAX_EXEC_SESSIONS:
            await send(
                encode_control_frame(
                    ExitFrame(
                        EXIT_CONNECTION_LOST,
                        f"this node has reached its limit of {MAX_EXEC_SESSIONS} exec "
                        "sessions: close one and try again",
                    )
                )
            )
            return
        self._active_count += 1
        try:
            with contextlib.suppress(ClientDisconnectedError):
                await self._dispatch(request, frames, send)
        except Malformed as error:
            await send(encode_control_frame(ExitFrame(EXIT_CONNECTION_LOST, str(error))))
        finally:
            self._active_count -= 1

    async def close(self) -> None:
        """Wait until the commands of closed sessions have exited, with a shortened grace period."""
        self._grace_s = SHUTDOWN_GRACE_S
        for command in self._unattached.values():
            self._spawn_cleanup(command.clean_up(has_exited=False, grace_s=self._grace_s))
        self._unattached.clear()
        if self._cleanup_tasks:
            await asyncio.wait(self._cleanup_tasks)

    async def _dispatch(
        self,
        request: ExecRequest | CopyInRequest | CopyOutRequest | AttachRequest,
        frames: AsyncIterator[bytes],
        send: FrameSender,
    ) -> None:
        match request:
            case ExecRequest():
                await self._exec(request, frames, send)
            case CopyInRequest() | CopyOutRequest():
                await self._copy(request, frames, send)
            case AttachRequest():
                await self._attach(request, frames, send)
            case _:
                assert_never(request)

    async def _exec(
        self, request: ExecRequest, frames: AsyncIterator[bytes], send: FrameSender
    ) -> None:
        starting = asyncio.ensure_future(
            start_exec(self._client, request.alloc, _build_exec_options(request), self.directory)
        )
        try:
            command = await asyncio.shield(starting)
        except asyncio.CancelledError:
            self._spawn_cleanup(self._terminate_once_started(starting))
            raise
        except MillError as error:
            await send(encode_control_frame(_exit_for_start_error(request, error)))
            return
        await self._relay(command, request.alloc, frames, send, terminal=request.terminal)

    async def _attach(
        self, request: AttachRequest, frames: AsyncIterator[bytes], send: FrameSender
    ) -> None:
        command = self._unattached.pop(request.alloc, None)
        if command is None:
            await send(
                encode_control_frame(
                    ExitFrame(
                        EXIT_CONNECTION_LOST,
                        f"{request.alloc} has exited, or another client is already attached",
                    )
                )
            )
            return
        await self._relay(
            command, request.alloc, frames, send, terminal=len(command.output_fds) == 1
        )

    async def _relay(
        self,
        command: ExecProcess,
        alloc: str,
        frames: AsyncIterator[bytes],
        send: FrameSender,
        *,
        terminal: bool,
    ) -> None:
        """Relay input and output until the command exits or the client disconnects."""
        send_lock = asyncio.Lock()

        async def send_output(channel: int, data: bytes) -> None:
            async with send_lock:
                await send(encode_frame(channel, data))

        async def forward_output() -> int:
            if notice := self._notices.get(command):
                await send_output(STDERR, notice.encode())
            return await _forward_output(command, send_output)

        input_task = asyncio.ensure_future(_forward_input(command, frames, terminal=terminal))
        output_task = asyncio.ensure_future(forward_output())
        ended = False
        try:
            await asyncio.wait({input_task, output_task}, return_when=asyncio.FIRST_COMPLETED)
            if output_task.done():
                code = output_task.result()
                ended = True
                await send(
                    encode_control_frame(ExitFrame(code, await self._explain_exit(alloc, code)))
                )
            else:
                input_task.result()
        except ContainerRuntimeError as error:
            await send(encode_control_frame(ExitFrame(EXIT_CONNECTION_LOST, str(error))))
        finally:
            for task in (input_task, output_task):
                task.cancel()
            await asyncio.gather(input_task, output_task, return_exceptions=True)
            self._spawn_cleanup(command.clean_up(has_exited=ended, grace_s=self._grace_s))

    async def _explain_exit(self, alloc: str, code: int) -> str:
        """Return an explanation if the command was killed because its container stopped,
        else "".
        """
        with contextlib.suppress(ContainerRuntimeError):
            for _ in range(_MAX_EXIT_POLLS if code == KILLED_EXIT_CODE else 0):
                if await find_running_pid(self._client, alloc) is None:
                    return f"the command was killed because {alloc} stopped"
                # The container's exit may be reported just after the command's.
                await asyncio.sleep(_POLL_INTERVAL_S)
        return ""

    async def _copy(
        self,
        request: CopyInRequest | CopyOutRequest,
        frames: AsyncIterator[bytes],
        send: FrameSender,
    ) -> None:
        target = await find_copy_target(self._client, request.alloc)
        if target is None:
            await send(
                encode_control_frame(
                    ExitFrame(EXIT_CONNECTION_LOST, f"{request.alloc} is not running on this node")
                )
            )
            return
        if isinstance(request, CopyInRequest):
            reason = await copy_into_container(
                target, request.path, _read_stdin(frames), inherit_owner=request.inherit_owner
            )
        else:
            reason = await copy_from_container(
                target, request.path, lambda data: send(encode_frame(STDOUT, data))
            )
        await send(encode_control_frame(ExitFrame(1 if reason else 0, reason)))

    async def _terminate_once_started(self, starting: asyncio.Future[ExecProcess]) -> None:
        with contextlib.suppress(MillError):
            await (await starting).clean_up(has_exited=False, grace_s=self._grace_s)

    async def _terminate_unless_attached(self, alloc: str, command: ExecProcess) -> None:
        deadline = asyncio.get_running_loop().time() + ATTACH_TIMEOUT_S
        while self._unattached.get(alloc) is command:
            if asyncio.get_running_loop().time() > deadline:
                del self._unattached[alloc]
                await command.clean_up(has_exited=False, grace_s=self._grace_s)
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _spawn_cleanup(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._cleanup_tasks.add(task)
        task.add_done_callback(self._on_cleanup_done)

    def _on_cleanup_done(self, task: asyncio.Task[None]) -> None:
        self._cleanup_tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.warning("exec_not_cleared", reason=str(error))


def _build_exec_options(request: ExecRequest) -> ExecOptions:
    return ExecOptions(
        args=request.command or DEFAULT_SHELL,
        env=request.env,
        user=request.user,
        workdir=request.workdir,
        size=(request.columns, request.rows) if request.terminal else None,
    )


def _exit_for_start_error(request: ExecRequest, error: MillError) -> ExitFrame:
    """Convert a start error to an exit frame with a readable reason and a shell's exit code."""
    reason = error.what.rpartition("container process: ")[2].removesuffix(": unknown")
    lowercase = reason.lower()
    program = (request.command or DEFAULT_SHELL)[0]
    if isinstance(error, Unprocessable):
        return ExitFrame(EXIT_NOT_EXECUTABLE, str(error))
    if (
        isinstance(error, RuntimeNotFoundError)
        or "not running" in lowercase
        or "stopped container" in lowercase
    ):
        return ExitFrame(EXIT_CONNECTION_LOST, f"{request.alloc} is not running")
    if any(text in lowercase for text in NOT_EXECUTABLE_ERRORS):
        return ExitFrame(EXIT_NOT_EXECUTABLE, f"cannot execute {program}: {reason}")
    if any(text in lowercase for text in NOT_FOUND_ERRORS):
        if not request.command:
            return ExitFrame(EXIT_NOT_FOUND, NO_SHELL_MESSAGE)
        return ExitFrame(EXIT_NOT_FOUND, f"executable {program} not found in {request.alloc}")
    return ExitFrame(EXIT_CONNECTION_LOST, reason)


async def _forward_input(
    command: ExecProcess, frames: AsyncIterator[bytes], *, terminal: bool
) -> None:
    """Apply the client's input and control frames to the command until the client disconnects."""
    stdin_open = True
    async for message in frames:
        match decode_frame(message):
            case (channel, bytes() as data):
                if channel == STDIN and stdin_open:
                    stdin_open = await command.write_stdin(data)
            case (_, ResizeFrame(columns, rows)):
                await command.resize(columns, rows)
            case (_, SignalFrame(name)):
                await command.send_signal(parse_signal(name))
            case (_, EofFrame()):
                if terminal:
                    await command.write_stdin(END_OF_INPUT)
                else:
                    await command.close_stdin()
                stdin_open = False
            case _:
                pass  # clients may not send exit frames


async def _read_stdin(frames: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the client's input up to EOF. Raises ClientDisconnectedError if it leaves earlier."""
    async for message in frames:
        match decode_frame(message):
            case (channel, bytes() as data) if channel == STDIN:
                yield data
            case (_, EofFrame()):
                return
            case _:
                pass
    raise ClientDisconnectedError


async def _forward_output(
    command: ExecProcess, send_output: Callable[[int, bytes], Awaitable[None]]
) -> int:
    """Forward all output of the command, then return its exit code."""
    pending_sends = 0

    async def forward(channel: int, pipe: int) -> None:
        nonlocal pending_sends
        async for data in command.read_output(pipe, OUTPUT_CHUNK_BYTES):
            pending_sends += 1
            await send_output(channel, data)
            pending_sends -= 1

    exit_task = asyncio.ensure_future(command.wait())
    outputs = {
        asyncio.ensure_future(forward(channel, pipe))
        for channel, pipe in zip((STDOUT, STDERR), command.output_fds, strict=False)
    }
    try:
        pending: set[asyncio.Future[Any]] = {exit_task, *outputs}
        while pending:
            before = command.read_bytes
            done, pending = await asyncio.wait(
                pending,
                return_when=asyncio.FIRST_COMPLETED,
                timeout=OUTPUT_IDLE_TIMEOUT_S if exit_task.done() else None,
            )
            for task in done:
                task.result()
            if not done and not pending_sends and command.read_bytes == before:
                await command.delete()  # an idle child process is holding the output open
        return exit_task.result()
    finally:
        for task in (exit_task, *outputs):
            task.cancel()
        await asyncio.gather(exit_task, *outputs, return_exceptions=True)


# -- copying files ---------------------------------------------------------------------------------

MAX_COPY_ERROR_BYTES = 4096
_COPY_CLEANUP_TIMEOUT_S = 2.0
_TAR_WORKER_MODULE = "reconciler.executor.agent.file_copy_worker"


class ContainerCopyTarget(NamedTuple):
    """A running container's process ID, and the owner for files that are copied into it."""

    pid: int
    uid: int
    gid: int


async def find_copy_target(
    client: ContainerdClient, container_id: str
) -> ContainerCopyTarget | None:
    """Return the process ID and user that are needed to copy files into or out of a container, or
    None if it is not running.
    """
    try:
        record = await get_container_record(client, container_id)
    except RuntimeNotFoundError:
        return None
    pid = await find_running_pid(client, container_id)
    user = msgspec.json.decode(record.spec.value)["process"]["user"]
    return None if pid is None else ContainerCopyTarget(pid, user["uid"], user["gid"])


async def copy_into_container(
    target: ContainerCopyTarget, path: str, chunks: AsyncIterator[bytes], *, inherit_owner: bool
) -> str:
    """Extract a tar stream at `path` in the container. Return an error message, or ""."""
    options = ["--inherit-owner"] if inherit_owner else []
    async with _spawn_tar_worker("take", target, path, *options) as process:
        assert process.stdin is not None, "asked for"
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            # The worker reports the reason itself.
            async for data in chunks:
                process.stdin.write(data)
                await process.stdin.drain()
        process.stdin.close()
        return await _wait_for_copy_error(process)


async def copy_from_container(
    target: ContainerCopyTarget, path: str, send: Callable[[bytes], Awaitable[object]]
) -> str:
    """Send a tar stream of `path` in the container. Return an error message, or ""."""
    async with _spawn_tar_worker("give", target, path) as process:
        assert process.stdout is not None, "asked for"
        while data := await process.stdout.read(OUTPUT_CHUNK_BYTES):
            await send(data)
        return await _wait_for_copy_error(process)


@contextlib.asynccontextmanager
async def _spawn_tar_worker(
    direction: Literal["give", "take"], target: ContainerCopyTarget, path: str, *options: str
) -> AsyncIterator[Process]:
    process = await start_disposable_process(
        sys.executable,
        "-m",
        _TAR_WORKER_MODULE,
        direction,
        f"/proc/{target.pid}/root",
        posixpath.join("/", path),
        str(target.uid),
        str(target.gid),
        *options,
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        limit=OUTPUT_CHUNK_BYTES * 4,
        cwd="/",
        env={"LC_ALL": "C.UTF-8"},
    )
    try:
        yield process
    finally:
        assert process.stdin is not None, "asked for"
        process.stdin.close()
        if process.returncode is None:  # give it time to remove incomplete files
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(
                    process.wait(), _COPY_CLEANUP_TIMEOUT_S if direction == "take" else 0.0
                )
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _wait_for_copy_error(process: Process) -> str:
    assert process.stderr is not None, "asked for"
    stderr = await process.stderr.read(MAX_COPY_ERROR_BYTES)
    code = await process.wait()
    if code == 0:
        return ""
    return stderr.decode(errors="replace").strip() or f"the copy process exited with code {code}"
