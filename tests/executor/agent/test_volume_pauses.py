"""A backup's pause covers each container that can write to the volume, and delays no other."""

from __future__ import annotations

import mmap
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.backups import containers, file_backups, volume_mirror
from reconciler.executor.agent.backups.containers import BackupContainerController
from reconciler.executor.rpc.messages import ContainerMount, StartRequest
from tests.executor.agent.backup_fixtures import node, s3, volume
from tests.executor.agent.backup_node import BackupTestNode
from tests.executor.agent.running_supervisor import run_supervisor, start_request
from tests.executor.world import MemoryRuntime
from tests.support.faulty_s3 import FaultyS3
from tests.support.wait import wait_until

__all__ = ["node", "s3", "volume"]


def mount(alloc: str, folder: str = "db.1", *, read_only: bool = False) -> StartRequest:
    volume = ContainerMount(name="db", path="/data", folder=folder, read_only=read_only)
    return replace(start_request(alloc), mounts=(volume,))


async def test_pause_waits_for_a_start_and_finds_a_container_that_is_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(containers, "SETTLE_WAIT_S", 0)
    runtime = MemoryRuntime(stop_s=3600)
    async with run_supervisor(runtime, tmp_path, [], []) as (supervisor, _):
        for request in (mount("old-1"), mount("reader-1", read_only=True), mount("other-1", "x.1")):
            supervisor.start(request)
        await wait_until(lambda: len(runtime.running) == 3)
        supervisor.stop("old-1", kill=False)
        runtime.start_s = 0.2
        supervisor.start(mount("new-1"))
        await wait_until(lambda: runtime.starting)
        controller = BackupContainerController(supervisor, None, "/no-such-cgroup")
        async with controller.pause_volume("db.1", lambda: None):
            assert "new-1" in runtime.running
            assert supervisor.list_paused_allocs() == ("new-1", "old-1")


async def test_only_the_paused_volumes_containers_wait_to_start_or_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(containers, "SETTLE_WAIT_S", 0)
    runtime = MemoryRuntime()
    delays = []
    async with run_supervisor(runtime, tmp_path, [], []) as (supervisor, _):
        supervisor.start(mount("old-1"))
        await wait_until(lambda: runtime.running)
        controller = BackupContainerController(supervisor, None, "/no-such-cgroup")
        waiting = {f"new-{number}" for number in range(100)}  # more than the node starts at once
        async with controller.pause_volume("db.1", lambda: delays.append(1)):
            supervisor.stop("old-1", kill=False)
            for alloc in waiting:
                supervisor.start(mount(alloc))
            supervisor.start(mount("other-1", "x.1"))
            await wait_until(lambda: "other-1" in runtime.running and len(delays) > len(waiting))
            assert runtime.running.keys() == {"old-1", "other-1"}
        await wait_until(lambda: runtime.running.keys() == {"other-1", *waiting})


@pytest.mark.slow
@pytest.mark.parametrize("pause", [True, False])
async def test_write_to_a_mapped_page_that_is_already_dirty_is_backed_up(
    node: BackupTestNode, s3: FaultyS3, volume: Path, monkeypatch: pytest.MonkeyPatch, pause: bool
) -> None:
    """The page is written before restic reads it, afterwards, and then never again."""
    monkeypatch.setattr(file_backups, "SMALL_VOLUME_FILES", 0)
    monkeypatch.setattr(volume_mirror, "TIMESTAMP_RESOLUTION_NS", 0)  # as for older files
    with (volume / "page").open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[:] = b"first"

        def write_during_upload(method: str, key: str) -> None:
            if method == "PUT" and ("/locks/" in key or "/data/" in key) and memory[:] != b"final":
                memory[:] = b"final" if "/data/" in key else b"early"

        s3.fault = write_during_upload
        backups = [await node.back_up(job, pause=pause) for job in ("monday", "tuesday")]
    for backup in backups if pause else backups[1:]:
        await node.restore(backup.snapshot, backup.snapshot)
        assert (node.volumes / f"db.{backup.snapshot}/page").read_text() == "final"
