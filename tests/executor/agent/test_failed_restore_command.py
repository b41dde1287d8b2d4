"""A restore command that exits early gets no more input, and its error is reported."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import commands


class ExitedProcess:
    """Stands for a process in a container that has printed an error and exited."""

    output_fds = (1, 2)

    async def write_stdin(self, _chunk: bytes) -> bool:
        return False

    async def close_stdin(self) -> None:
        return

    async def read_output(self, fd: int, _size_bytes: int) -> AsyncIterator[bytes]:
        if fd == 2:
            yield b"access denied\n"

    async def wait(self) -> int:
        return 3

    async def clean_up(self, *, has_exited: bool) -> None:
        assert has_exited


async def test_exit_of_a_restore_command_ends_its_input_and_fails_the_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def start_process(*_arguments: object) -> ExitedProcess:
        return ExitedProcess()

    async def produce(consume: commands.ChunkConsumer) -> None:
        await consume(b"rows")
        pytest.fail("the rest of the backup was read")

    monkeypatch.setattr(commands, "start_exec", start_process)
    runner = commands.BackupCommandRunner(None, tmp_path)
    with pytest.raises(commands.BackupCommandError, match="exited with code 3: access denied"):
        await runner.run_with_input("db-1", ("psql",), produce)
