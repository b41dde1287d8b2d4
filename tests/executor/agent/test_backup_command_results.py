"""How the output, input and exit code of a backup's command decide its result."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from reconciler.executor.agent.backups.commands import BackupCommandError, BackupCommandRunner
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient

MORE_THAN_A_PIPE_HOLDS = bytes(2 << 20)


class ScriptedContainerd(ContainerdClient):
    """Responds like a daemon whose command writes fixed output and exits at the end of input."""

    def __init__(self, directory, stdout=b"", stderr=b"", code=0):
        super().__init__(directory / "socket", "test", runc_root=directory / "runc")
        self.stdout = stdout
        self.stderr = stderr
        self.code = code
        self.exited = asyncio.Event()

    def open_pipes(self, request):
        self.stdin = os.fdopen(os.open(request.stdin, os.O_RDONLY | os.O_NONBLOCK), "rb")
        Path(request.stdout).write_bytes(self.stdout)
        Path(request.stderr).write_bytes(self.stderr)

    async def call(self, method, request, **_options):
        response = method.response_type()
        if method is grpc_methods.CONTAINER_GET:
            response.container.spec.value = b'{"process": {"terminal": false}}'
        elif method is grpc_methods.TASK_EXEC:
            self.open_pipes(request)
        elif method is grpc_methods.TASK_CLOSE_IO:
            self.exited.set()
        elif method is grpc_methods.TASK_WAIT:
            await self.exited.wait()
            response.exit_status = self.code
        elif method is grpc_methods.TASK_DELETE_EXEC:
            self.stdin.close()
        return response


async def dump(directory, **script):
    async with ScriptedContainerd(directory, **script) as client:
        chunks = BackupCommandRunner(client, directory).stream_output("db", ("dump",))
        return b"".join([chunk async for chunk in chunks])


async def test_dump_needs_output(tmp_path):
    assert await dump(tmp_path, stdout=b"rows") == b"rows"
    with pytest.raises(BackupCommandError, match="produced no output: no such database"):
        await dump(tmp_path, stderr=b"no such database\n")


async def test_query_may_have_no_output(tmp_path):
    async with ScriptedContainerd(tmp_path) as client:
        assert await BackupCommandRunner(client, tmp_path).read_output("db", ("query",)) == b""


@pytest.mark.parametrize(("code", "ending"), [(0, "from its standard input"), (3, "with code 3")])
async def test_restore_fails_if_its_command_exits_during_a_write(tmp_path, code, ending):
    async def produce(consume):
        client.exited.set()
        await consume(MORE_THAN_A_PIPE_HOLDS)

    async with ScriptedContainerd(tmp_path, code=code) as client:
        with pytest.raises(BackupCommandError) as raised:
            await BackupCommandRunner(client, tmp_path).run_with_input("db", ("load",), produce)
    assert raised.value.what.endswith(ending)


async def test_download_ends_once_the_command_closes_its_input(tmp_path):
    async def produce(consume):
        await consume(b"first")
        assert client.stdin.read() == b"first"
        client.stdin.close()
        await consume(b"second")
        pytest.fail("the download continued")

    async with ScriptedContainerd(tmp_path, code=3) as client:
        with pytest.raises(BackupCommandError, match="exited with code 3"):
            await BackupCommandRunner(client, tmp_path).run_with_input("db", ("load",), produce)


async def test_partial_response_of_a_session_is_an_error(tmp_path):
    async with ScriptedContainerd(tmp_path, b"row\n", b"connection lost\n", 1) as client:
        runner = BackupCommandRunner(client, tmp_path)
        async with runner.open_session("db", ("sql",)) as exchange:
            client.exited.set()
            with pytest.raises(BackupCommandError, match="connection lost"):
                await exchange(b"select 1;", b"end\n")
