"""Restores on a small disk, and copies of files on a read-only disk or without a pause."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import file_backups, volume_mirror
from reconciler.executor.agent.backups.restore_room import NoRoomForRestoreError, RestoreRoomGuard
from reconciler.executor.agent.backups.volume_mirror import VolumeMirror, find_unreadable_file
from reconciler.executor.leader.volumes.verification_results import is_inconclusive
from tests.executor.agent.backup_fixtures import describe_tree, mount_disk, node, volume
from tests.executor.agent.backup_node import JOB_TIMEOUT_S, BackupTestNode

__all__ = ["node", "volume"]
MB = 10**6


@pytest.mark.slow
@pytest.mark.containers
async def test_of_two_restores_only_the_one_that_cannot_fit_is_refused_with_both_sizes(
    node: BackupTestNode,
) -> None:
    with mount_disk(node.volumes, "size=10m"):
        (data := node.volumes / "db.1").mkdir()
        (data / "large").write_bytes(os.urandom(4 * MB))
        (data / "twin").hardlink_to(data / "large")  # needs no space
        before = describe_tree(data)
        await node.back_up("one")
        reports = await asyncio.gather(node.restore("two"), node.restore("three"))
        restored, refused = sorted(reports, key=lambda report: report.error)
        assert restored.error == ""
        for report in (refused, await node.restore("four", verify=True)):
            assert re.search(r"needs 4M, but .* has 2\.\d+M free", report.error)
            assert is_inconclusive(report)
        assert describe_tree(data) == before


@pytest.mark.containers
@pytest.mark.parametrize(("size", "count"), [(9_600_000, 1), (0, 95)], ids=["bytes", "inodes"])
async def test_load_of_unknown_size_is_stopped_at_the_reserve(
    tmp_path: Path, size: int, count: int
) -> None:
    async def load() -> None:
        for number in range(count):
            (disk / str(number)).write_bytes(bytes(size))
        await asyncio.Event().wait()

    with (
        mount_disk(tmp_path / "disk", "size=10m,nr_inodes=100") as disk,
        pytest.raises(NoRoomForRestoreError, match="stopped at the reserve"),
    ):
        await asyncio.wait_for(RestoreRoomGuard(disk).run(load, 0, tmp_path), JOB_TIMEOUT_S)


@pytest.mark.containers
async def test_files_are_backed_up_if_every_disk_of_the_node_is_read_only(
    node: BackupTestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    state_dir = node.state_dir
    with mount_disk(node.volumes, "size=10m"), monkeypatch.context() as patch:
        (node.volumes / "db.1").mkdir()
        (node.volumes / "db.1/page").write_text("saved")
        node.state_dir = node.volumes / "restic"
        node.start()
        patch.setenv("TMPDIR", str(node.volumes))
        subprocess.run(["mount", "-o", "remount,ro", node.volumes], check=True)
        assert (await node.back_up("one")).error == ""
    assert node.containers.paused_allocs == []
    node.state_dir = state_dir
    node.start()
    await node.restore("two")
    assert (node.volumes / "db.two/page").read_text() == "saved"


async def test_unusable_staging_directory_falls_back_to_a_paused_upload(
    node: BackupTestNode, volume: Path
) -> None:
    (node.volumes / ".restoring").touch()
    assert (await node.back_up("one")).error == ""
    assert node.containers.paused_allocs == ["db-aaaaaa"]


async def test_backup_without_pause_pauses_nothing(node: BackupTestNode, volume: Path) -> None:
    assert (await node.back_up("one", pause=False)).error == ""
    assert node.containers.paused_allocs == []
    await node.restore("two")
    assert describe_tree(node.volumes / "db.two") == describe_tree(volume)


@pytest.mark.containers
async def test_backup_without_pause_fails_on_an_unreadable_file_and_leaves_no_snapshot(
    node: BackupTestNode, volume: Path
) -> None:
    (damaged := volume / "damaged").touch()
    subprocess.run(["mount", "--bind", "/proc/self/mem", damaged], check=True)
    try:
        assert "damaged" in (await node.back_up("one", pause=False)).error
    finally:
        subprocess.run(["umount", "--lazy", damaged], check=True)
    assert list((node.store / "volumes/db/snapshots").iterdir()) == []
    assert find_unreadable_file(volume / "deleted", ()) == ""


def test_pause_writes_to_no_unchanged_directory_but_captures_all_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volume_mirror, "TIMESTAMP_RESOLUTION_NS", 0)  # as for older files
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "old").mkdir(mode=0o751, parents=True)
    mirror = VolumeMirror(source, target)
    mirror.add_placeholders()
    (source / "new").mkdir()
    os.setxattr(source / "new", "user.kept", b"yes")
    os.utime(source, (1, 1))
    untouched, expected = (target / "old").stat(), describe_tree(source)
    mirror.copy_changes()
    assert (target / "old").stat() == untouched
    shutil.rmtree(source)
    mirror.finish_directories()
    assert describe_tree(target) == expected
    assert os.getxattr(target / "new", "user.kept") == b"yes"


@pytest.mark.soak
@pytest.mark.parametrize("cause", ["too many files", "too much data changes"])
async def test_pause_that_reaches_its_limit_names_its_cause(
    node: BackupTestNode, volume: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    if cause == "too many files":
        monkeypatch.setattr(file_backups, "MAX_PAUSE_S", 0.001)
        for number in range(10_000):
            (volume / str(number)).touch()
    else:
        monkeypatch.setattr(file_backups, "MAX_PAUSE_S", 0.5)
        node.containers.before_pause = lambda: os.truncate(volume / "page", 1 << 40)  # a hole
    error = (await node.back_up("one")).error
    assert cause in error
    assert "pause = false" in error


@pytest.mark.slow
async def test_backup_without_pause_succeeds_while_files_come_and_go(
    node: BackupTestNode, volume: Path
) -> None:
    backup = asyncio.create_task(node.back_up("one", pause=False))

    def rename_files() -> None:
        paths = [volume / f"upload-{number}" for number in range(200)]
        for path in paths:
            path.write_text("partial")
        while not backup.done():
            paths = [path.rename(volume / os.urandom(8).hex()) for path in paths]

    await asyncio.to_thread(rename_files)
    assert (await backup).error == ""
    await node.restore("two")
    assert (node.volumes / "db.two/page").read_text() == "saved"
