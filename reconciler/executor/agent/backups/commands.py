"""Run a backup's dump, restore and check commands in a container."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from pathlib import Path

from reconciler.errors import MillError, printable
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.exec import (
    ExecOptions,
    ExecProcess,
    kill_orphaned_execs,
    start_exec,
)
from reconciler.language.dump_scripts import describe_command
from reconciler.util.secret_masking import SecretMask, mask_nothing

PIPE_CHUNK_BYTES = 1 << 20
GZIP_WINDOW_BITS = 31
MAX_EMPTY_GZIP_BYTES = 4096
"""Empty gzip data has 20 bytes, and perhaps a file's name."""
MAX_STDERR_BYTES = 500
MAX_WARNING_BYTES = 4000
"""For the errors after which a restore command continued, which the user must repair."""

ChunkConsumer = Callable[[bytes], Awaitable[object]]
ChunkProducer = Callable[[ChunkConsumer], Awaitable[object]]


class BackupCommandError(MillError):
    """A backup command failed. The message includes the end of its standard error."""

    problem_type = "command-failed"


class BackupCommandRunner:
    """Runs backup and restore commands in this node's containers. `directory` holds their pipes.

    Input and output are transferred completely, and the exit code is checked before a result
    counts. `get_mask` returns the mask for a container's secrets, which applies to standard error.
    """

    def __init__(
        self,
        client: ContainerdClient,
        directory: Path,
        get_mask: Callable[[str], SecretMask] = lambda _: mask_nothing,
    ) -> None:
        self._get_mask = get_mask
        self._client = client
        self._directory = directory

    async def kill_leftover_commands(self) -> None:
        """Terminate the commands of a previous agent process, whose output is no longer read."""
        await kill_orphaned_execs(self._client, self._directory)

    async def stream_output(
        self, alloc: str, command: tuple[str, ...], *, may_be_empty: bool = False
    ) -> AsyncGenerator[bytes]:
        """Run a command and yield its standard output.

        Raises BackupCommandError at the end if the command failed or wrote nothing, even in gzip.
        """
        process, stderr = await self._start(alloc, command)
        ended = False
        head = b""
        try:
            await process.close_stdin()
            async for chunk in process.read_output(process.output_fds[0], PIPE_CHUNK_BYTES):
                head += chunk[: MAX_EMPTY_GZIP_BYTES - len(head)]
                yield chunk
            code = await process.wait()
            ended = True
            _check_exit_code(command, code, await stderr)
            if not may_be_empty and _is_empty_output(head):
                raise BackupCommandError(
                    f"backup command {describe_command(command)} produced no output"
                    + _format_stderr(await stderr),
                    at=alloc,
                    hint="make the command write the backup to standard output",
                )
        finally:
            await _clean_up_command(process, stderr, ended=ended)

    async def read_output(self, alloc: str, command: tuple[str, ...]) -> bytes:
        """Run a command and return its short output. Raises BackupCommandError if it fails."""
        chunks = self.stream_output(alloc, command, may_be_empty=True)
        return b"".join([chunk async for chunk in chunks])

    async def run_with_input(
        self, alloc: str, command: tuple[str, ...], produce: ChunkProducer
    ) -> str:
        """Run a command with the chunks from `produce` as input, and return its standard error.

        Raises BackupCommandError on failure.
        """
        process, stderr = await self._start(alloc, command)
        stdout_task = asyncio.ensure_future(_discard_stdout(process))
        exit_task = asyncio.ensure_future(process.wait())
        ended = False

        async def consume(chunk: bytes) -> None:
            # The shim keeps the pipe open after the command's exit, so a write can block forever.
            write = asyncio.ensure_future(process.write_stdin(chunk))
            try:
                await asyncio.wait((write, exit_task), return_when=asyncio.FIRST_COMPLETED)
            finally:
                write.cancel()
                await asyncio.wait((write,))
            if write.cancelled() and exit_task.result() == 0:
                raise BackupCommandError(
                    f"restore command {describe_command(command)} exited before it had read the "
                    "whole backup from its standard input"
                )
            if write.cancelled() or not write.result():
                raise _StdinClosedError

        try:
            with contextlib.suppress(_StdinClosedError):
                # It exited or closed its input; the exit code tells which.
                await produce(consume)
            await process.close_stdin()
            await stdout_task
            code = await exit_task
            ended = True
            _check_exit_code(command, code, await stderr)
            return await stderr
        finally:
            stdout_task.cancel()
            exit_task.cancel()
            await _clean_up_command(process, stderr, ended=ended)

    @contextlib.asynccontextmanager
    async def open_session(
        self, alloc: str, command: tuple[str, ...]
    ) -> AsyncIterator[Callable[[bytes, bytes], Awaitable[bytes]]]:
        """Run a database client for the duration of the block.

        Yields a function that writes a request, and returns the output before an end mark. It
        raises BackupCommandError if the client exits.
        """
        process, stderr = await self._start(alloc, command)
        chunks = process.read_output(process.output_fds[0], PIPE_CHUNK_BYTES)
        ended = False

        async def exchange(request: bytes, end_mark: bytes) -> bytes:
            await process.write_stdin(request)
            output = b""
            async for chunk in chunks:
                output += chunk
                if output.endswith(end_mark):
                    return output.removesuffix(end_mark)
            raise _exit_error(command, await process.wait(), await stderr)

        try:
            yield exchange
            await process.close_stdin()
            await process.wait()
            ended = True
        finally:
            await _clean_up_command(process, stderr, ended=ended)

    async def run(self, alloc: str, command: tuple[str, ...]) -> None:
        """Run a command without input. Raises BackupCommandError if it fails."""

        async def produce_nothing(_: ChunkConsumer) -> None:
            return

        await self.run_with_input(alloc, command, produce_nothing)

    async def _start(
        self, alloc: str, command: tuple[str, ...]
    ) -> tuple[ExecProcess, asyncio.Future[str]]:
        """Start a command, and a task that returns its standard error."""
        mask = self._get_mask(alloc)
        process = await start_exec(self._client, alloc, ExecOptions(args=command), self._directory)
        return process, asyncio.ensure_future(_read_stderr(process, mask))


