"""containerd is replaced if its binary or configuration has changed, and its containers keep
running.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from reconciler.executor.containerd import containers, daemon, pull
from reconciler.executor.containerd.client import ContainerdClient
from tests.executor.containerd.conftest import (
    ContainerSpecFactory,
    ignore_progress,
    is_process_alive,
)

pytestmark = [pytest.mark.containers, pytest.mark.slow]


async def test_changed_config_or_binary_restarts_the_daemon_but_not_its_containers(
    tmp_path: Path, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon_dir = tmp_path / "daemon"
    with monkeypatch.context() as old_version:
        old_version.setattr(
            daemon,
            "_CONFIG_TEMPLATE",
            daemon._CONFIG_TEMPLATE + "# as an earlier version wrote it\n",
        )
        first = daemon.start_daemon(daemon_dir)
    paths = daemon.daemon_paths(daemon_dir)
    try:
        async with ContainerdClient(paths.socket, "renewed", runc_root=paths.runc_root) as client:
            await client.ensure_namespace()
            image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            pid = await containers.create_and_start(
                client, ContainerSpecFactory(tmp_path, image).spec("one")
            )
            assert daemon.stop_daemon_if_outdated(daemon_dir) == ""
            second = daemon.start_daemon(daemon_dir)
            assert second != first
            assert daemon.stop_daemon_if_outdated(daemon_dir) == ""  # nothing has changed since
            assert daemon.find_daemon_pid(daemon_dir) == second

            bin_dir = tmp_path / "programs"
            bin_dir.mkdir()
            new_binary = bin_dir / "containerd"
            shutil.copy(shutil.which("containerd") or "", new_binary)
            with new_binary.open("ab") as file:
                file.write(b"\0")  # simulate a different build
            monkeypatch.setenv("PATH", f"{bin_dir}:{os.environ['PATH']}")
            assert daemon.stop_daemon_if_outdated(daemon_dir) == ""
            assert daemon.find_daemon_pid(daemon_dir) is None
            daemon.start_daemon(daemon_dir)
            assert is_process_alive(pid)
            assert [state.status for state in await containers.list_containers(client)] == [
                "running"
            ]

            new_binary.unlink()
            new_binary.write_text("#!/bin/sh\necho broken >&2; exit 1\n")
            new_binary.chmod(0o755)
            third = daemon.find_daemon_pid(daemon_dir)
            assert "broken" in daemon.stop_daemon_if_outdated(daemon_dir)
            assert daemon.find_daemon_pid(daemon_dir) == third
            await containers.remove_container(client, "one")
    finally:
        daemon.purge_daemon(daemon_dir)
