"""A stop waits for a signal handler only while the program may still install one."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import time

import pytest

from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.containers import stop_container
from reconciler.executor.containerd.generated import task_pb2
from reconciler.executor.containerd.generated import tasks_pb2 as pb


class OneTaskContainerd(ContainerdClient):
    """Responds like a daemon with one task, and reports its exit after any signal."""

    def __init__(self, directory, pid):
        super().__init__(directory / "socket", "test", runc_root=directory / "runc")
        self.pid = pid
        self.status = task_pb2.RUNNING
        self.exit_code = asyncio.get_running_loop().create_future()

    async def call(self, method, request, **_options):
        if method is grpc_methods.TASK_GET:
            return pb.GetResponse(process=task_pb2.Process(pid=self.pid, status=self.status))
        if method is grpc_methods.TASK_WAIT:
            return pb.WaitResponse(exit_status=await asyncio.shield(self.exit_code))
        if method is grpc_methods.TASK_KILL and not self.exit_code.done():
            return self.exit_code.set_result(128 + request.signal)
        raise RuntimeNotFoundError("not found")


@pytest.fixture
def pid_without_handler():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process.pid


async def test_old_program_is_killed_before_its_timeout(tmp_path, monkeypatch, pid_without_handler):
    read_clock = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + 60)
    async with OneTaskContainerd(tmp_path, pid_without_handler) as client, asyncio.timeout(20):
        assert (await stop_container(client, "web", 3600)).code == 137


async def test_exit_of_a_young_program_ends_the_wait(tmp_path, monkeypatch, pid_without_handler):
    monkeypatch.setattr(time, "clock_gettime", lambda _: 0.0)
    async with OneTaskContainerd(tmp_path, pid_without_handler) as client, asyncio.timeout(20):
        client.exit_code.set_result(3)
        assert (await stop_container(client, "web", 3600)).code == 3


async def test_newly_started_program_is_killed_at_its_stop_timeout(
    tmp_path, monkeypatch, pid_without_handler
):
    monkeypatch.setattr(time, "clock_gettime", lambda _: 0.0)
    async with OneTaskContainerd(tmp_path, pid_without_handler) as client, asyncio.timeout(5):
        assert (await stop_container(client, "web", 0.01)).code == 137


async def test_exit_before_the_stop_is_not_blamed_on_a_missing_handler(tmp_path):
    async with OneTaskContainerd(tmp_path, 0) as client:
        client.status = task_pb2.STOPPED
        client.exit_code.set_result(143)
        assert (await stop_container(client, "web", 30)).stop_verdict.cause == "exit"


@pytest.mark.parametrize("name", ["web\rserver", "é" * 8], ids=["line-break", "cut-character"])
async def test_program_with_any_name_is_stopped(tmp_path, name):
    """The kernel cuts a process's name after 15 bytes, even within a character."""
    os.symlink(shutil.which("sh"), tmp_path / name)
    process = await asyncio.create_subprocess_exec(
        tmp_path / name, "-c", "echo; read a", stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        await process.stdout.readline()
        async with OneTaskContainerd(tmp_path, process.pid) as client:
            assert (await stop_container(client, "web", 0.01)).code == 137
    finally:
        await process.communicate(b"\n")
