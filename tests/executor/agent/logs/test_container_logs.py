"""A real container is unaffected if the log process dies: it blocks and then continues."""

import asyncio
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.agent.logs import LogStore
from reconciler.executor.containerd.cgroups import remove_cgroup
from tests.edge.companions import companion_pids
from tests.executor.agent.logs.writers import ALLOC, TIMEOUT_S, read_texts, wait_until_logged
from tests.images.busybox import find_busybox
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.slow]

CONTAINERD_CONFIG = """
version = 2
root = "{0}/root"
state = "{0}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
[grpc]
address = "{0}/containerd.sock"
[ttrpc]
address = "{0}/ttrpc.sock"
"""
# Writes more than the pipes to the log process hold, and exits with 3 if a write fails.
WRITER_SCRIPT = """
trap '' PIPE
i=0; while [ $i -lt 40000 ]; do
  echo "line $i ...................................................................." || exit 3
  i=$((i+1))
done
"""


NAMESPACE = f"mill-test-{os.getpid()}"


class ContainerdHarness:
    """A separate containerd instance, controlled with `ctr`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = directory / "rootfs"
        (self.root / "bin").mkdir(parents=True)
        shutil.copy(find_busybox(), self.root / "bin")
        config = directory / "config.toml"
        config.write_text(CONTAINERD_CONFIG.format(directory))
        with (directory / "log").open("w") as log:
            self.daemon = subprocess.Popen(["containerd", "-c", config], stdout=log, stderr=log)

    def ctr(self, *arguments: str) -> str:
        # All containerd instances on a machine share one state directory in /run.
        command = ["ctr", "-a", f"{self.directory}/containerd.sock", "-n", NAMESPACE, *arguments]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True
        ).stdout

    def run(self, name: str, fifo: str, script: str) -> None:
        self.ctr(
            "run",
            "-d",
            "--rootfs",
            "--log-uri",
            fifo,
            str(self.root),
            name,
            "/bin/busybox",
            "sh",
            "-c",
            script,
        )

    def task(self, name: str) -> list[str]:
        """Return a task's name, PID and state, or an empty list if it does not exist."""
        rows = (line.split() for line in self.ctr("tasks", "ls").splitlines())
        return next((row for row in rows if row[0] == name), [])

    def state(self, name: str) -> str:
        return (self.task(name) or ["", "", ""])[2]

    def close(self) -> None:
        for name in self.ctr("containers", "ls", "-q").split():
            if self.state(name) == "RUNNING":
                self.ctr("tasks", "kill", "-s", "SIGKILL", name)
            if self.state(name):
                self.ctr("tasks", "delete", "-f", name)
            self.ctr("containers", "rm", name)
        self.daemon.terminate()
        self.daemon.wait(TIMEOUT_S)
        remove_cgroup(f"/{NAMESPACE}")
        shutil.rmtree(f"/run/containerd/runc/{NAMESPACE}", ignore_errors=True)


@pytest.fixture
def runtime(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerdHarness]:
    directory = tmp_path_factory.mktemp("ctd")
    runtime = ContainerdHarness(directory)
    try:
        yield runtime
    finally:
        runtime.close()


async def test_container_survives_log_process_kill_without_losing_lines(
    runtime: ContainerdHarness, tmp_path: Path
) -> None:
    logs = LogStore(tmp_path / "logs")
    try:
        stdout, _ = await logs.start_capturing_output(ALLOC)
        await wait_until((runtime.directory / "containerd.sock").exists)
        os.mkfifo(runtime.root / "go")
        await asyncio.to_thread(
            runtime.run, "one", stdout, f"echo up; read -r _ < /go\n{WRITER_SCRIPT}"
        )
        await wait_until_logged(logs, ALLOC, "up")
        (pid,) = companion_pids(tmp_path / "logs")
        os.kill(pid, signal.SIGKILL)
        await wait_until(lambda: not companion_pids(tmp_path / "logs"))
        logs._close_fifos(ALLOC)  # simulate a dead agent too: only the shim holds the FIFO
        await asyncio.to_thread((runtime.root / "go").write_text, "\n")
        proc_dir = Path("/proc", runtime.task("one")[1])
        await wait_until(
            lambda: "pipe_write" in (proc_dir / "wchan").read_text()
        )  # its pipe is full
        await logs.ensure_log_writer_running()
        await wait_until(lambda: not proc_dir.exists())
        await wait_until(lambda: runtime.state("one") == "STOPPED")
        deleted = await asyncio.to_thread(runtime.ctr, "tasks", "delete", "one")
        assert "exited with non-zero" not in deleted
        await logs.stop_capturing_output(ALLOC)
        lines = [line.split(" .")[0] for line in await read_texts(logs)]
        assert lines == ["up", *(f"line {number}" for number in range(40_000))]
    finally:
        await logs.stop()
