"""containerd and containers do not inherit the agent's umask, limits, signals or environment."""

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from reconciler.executor.containerd import daemon, pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import (
    create_and_start,
    fix_running_container_root_permissions,
    list_containers,
    remove_container,
)
from reconciler.executor.containerd.daemon import OPEN_FILES_SOFT_LIMIT
from tests.executor.containerd.conftest import (
    ContainerSpecFactory,
    ignore_progress,
    is_process_alive,
    read_file,
)
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.slow]

POLLUTING_WRAPPER = """
trap '' HUP INT TERM
umask 077
ulimit -Sn 300; ulimit -Sv 60000000; ulimit -Ss 4096
echo 300 > /proc/self/oom_score_adj
exec nice -n 5 "$@"
"""
START_DAEMON_SCRIPT = (
    "import sys, pathlib; from reconciler.executor.containerd.daemon import start_daemon; "
    "start_daemon(pathlib.Path(sys.argv[1]))"
)


def start_daemon_from_polluted_shell(directory: Path) -> None:
    """Start the daemon from a process with unusual attributes, as a systemd unit or shell may give
    an agent.
    """
    command = [
        "sh",
        "-c",
        POLLUTING_WRAPPER,
        "sh",
        sys.executable,
        "-c",
        START_DAEMON_SCRIPT,
        str(directory),
    ]
    subprocess.run(
        command,
        check=True,
        env={"PATH": "/usr/bin:/usr/sbin", "ODD": "1", "NOTIFY_SOCKET": "/run/of-the-agent"},
    )


@pytest.fixture
def daemon_dir(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "daemon"
    daemon.purge_daemon(tmp_path / "daemon")


@pytest.fixture
async def private_client(daemon_dir: Path) -> AsyncIterator[ContainerdClient]:
    start_daemon_from_polluted_shell(daemon_dir)
    paths = daemon.daemon_paths(daemon_dir)
    async with ContainerdClient(paths.socket, "burdened", runc_root=paths.runc_root) as client:
        await client.ensure_namespace()
        yield client


async def test_container_gets_default_process_attributes_instead_of_the_agents(
    private_client: ContainerdClient, daemon_dir: Path, registry: str, tmp_path: Path
) -> None:
    image = await pull.pull_image(private_client, f"{registry}/web:v1", None, None, ignore_progress)
    pid = await create_and_start(
        private_client, ContainerSpecFactory(tmp_path, image).spec(command=("sleep",), user="app")
    )

    await wait_until(lambda: "runc:[" not in read_file(f"/proc/{pid}/status"), "the program runs")
    status = dict(line.split(":\t", 1) for line in read_file(f"/proc/{pid}/status").splitlines())
    assert status["Umask"] == "0022"
    assert int(status["SigIgn"], 16) & 0b100000000000011 == 0
    assert int(status["SigBlk"], 16) == 0
    assert read_file(f"/proc/{pid}/oom_score_adj") == "0\n"
    limits = read_file(f"/proc/{pid}/limits")
    soft, hard = (int(value) for value in limits.partition("Max open files")[2].split()[:2])
    assert soft == min(OPEN_FILES_SOFT_LIMIT, hard)
    assert "Max address space         unlimited" in limits
    assert "Max stack size            8388608" in limits
    assert Path(f"/proc/{pid}/root/").stat().st_mode & 0o777 == 0o755
    assert Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[16] == "0"  # nice value
    daemon_pid = daemon.find_daemon_pid(daemon_dir)
    environment = read_file(f"/proc/{daemon_pid}/environ")
    assert "ODD" not in environment
    assert "NOTIFY_SOCKET" not in environment


async def test_daemon_with_wrong_umask_is_replaced_while_containers_keep_running(
    daemon_dir: Path, registry: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = daemon.daemon_paths(daemon_dir)
    with monkeypatch.context() as old_version:
        old_version.setattr(daemon.reset_process_limits, "UMASK", 0o077)
        old_version.setattr(
            daemon.reset_process_limits, "__file__", _write_umask_077_launcher(tmp_path)
        )
        first = daemon.start_daemon(daemon_dir)
    async with ContainerdClient(paths.socket, "burdened", runc_root=paths.runc_root) as client:
        await client.ensure_namespace()
        image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
        pid = await create_and_start(client, ContainerSpecFactory(tmp_path, image).spec("old"))
        Path(f"/proc/{pid}/root/").chmod(0o700)

        assert daemon.start_daemon(daemon_dir) != first
        assert is_process_alive(pid)
        (state,) = await list_containers(client)
        fix_running_container_root_permissions(state)
        assert Path(f"/proc/{pid}/root/").stat().st_mode & 0o777 == 0o755
        await remove_container(client, "old")


def _write_umask_077_launcher(directory: Path) -> str:
    """Write a launcher that passes on umask 077, as version 1 did with its own umask, and return
    its path.
    """
    script = directory / "launch.py"
    script.write_text("import os, sys; os.umask(0o077); os.execvp(sys.argv[1], sys.argv[1:])")
    return str(script)