class _StdinClosedError(Exception):
    """The command no longer reads its standard input."""


async def _read_stderr(process: ExecProcess, mask: SecretMask) -> str:
    """Return the command's standard error on one line; only its start and end if it is long."""
    data = b""
    total_bytes = 0
    half = MAX_WARNING_BYTES // 2
    async for chunk in process.read_output(process.output_fds[1], PIPE_CHUNK_BYTES):
        total_bytes += len(chunk)
        data += chunk
        if len(data) > MAX_WARNING_BYTES:
            data = data[:half] + data[-half:]
    parts = (data[:half], data[half:]) if total_bytes > len(data) else (data,)
    texts = (mask(part.decode(errors="replace")) for part in parts)
    lines = "\n[more lines are omitted]\n".join(texts).strip().splitlines()
    return " | ".join(printable(line) for line in lines if line.strip())


async def _discard_stdout(process: ExecProcess) -> None:
    async for _ in process.read_output(process.output_fds[0], PIPE_CHUNK_BYTES):
        pass


def _check_exit_code(command: tuple[str, ...], code: int, stderr: str) -> None:
    if code:
        raise _exit_error(command, code, stderr)


def _exit_error(command: tuple[str, ...], code: int, stderr: str) -> BackupCommandError:
    return BackupCommandError(
        f"backup or restore command {describe_command(command)} exited with code {code}"
        + _format_stderr(stderr)
    )


def _format_stderr(stderr: str) -> str:
    return f": {stderr[-MAX_STDERR_BYTES:]}" if stderr else ""


def _is_empty_output(head: bytes) -> bool:
    """Return True if the output that starts with `head` has nothing but empty gzip members."""
    if len(head) >= MAX_EMPTY_GZIP_BYTES:
        return False
    while head:
        inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
        try:
            if inflater.decompress(head, 1) or not inflater.eof:
                return False
        except zlib.error:
            return False
        head = inflater.unused_data
    return True


async def _clean_up_command(
    process: ExecProcess, stderr: asyncio.Future[str], *, ended: bool
) -> None:
    stderr.cancel()
    await asyncio.gather(stderr, return_exceptions=True)
    await asyncio.shield(process.clean_up(has_exited=ended))
