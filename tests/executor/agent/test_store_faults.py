"""Backups and restores with a store that is slow, silent, full, read-only or refuses the key.

`make soak` repeats these tests with each version of restic; see `tests/proof/store_faults.py`.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import file_backups, restic_activity, volume_mirror
from reconciler.executor.leader.volumes.verification_results import is_inconclusive
from reconciler.executor.rpc.messages import VolumeRestoreRequest
from tests.executor.agent.backup_fixtures import describe_tree, node, s3, volume
from tests.executor.agent.backup_node import JOB_TIMEOUT_S, BackupTestNode
from tests.support import faulty_s3
from tests.support.faulty_s3 import FaultyS3

__all__ = ["node", "s3", "volume"]


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.containers
async def test_backup_holds_the_files_as_they_were_during_the_pause(
    node: BackupTestNode,
    s3: FaultyS3,
    volume: Path,
    is_large: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(file_backups, "SMALL_VOLUME_FILES", 0 if is_large else 100)
    for name in ("cold", "hot", "disguised", "deleted", "old/file", "becomes-directory", "\udcff"):
        (volume / name).parent.mkdir(exist_ok=True)
        (volume / name).write_bytes(os.urandom(100))
    os.chown(volume / "cold", 70, 71)
    (volume / "cold").chmod(0o4750)
    os.setxattr(volume / "cold", "user.kept", b"yes")
    (volume / "old/cold").hardlink_to(volume / "cold")
    (volume / "twin").hardlink_to(volume / "hot")
    (volume / "link").symlink_to("/etc")
    os.mkfifo(volume / "pipe")
    monkeypatch.setattr(volume_mirror, "TIMESTAMP_RESOLUTION_NS", 0)  # as for older files
    expected, requests_in_pause = {}, []

    def write_before_pause() -> None:
        (volume / "hot").write_text("changed")
        status = (volume / "disguised").stat()
        (volume / "disguised").write_bytes(os.urandom(100))
        os.utime(volume / "disguised", ns=(status.st_atime_ns, status.st_mtime_ns))
        (volume / "deleted").unlink()
        (volume / "old").rename(volume / "new")
        (volume / "old").write_text("was a directory")
        (volume / "becomes-directory").unlink()
        (volume / "becomes-directory").mkdir(mode=0o710)
        with (volume / "sparse").open("wb") as file:
            file.truncate(5 << 20)
        expected.update(describe_tree(volume))

    node.containers.before_pause = write_before_pause
    node.containers.after_pause = lambda: shutil.rmtree(volume)
    s3.fault = lambda *request: (
        requests_in_pause.append(request) if node.containers.is_paused else None
    )
    assert (await node.back_up("one")).error == ""
    assert requests_in_pause == []
    assert (await node.restore("two")).error == ""
    assert describe_tree(node.volumes / "db.two") == expected
    assert list((node.volumes / ".restoring").iterdir()) == []


async def test_silent_store_fails_the_backup_but_prolongs_no_pause(
    node: BackupTestNode, s3: FaultyS3, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restic_activity, "POLL_INTERVAL_S", 0.05)
    s3.fault = s3.stall_uploads
    backup = asyncio.create_task(node.back_up("one"))
    assert await asyncio.to_thread(s3.has_stalled.wait, JOB_TIMEOUT_S)
    assert (node.containers.paused_allocs, node.containers.is_paused) == (["db-aaaaaa"], False)
    monkeypatch.setattr(restic_activity, "STALL_TIMEOUT_S", 0.1)
    assert f"backup store {s3.location}/volumes/db did not respond" in (await backup).error


@pytest.mark.slow
async def test_full_bucket_is_named_and_still_restored_from(
    node: BackupTestNode, s3: FaultyS3, volume: Path
) -> None:
    assert (await node.back_up("one")).error == ""
    for refusal, expected in (
        (faulty_s3.OVER_QUOTA, "no space left in the backup store"),
        (faulty_s3.ACCESS_DENIED, "refused the key"),
    ):
        s3.fault = lambda method, _, refusal=refusal: None if method in ("GET", "HEAD") else refusal
        assert expected in (await node.back_up(refusal.code)).error
        assert (await node.restore(f"r{refusal.code}")).error == ""
        assert (node.volumes / f"db.r{refusal.code}/page").read_text() == "saved"


async def test_mistyped_key_is_blamed_instead_of_the_address(
    node: BackupTestNode, s3: FaultyS3, volume: Path
) -> None:
    node.key = "mistyped:secret"
    assert "refused the key: " in (await node.back_up("one")).error


@pytest.mark.soak
async def test_restore_shows_bytes_and_the_stores_error_and_goes_on_with_a_new_key(
    node: BackupTestNode, s3: FaultyS3, volume: Path
) -> None:
    (volume / "large").write_bytes(data := os.urandom(40 << 20))
    assert (await node.back_up("one")).error == ""
    packs = sorted((node.store / "volumes/db/data").glob("*/*"), key=lambda p: p.stat().st_size)
    s3.fault = lambda _, key: faulty_s3.UNAVAILABLE if key.endswith(packs[-1].name) else None
    request = VolumeRestoreRequest(term=1, job="r", place=node.backup_location(), into="db.r")
    async with asyncio.timeout(JOB_TIMEOUT_S):
        async for report in node.jobs.stream_reports(request):
            assert not report.done
            if re.search(r"M restored; .*The service is unavailable", report.doing):
                break
    node.key = s3.key = "second:secret"
    s3.fault = lambda *_: None
    assert (await node.restore("r")).error == ""
    assert (node.volumes / "db.r/large").read_bytes() == data


@pytest.mark.containers
async def test_pause_is_limited_if_the_node_has_no_room_for_a_copy(
    node: BackupTestNode, s3: FaultyS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", node.volumes], check=True)
    try:
        (node.volumes / "db.1").mkdir()
        (node.volumes / "db.1/large").write_bytes(os.urandom(2 << 20))
        assert (await node.back_up("one")).error == ""
        monkeypatch.setattr(file_backups, "MAX_PAUSE_S", 0.5)
        s3.fault = s3.stall_uploads
        (node.volumes / "db.1/new").write_text("new")
        assert "would have paused db-aaaaaa" in (await node.back_up("two")).error
        assert not node.containers.is_paused
    finally:
        subprocess.run(["umount", "--lazy", node.volumes], check=True)


@pytest.mark.slow
@pytest.mark.parametrize("is_silent_at_once", [True, False])
async def test_optional_backup_gives_up_on_a_silent_store(
    node: BackupTestNode, s3: FaultyS3, volume: Path, is_silent_at_once: bool
) -> None:
    s3.fault = (lambda *_: s3.may_answer.wait() and None) if is_silent_at_once else s3.stall_uploads
    report = await node.back_up("one", max_silence_s=3)
    assert "did not respond within 3 s" in report.error


@pytest.mark.slow
@pytest.mark.containers
async def test_mount_that_hangs_fails_the_job_and_blocks_no_later_one(
    node: BackupTestNode, volume: Path
) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    server = os.open("/dev/fuse", os.O_RDWR)  # nothing answers its requests
    try:
        options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % server
        assert libc.mount(b"dead", bytes(node.store), b"fuse", 0, options) == 0
        try:
            assert "did not respond" in (await node.back_up("one", max_silence_s=1)).error
        finally:
            libc.umount2(bytes(node.store), 2)  # MNT_DETACH
        assert (await node.back_up("two")).error == ""
    finally:
        os.close(server)


@pytest.mark.slow
async def test_backup_that_cannot_be_deleted_stays_listed_and_readable(
    node: BackupTestNode, s3: FaultyS3, volume: Path
) -> None:
    old = await node.back_up("one")
    (volume / "page").write_text("later")
    s3.fault = lambda method, key: (
        faulty_s3.ACCESS_DENIED if method == "DELETE" and "/snapshots/" in key else None
    )
    new = await node.back_up("two", keep=1)
    assert [item.id for item in new.snapshots] == [old.snapshot, new.snapshot]
    assert (await node.restore("three", old.snapshot)).error == ""


@pytest.mark.slow
async def test_failed_nights_leave_nothing_in_the_store(
    node: BackupTestNode, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_backups, "SMALL_VOLUME_FILES", 0)
    good = await node.back_up("sunday")
    monkeypatch.setattr(file_backups, "MAX_PAUSE_S", 0)
    (volume / "large").write_bytes(os.urandom(2 << 20))
    assert "would have paused" in (await node.back_up("monday")).error
    node.containers.output_chunks = (os.urandom(24 << 20),)  # more than one of restic's packs
    node.containers.fails = True
    assert "it is broken" in (await node.back_up("tuesday", dumps=True)).error
    packs = (node.store / "volumes/db/data").glob("*/*")
    assert sum(pack.stat().st_size for pack in packs) < 1 << 20
    assert (await node.restore("back")).snapshot == good.snapshot


@pytest.mark.slow
@pytest.mark.parametrize("dumps", [False, True])
async def test_read_back_stops_at_its_limit_and_finds_damage(
    node: BackupTestNode, volume: Path, dumps: bool
) -> None:
    node.containers.output_chunks = (os.urandom(3 << 20),)
    (volume / "large").write_bytes(node.containers.output_chunks[0])
    await node.back_up("one", dumps=dumps)
    for limit in (1, 1 << 30):
        assert (await node.restore(f"r{limit}", verify=True, read_back_bytes=limit)).error == ""
    pack = max((node.store / "volumes/db/data").glob("*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    report = await node.restore("damaged", verify=True, read_back_bytes=1 << 30)
    assert report.error
    assert not is_inconclusive(report), report.error


@pytest.mark.soak
async def test_backup_whose_data_is_gone_fails_its_test(node: BackupTestNode) -> None:
    node.containers.output_chunks = (os.urandom(1 << 20),)
    await node.back_up("one", dumps=True)
    max((node.store / "volumes/db/data").glob("*/*"), key=lambda path: path.stat().st_size).unlink()
    report = await node.restore("two", verify=True, file="rows")
    assert not is_inconclusive(report), report.error
    assert "missing" in report.error
