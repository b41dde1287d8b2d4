"""Run a backup's commands on this machine, in place of a container."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from reconciler.executor.agent.backups.commands import BackupCommandError, ChunkProducer


@dataclass
class HostCommands:
    env: dict[str, str]

    async def run_with_input(
        self, alloc: str, command: tuple[str, ...], produce: ChunkProducer
    ) -> str:
        data = bytearray()

        async def consume(chunk: bytes) -> None:
            data.extend(chunk)

        await produce(consume)
        result = await asyncio.to_thread(
            subprocess.run, command, input=data, env=self.env, capture_output=True
        )
        if result.returncode:
            raise BackupCommandError(result.stderr.decode())
        return result.stderr.decode()

    @contextlib.asynccontextmanager
    async def open_session(
        self, alloc: str, command: tuple[str, ...]
    ) -> AsyncIterator[Callable[[bytes, bytes], Awaitable[bytes]]]:
        process = await asyncio.create_subprocess_exec(
            *command, env=self.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

        async def exchange(request: bytes, end_mark: bytes) -> bytes:
            process.stdin.write(request)
            return (await process.stdout.readuntil(end_mark)).removesuffix(end_mark)

        try:
            yield exchange
        finally:
            process.stdin.close()
            await process.wait()
