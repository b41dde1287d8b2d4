"""Run a backup's dump, restore and check commands in a container."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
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

PIPE_CHUNK_BYTES = 1 << 20
MAX_STDERR_BYTES = 500

ChunkConsumer = Callable[[bytes], Awaitable[object]]
ChunkProducer = Callable[[ChunkConsumer], Awaitable[object]]


class BackupCommandError(MillError):
    """A backup command failed. The message includes the end of its standard error."""

    problem_type = "command-failed"


class BackupCommandRunner:
    """Runs backup and restore commands in this node's containers. `directory` holds their pipes.

    Input and output are transferred completely, and the exit code is checked before a result
    counts.
    """

    def __init__(self, client: ContainerdClient, directory: Path) -> None:
        self._client = client
        self._directory = directory

    async def kill_leftover_commands(self) -> None:
        """Terminate the commands of a previous agent process, whose output is no longer read."""
        await kill_orphaned_execs(self._client, self._directory)

    async def stream_output(
        self, alloc: str, command: tuple[str, ...], *, may_be_empty: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Run a command and yield its standard output.

        Raises BackupCommandError at the end if the command failed or wrote nothing.
        """
        process = await start_exec(self._client, alloc, ExecOptions(args=command), self._directory)
        stderr = asyncio.ensure_future(_read_stderr_tail(process))
        ended, output_bytes = False, 0
        try:
            await process.close_stdin()
            async for chunk in process.read_output(process.output_fds[0], PIPE_CHUNK_BYTES):
                output_bytes += len(chunk)
                yield chunk
            code = await process.wait()
            ended = True
            _check_exit_code(command, code, await stderr)
            if not output_bytes and not may_be_empty:
                raise BackupCommandError(
                    f"backup command {describe_command(command)} produced no output",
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
    ) -> None:
        """Run a command with the chunks from `produce` as input. Raises BackupCommandError on
        failure.
        """
        process = await start_exec(self._client, alloc, ExecOptions(args=command), self._directory)
        stderr = asyncio.ensure_future(_read_stderr_tail(process))
        stdout_task = asyncio.ensure_future(_discard_stdout(process))
        ended = False

        async def consume(chunk: bytes) -> None:
            if not await process.write_stdin(chunk):
                raise _StdinClosedError

        try:
            with contextlib.suppress(_StdinClosedError):
                # It exited or closed its input; the exit code tells which.
                await produce(consume)
            await process.close_stdin()
            await stdout_task
            code = await process.wait()
            ended = True
            _check_exit_code(command, code, await stderr)
        finally:
            stdout_task.cancel()
            await _clean_up_command(process, stderr, ended=ended)

    async def run(self, alloc: str, command: tuple[str, ...]) -> None:
        """Run a command without input. Raises BackupCommandError if it fails."""

        async def produce_nothing(_: ChunkConsumer) -> None:
            return

        await self.run_with_input(alloc, command, produce_nothing)


class _StdinClosedError(Exception):
    """The command no longer reads its standard input."""


async def _read_stderr_tail(process: ExecProcess) -> str:
    """Read the command's standard error and return its end."""
    tail = b""
    async for chunk in process.read_output(process.output_fds[1], PIPE_CHUNK_BYTES):
        tail = (tail + chunk)[-MAX_STDERR_BYTES:]
    return tail.decode(errors="replace").strip()


async def _discard_stdout(process: ExecProcess) -> None:
    async for _ in process.read_output(process.output_fds[0], PIPE_CHUNK_BYTES):
        pass


def _check_exit_code(command: tuple[str, ...], code: int, stderr: str) -> None:
    if code:
        summary = " | ".join(printable(line) for line in stderr.splitlines() if line.strip())
        raise BackupCommandError(
            f"backup or restore command {describe_command(command)} exited with code {code}"
            + (f": {summary}" if summary else "")
        )


async def _clean_up_command(
    process: ExecProcess, stderr: asyncio.Future[str], *, ended: bool
) -> None:
    stderr.cancel()
    await asyncio.gather(stderr, return_exceptions=True)
    await asyncio.shield(process.clean_up(has_exited=ended))
