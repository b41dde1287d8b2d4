"""Whether a program handles its stop signal is read from /proc, also behind an init process."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys

import pytest

from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.containers import (
    _handles_signal,
    _program_catches_signal,
    stop_container,
)
from reconciler.executor.containerd.generated import task_pb2
from reconciler.executor.containerd.generated import tasks_pb2 as pb


@pytest.mark.parametrize(
    ("program", "trap", "has_init", "catches"),
    [
        ("app", ":", False, True),
        ("app", "-", False, False),
        ("app", ":", True, True),
        ("app", "-", True, False),
        ("node", ":", True, False),
    ],
)
def test_only_the_programs_own_handler_counts(tmp_path, program, trap, has_init, catches):
    command = [shutil.copy("/bin/sh", tmp_path / program), "-c", f"trap {trap} TERM; echo; read a"]
    if has_init:
        command = ["sh", "-c", '"$@"; exit', "init", *command]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert _program_catches_signal(process.pid, signal.SIGTERM) == catches
        if not has_init:  # a shell blocks all signals for a moment while it starts its child
            assert _handles_signal(process.pid, signal.SIGTERM, False) == catches
    assert _handles_signal(process.pid, signal.SIGTERM, False), "a stop must not wait for it"


class FakeContainerd(ContainerdClient):
    """Responds like a daemon whose only task is a child process, and records its signals."""

    def __init__(self, directory, process):
        super().__init__(directory / "socket", "test", runc_root=directory / "runc")
        self.process = process
        self.signals = []

    async def call(self, method, request, **_options):
        if method is grpc_methods.TASK_GET:
            status = task_pb2.RUNNING if self.process.returncode is None else task_pb2.STOPPED
            return pb.GetResponse(process=task_pb2.Process(pid=self.process.pid, status=status))
        if method is grpc_methods.TASK_WAIT:
            code = await self.process.wait()
            return pb.WaitResponse(exit_status=code if code >= 0 else 128 - code)
        if method is grpc_methods.TASK_KILL and self.process.returncode is None:
            self.signals.append(request.signal)
            self.process.send_signal(request.signal)
            return None
        raise RuntimeNotFoundError("not found")


@pytest.mark.parametrize(
    ("handler", "grace_s", "signals", "cause"),
    [
        ("lambda *_: sys.exit()", 60, [signal.SIGTERM], "exit"),
        ("lambda *_: sys.exit()", 0, [signal.SIGKILL], None),
        ("lambda *_: None", 0.05, [signal.SIGTERM, signal.SIGKILL], "timeout"),
        ("signal.SIG_DFL", 0.05, [signal.SIGKILL], "signal"),
    ],
)
async def test_stop_signals_only_a_handler_and_a_kill_has_no_verdict(
    tmp_path, handler, grace_s, signals, cause
):
    script = f"import signal, sys, time; signal.signal(15, {handler}); print(); "
    script += "[time.sleep(0.01) for _ in range(6000)]"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-Suc", script, stdout=subprocess.PIPE
    )
    await process.stdout.readline()
    async with FakeContainerd(tmp_path, process) as client:
        verdict = (await stop_container(client, "web", grace_s)).stop_verdict
    assert (client.signals, verdict and verdict.cause) == (signals, cause)
