"""Frozen cgroups stop running, and are thawed even if the process that froze them dies."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from reconciler.executor.containerd.cgroups import freeze_cgroups, host_cgroup_version
from reconciler.util.processes import CGROUP_ROOT

pytestmark = pytest.mark.containers
TIMEOUT_S = 60.0


@dataclass
class WriterProcess:
    """A process that writes continuously, in a cgroup of its own."""

    cgroup: str
    file: Path

    def bytes_written(self) -> int:
        return self.file.stat().st_size

    def wait_for_next_write(self) -> None:
        before, deadline = self.bytes_written(), time.monotonic() + TIMEOUT_S
        while self.bytes_written() == before:
            if time.monotonic() > deadline:
                raise TimeoutError("the writer did not resume")
            time.sleep(0.01)


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[WriterProcess]:
    name = f"mill-freezer-test-{os.getpid()}"
    cgroup_dir = CGROUP_ROOT / ("freezer" if host_cgroup_version() == 1 else "") / name
    cgroup_dir.mkdir()
    file = tmp_path / "written"
    process = subprocess.Popen(
        ["sh", "-c", f"while :; do echo 1 >> {file}; sleep 0.01; done"], start_new_session=True
    )
    try:
        (cgroup_dir / "cgroup.procs").write_text(f"{process.pid}")
        while not file.exists():
            time.sleep(0.01)
        yield WriterProcess(f"/{name}", file)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(TIMEOUT_S)
        while cgroup_dir.exists():
            time.sleep(0.01)  # wait for its last `sleep` to exit
            if not (cgroup_dir / "cgroup.procs").read_text():
                cgroup_dir.rmdir()


async def test_frozen_cgroup_writes_nothing_until_thawed(writer: WriterProcess) -> None:
    async with freeze_cgroups([writer.cgroup, "/gone"]):
        before = writer.bytes_written()
        await asyncio.sleep(0.2)  # a running process would write twenty times
        assert writer.bytes_written() == before
    writer.wait_for_next_write()


@pytest.mark.slow
def test_cgroup_is_thawed_when_the_agent_is_killed(writer: WriterProcess) -> None:
    script = (
        "import asyncio\\nfrom reconciler.executor.containerd.cgroups import freeze_cgroups\\n"
        "async def hold():\\n"
        f"    async with freeze_cgroups(['{writer.cgroup}']):\\n"
        "        print('held', flush=True)\\n        await asyncio.sleep(999)\\n"
        "asyncio.run(hold())"
    ).replace("\\n", "\n")
    agent = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE)
    assert agent.stdout is not None
    assert agent.stdout.readline() == b"held\n"
    agent.kill()
    agent.wait(TIMEOUT_S)
    writer.wait_for_next_write()


@pytest.mark.slow
async def test_cgroup_freezes_while_its_processes_fork(writer: WriterProcess) -> None:
    """On cgroup v1, about one in a hundred single attempts never leaves FREEZING."""
    controller = "freezer" if host_cgroup_version() == 1 else ""
    members = CGROUP_ROOT / controller / writer.cgroup.lstrip("/") / "cgroup.procs"
    forker = await asyncio.create_subprocess_exec(
        "sh", "-c", "while :; do /bin/true; done", start_new_session=True
    )
    try:
        members.write_text(f"{forker.pid}")
        for _ in range(150):
            async with freeze_cgroups([writer.cgroup]):
                if controller:
                    assert members.with_name("freezer.state").read_text() == "FROZEN\n"
    finally:
        os.killpg(forker.pid, signal.SIGKILL)
        await forker.wait()
    writer.wait_for_next_write()
