"""An agent copies, measures and deletes volume directories, and leaves the others unchanged."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.errors import MillError
from reconciler.executor.agent import volumes
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from tests.executor.world import ExecutorCluster, world
from tests.support.wait import wait_until

NO_CREDENTIALS = PeerCredentials(b"", b"", b"")


@pytest.mark.parametrize("name", ["", "a/b", ".a", "a.gone", f"a{volumes.PARTIAL_SUFFIX}"])
async def test_directory_with_a_reserved_name_is_not_deleted(tmp_path: Path, name: str) -> None:
    root = tmp_path / "volumes"
    (root / name).mkdir(parents=True)
    manager = volumes.NodeVolumeManager(
        volumes.VolumeMounts(root), NO_CREDENTIALS, lambda: None, root
    )
    with pytest.raises(MillError, match="invalid volume directory name"):
        await manager.delete(volumes.DeleteVolumeRequest(term=1, folder=name))
    with pytest.raises(MillError, match="invalid directory name"):
        await manager.orphans.delete(volumes.DeleteOrphanedVolumeRequest(term=1, id=name))
    assert (root / name).is_dir()


async def test_only_volumes_are_measured_and_only_deleted_directories_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(volumes, "MEASURE_BACKOFF_FACTOR", 0)
    kept = {"data.1", ".staging", f"data.2{volumes.PARTIAL_SUFFIX}"}
    for name in (*kept, "old.1"):
        (tmp_path / name).mkdir()
    (tmp_path / "file").touch()
    changed = asyncio.Event()
    manager = volumes.NodeVolumeManager(volumes.VolumeMounts(tmp_path), NO_CREDENTIALS, changed.set)
    for _ in range(2):
        await manager.delete(volumes.DeleteVolumeRequest(term=1, folder="old.1"))
    assert manager.report_disk_space().used == (("data.1", -1),)
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        loop = group.create_task(manager.measure_and_clean_up_periodically())
        await changed.wait()
        (tmp_path / "data.1/rows").write_bytes(os.urandom(100_000))
        while dict(manager.report_disk_space().used)["data.1"] < 100_000:
            changed.clear()
            await changed.wait()
        loop.cancel()
    assert {path.name for path in tmp_path.iterdir()} == {*kept, "file"}


async def test_deletion_and_new_volume_do_not_wait_for_the_next_periodic_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "POLL_INTERVAL_S", 0.01)
    manager = volumes.NodeVolumeManager(
        volumes.VolumeMounts(tmp_path), NO_CREDENTIALS, lambda: None
    )
    timeout_s = volumes.MEASURE_INTERVAL_S / 2
    async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
        loop = group.create_task(manager.measure_and_clean_up_periodically())
        for name in ("first pass", "between measurements"):
            (tmp_path / f"{name}{volumes.DELETED_SUFFIX}").mkdir()
            await wait_until(lambda: not any(tmp_path.iterdir()))
        (tmp_path / "data.1").mkdir()
        await wait_until(lambda: dict(manager.report_disk_space().used)["data.1"] >= 0)
        loop.cancel()


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ExecutorCluster]:
    """Yield two nodes, of which the first has the directory `data.1`."""
    (tmp_path / "node-1.volumes/data.1").mkdir(parents=True)
    async with world(tmp_path, 2) as w:
        yield w


async def copy_directory(cluster: ExecutorCluster) -> list[volumes.FetchVolumeProgress]:
    source, target = cluster.nodes.values()
    request = volumes.FetchVolumeRequest(
        term=1, node=source.name, address=source.address, folder="data.1", into="data.2"
    )
    return [step async for step in target.volumes.copy_volume_from_peer(request)]


async def test_check_of_a_missing_directory_reports_the_error_of_its_node(
    cluster: ExecutorCluster,
) -> None:
    source, target = cluster.nodes.values()
    request = volumes.CheckVolumeSourceRequest(node=source.name, address=source.address, folder="x")
    with pytest.raises(volumes.VolumeArchiveError, match=r"^node-1: volume directory .* not found"):
        await target.volumes.check_volume_source(request)


async def test_copy_reports_progress_and_is_not_repeated(
    cluster: ExecutorCluster, tmp_path: Path
) -> None:
    rows = b"x" * volumes.PROGRESS_STEP_BYTES
    (tmp_path / "node-1.volumes/data.1/rows").write_bytes(rows)
    progress, last = await copy_directory(cluster)
    assert (progress.bytes, progress.done, last.done) == (len(rows), False, True)
    assert await copy_directory(cluster) == [volumes.FetchVolumeProgress(done=True)]
    assert (tmp_path / "node-2.volumes/data.2/rows").read_bytes() == rows


@pytest.mark.parametrize(
    ("program", "free_bytes", "message"),
    [
        ("tar", 10**9, "^cannot write$"),
        ("tar", 0, "^No space left on device"),
        ("sync", 10**9, "^cannot sync"),
    ],
)
async def test_copy_that_cannot_be_written_leaves_nothing_behind(
    cluster: ExecutorCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    program: str,
    free_bytes: int,
    message: str,
) -> None:
    (tmp_path / program).write_text(
        f'#!/bin/sh\ncase "$*" in *--create*) exec {volumes.TAR} "$@";; esac\n'
        "echo cannot write >&2; echo Exiting with failure >&2; exit 2\n"
    )
    (tmp_path / program).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(volumes, "TAR", shutil.which("tar"))
    usage = shutil.disk_usage(tmp_path)._replace(free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(volumes.VolumeArchiveError, match=message):
        await copy_directory(cluster)
    assert list((tmp_path / "node-2.volumes").iterdir()) == []


async def test_copy_that_was_damaged_in_transit_is_discarded(
    cluster: ExecutorCluster, tmp_path: Path
) -> None:
    source = cluster.nodes["node-1"]

    async def send_damaged(request) -> AsyncIterator[volumes.VolumeChunk]:
        async for chunk in source.volumes.stream_volume_archive(request):
            yield volumes.VolumeChunk(
                data=chunk.data.replace(b"good", b"gold"), sha256=chunk.sha256
            )

    await source.restart_as_faulty_peer({volumes.SEND_VOLUME_RPC: send_damaged})
    (tmp_path / "node-1.volumes/data.1/rows").write_text("good")
    with pytest.raises(volumes.VolumeArchiveError, match="checksum does not match"):
        await copy_directory(cluster)
    assert list((tmp_path / "node-2.volumes").iterdir()) == []
