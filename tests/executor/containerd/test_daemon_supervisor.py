"""The supervisor restarts containerd when it exits, and reports it as down in the meantime."""

import asyncio
import contextlib
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.errors import Unavailable
from reconciler.executor.containerd import daemon
from reconciler.executor.containerd.daemon import ContainerdSupervisor
from tests.support.wait import wait_until

pytestmark = [pytest.mark.containers, pytest.mark.slow]


async def test_killed_daemon_is_reported_down_and_restarted(tmp_path: Path) -> None:
    daemon_dir = tmp_path / "daemon"
    errors: list[str] = []
    supervisor = ContainerdSupervisor(daemon_dir, lambda: errors.append(supervisor.error))
    first = daemon.start_daemon(daemon_dir)
    supervisor_task = asyncio.create_task(supervisor.run())
    try:
        for kill_count in range(1, 3):
            os.kill(daemon.find_daemon_pid(daemon_dir) or 0, signal.SIGKILL)
            await wait_until(lambda n=kill_count: errors.count("") == n, "it is back")
            assert "being restarted" in errors[-2]
        assert daemon.find_daemon_pid(daemon_dir) not in (None, first)
    finally:
        supervisor_task.cancel()
        await asyncio.gather(supervisor_task, return_exceptions=True)
        daemon.purge_daemon(daemon_dir)


async def test_log_is_rotated_while_the_daemon_runs(tmp_path: Path) -> None:
    daemon_dir = tmp_path / "daemon"
    log = daemon.daemon_paths(daemon_dir).log
    pid = daemon.start_daemon(daemon_dir)
    with log.open("ab") as file:
        file.write(b"\n" * daemon._MAX_LOG_BYTES + b"last line\n")
    supervisor_task = asyncio.create_task(ContainerdSupervisor(daemon_dir).run())
    try:
        await wait_until(lambda: log.stat().st_size < daemon._MAX_LOG_BYTES, "it is rotated")
        assert b"last line" in log.with_suffix(".log.1").read_bytes()
        assert daemon.find_daemon_pid(daemon_dir) == pid
        os.kill(pid, signal.SIGUSR1)  # makes it log its stacks
        await wait_until(lambda: b"goroutine" in log.read_bytes(), "it still logs there")
        assert log.stat().st_size < daemon._MAX_LOG_BYTES
    finally:
        supervisor_task.cancel()
        await asyncio.gather(supervisor_task, return_exceptions=True)
        daemon.purge_daemon(daemon_dir)
        Path(tempfile.gettempdir(), f"containerd.{pid}.stacks.log").unlink(missing_ok=True)


async def test_daemon_start_failure_is_reported_until_it_recovers(tmp_path: Path) -> None:
    daemon_dir = tmp_path / "daemon"
    daemon_dir.mkdir()
    blocking_file = daemon_dir / "root"
    blocking_file.write_text("a file where containerd wants its folder")
    supervisor = ContainerdSupervisor(daemon_dir)
    supervisor_task = asyncio.create_task(supervisor.run())
    try:
        await wait_until(
            lambda: "containerd exited immediately after starting" in supervisor.error,
            "it says why",
        )
        blocking_file.unlink()
        await wait_until(lambda: supervisor.error == "", "it runs")
        assert daemon.find_daemon_pid(daemon_dir) is not None
    finally:
        supervisor_task.cancel()
        await asyncio.gather(supervisor_task, return_exceptions=True)
        daemon.purge_daemon(daemon_dir)


async def test_damaged_database_is_reported_until_it_is_repaired(tmp_path: Path) -> None:
    daemon_dir = tmp_path / "daemon"
    database = daemon_dir / "root/io.containerd.metadata.v1.bolt/meta.db"
    database.parent.mkdir(parents=True)
    database.write_bytes(b"x" * 65536)
    supervisor = ContainerdSupervisor(daemon_dir)
    supervisor_task = asyncio.create_task(supervisor.run())
    try:
        await wait_until(lambda: supervisor.database_error, "the damage is found")
        assert supervisor.error == "", "the node is not excluded"
        database.unlink()
        await asyncio.to_thread(daemon.stop_daemon, daemon_dir)
        await wait_until(lambda: not supervisor.database_error, "it has a new database")
    finally:
        supervisor_task.cancel()
        await asyncio.gather(supervisor_task, return_exceptions=True)
        daemon.purge_daemon(daemon_dir)


async def test_upgraded_daemon_is_replaced_while_starts_are_paused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, program = shutil.which("containerd") or "", tmp_path / "containerd"
    daemon_dir, pids = tmp_path / "daemon", []
    shutil.copy(original, program)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(daemon, "UPGRADE_CHECK_INTERVAL_S", 0.05)

    @contextlib.asynccontextmanager
    async def pause_starts() -> AsyncIterator[None]:
        pids.append(daemon.find_daemon_pid(daemon_dir))
        yield
        pids.append(daemon.find_daemon_pid(daemon_dir))

    supervisor = ContainerdSupervisor(daemon_dir, pause_starts=pause_starts)
    supervisor.error = "not checked yet"
    first = daemon.start_daemon(daemon_dir)
    supervisor_task = asyncio.create_task(supervisor.run())
    try:
        await wait_until(lambda: not supervisor.error, "it is watched")
        upgraded = Path(shutil.copy(original, tmp_path / "new"))
        os.truncate(upgraded, upgraded.stat().st_size + 1)
        upgraded.replace(program)  # as dpkg does
        await wait_until(lambda: len(pids) == 2, "it is replaced")
        assert pids[0] == first
        assert program.samefile(f"/proc/{pids[1]}/exe")
        assert supervisor.outdated_reason == ""
    finally:
        supervisor_task.cancel()
        await asyncio.gather(supervisor_task, return_exceptions=True)
        daemon.purge_daemon(daemon_dir)


def test_daemon_that_exits_immediately_fails_without_waiting_for_the_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "containerd"
    program.write_text("#!/bin/sh\necho no room for me >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(daemon, "START_TIMEOUT_S", float("inf"))
    with pytest.raises(
        Unavailable, match="containerd exited immediately after starting: no room for me"
    ):
        daemon.start_daemon(tmp_path / "daemon")
    daemon.purge_daemon(tmp_path / "daemon")
