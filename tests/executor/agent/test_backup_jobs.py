"""An agent's backup and restore jobs, with real restic and directories but fake containers."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.backups import file_backups, restic, volume_mirror
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    ClusterBackupRequest,
    EncryptedSecret,
    FetchClusterBackupRequest,
    OpenBackupStoreRequest,
    ResticRepositoryConfig,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.secret_encryption import encrypt_secret_value
from tests.executor.agent.backup_node import (
    JOB_TIMEOUT_S,
    KEY,
    NONCE,
    PASSWORD_TEXT,
    BackupTestNode,
)
from tests.support.requirements import require_privileges


@pytest.fixture
async def empty_node(tmp_path: Path) -> AsyncIterator[BackupTestNode]:
    """A node whose backup store is empty."""
    node = BackupTestNode(tmp_path)
    yield node
    await node.jobs.close()


@pytest.fixture
def node(empty_node: BackupTestNode) -> BackupTestNode:
    empty_node.init_repositories("cluster", "volumes/db")
    return empty_node


def populate_volume(directory: Path, text: str = "rows") -> None:
    directory.mkdir(mode=0o750, exist_ok=True)
    require_privileges()
    os.chown(directory, 70, 71)
    (directory / "base").mkdir(exist_ok=True)
    (directory / "base/table").write_text(text)
    (directory / "base/table").chmod(0o600)
    os.chown(directory / "base/table", 70, 71)
    os.setxattr(directory / "base/table", "user.kept", b"yes")


def describe_volume(directory: Path) -> tuple[object, ...]:
    root_stat, table = directory.stat(), directory / "base/table"
    return (
        root_stat.st_mode,
        root_stat.st_uid,
        root_stat.st_gid,
        table.read_text(),
        table.stat().st_mode,
        table.stat().st_uid,
        os.getxattr(table, "user.kept"),
    )


@pytest.mark.containers
async def test_finished_restore_survives_a_power_cut(node: BackupTestNode, tmp_path: Path) -> None:
    image, after_cut = tmp_path / "image", tmp_path / "after-cut"
    subprocess.run(["mkfs.ext4", "-q", image, "16M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, node.volumes], check=True)
    try:
        populate_volume(node.volumes / "db.1")
        await node.back_up("b1")
        assert not (await node.restore("r1")).error
        shutil.copy(image, after_cut)  # only what has reached the disk
    finally:
        subprocess.run(["umount", "--lazy", node.volumes], check=True)
    subprocess.run(["mount", "-o", "loop", after_cut, node.volumes], check=True)
    try:
        assert (node.volumes / "db.r1/base/table").read_text() == "rows"
    finally:
        subprocess.run(["umount", "--lazy", node.volumes], check=True)


async def test_restore_preserves_owners_modes_and_xattrs(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    backup = await node.back_up("one")
    assert backup.error == ""
    assert node.containers.paused_allocs == ["db-aaaaaa"]
    (node.volumes / "db.1/base/table").write_text("spoilt")
    second_backup = await node.back_up("two", keep=1)
    assert [snapshot.id for snapshot in second_backup.snapshots or ()] == [
        second_backup.snapshot
    ], "keep = 1"
    restored = await node.restore("three")
    assert restored.error == ""
    assert (node.volumes / "db.three/base/table").read_text() == "spoilt"
    populate_volume(node.volumes / "db.1")
    await node.back_up("four")
    await node.restore("five")
    assert describe_volume(node.volumes / "db.five") == describe_volume(node.volumes / "db.1")


@pytest.mark.slow
async def test_first_backup_creates_repository(empty_node: BackupTestNode) -> None:
    populate_volume(empty_node.volumes / "db.1")
    backup = await empty_node.back_up("one")
    assert (backup.error, len(backup.snapshots or ())) == ("", 1)


async def test_slow_listener_receives_final_report(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    request = VolumeBackupRequest(
        term=1,
        job="one",
        place=node.backup_location(),
        folder="db.1",
        line="one",
        keep=7,
    )
    slow = node.jobs.stream_reports(request)
    async with asyncio.timeout(JOB_TIMEOUT_S):
        assert not (await anext(slow)).done
        assert (await node.run_job(request)).done, "somebody else heard all of it meanwhile"
        assert [report.done async for report in slow][-1]


async def test_failed_dump_creates_no_snapshot(node: BackupTestNode) -> None:
    assert (await node.back_up("one", dumps=True)).error == ""
    node.containers.fails = True
    failed = await node.back_up("two", dumps=True)
    assert "dump ended with 1: it is broken" in failed.error
    node.containers.fails = False
    third = await node.back_up("three", dumps=True)
    assert len(third.snapshots or ()) == 2
    await node.restore("four", file="data/app.db")
    assert (node.volumes / "db.four/data/app.db").read_bytes() == b"rows"


async def test_new_empty_volume_does_not_displace_backups_of_lost_volume(
    node: BackupTestNode,
) -> None:
    populate_volume(node.volumes / "db.1")
    lost = await node.back_up("one", line="lost")
    rejected = await node.back_up("two", line="new")
    assert "was created empty" in rejected.error
    assert "mill volume restore" in rejected.error
    manual_backup = await node.back_up("three", line="new", anew=True, keep=1)
    assert lost.snapshot in [snapshot.id for snapshot in manual_backup.snapshots or ()]
    assert (await node.back_up("four", line="new", keep=1)).error == ""
    assert (await node.restore("five", lost.snapshot)).line == "lost"


async def test_backup_interrupted_by_agent_restart_creates_one_snapshot(
    node: BackupTestNode,
) -> None:
    node.containers.may_finish.clear()
    first = asyncio.ensure_future(node.back_up("one", dumps=True))
    await node.containers.output_sent.wait()
    await node.jobs.close()
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    node.containers.may_finish.set()
    (node.volumes / ".restoring/db.2").mkdir(parents=True)
    node.start()
    assert not (node.volumes / ".restoring").exists(), "what it was restoring is no volume"
    assert (await node.back_up("one", dumps=True)).error == ""
    node.start()
    second_backup = await node.back_up("one", dumps=True)
    assert len(second_backup.snapshots or ()) == 1, "what was stored whole is not stored again"


@pytest.fixture
def small(node: BackupTestNode, request: pytest.FixtureRequest) -> Iterator[Path]:
    """The store, or another directory of the node, on a 3 MB disk."""
    require_privileges()
    directory = getattr(node, getattr(request, "param", "store"))
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", directory], check=True)
    if directory == node.store:
        node.init_repositories("volumes/db")
    yield directory
    subprocess.run(["umount", "-l", directory], check=True)


async def test_full_store_during_backup_keeps_earlier_snapshot(
    node: BackupTestNode, small: Path
) -> None:
    populate_volume(node.volumes / "db.1")
    good = await node.back_up("one")
    (node.volumes / "db.1/large").write_bytes(os.urandom(4 << 20))
    full = await node.back_up("two")
    assert f"no space left in the backup store {small}" in full.error
    restored = await node.restore("three")
    assert (restored.error, restored.snapshot) == ("", good.snapshot)


async def test_unreadable_file_fails_backup_and_creates_no_snapshot(node: BackupTestNode) -> None:
    require_privileges()
    populate_volume(node.volumes / "db.1")
    good = await node.back_up("one")
    damaged = node.volumes / "db.1/damaged"
    damaged.touch()
    subprocess.run(["mount", "--bind", "/proc/self/mem", damaged], check=True)
    try:
        failed = await node.back_up("two")
    finally:
        subprocess.run(["umount", "-l", damaged], check=True)
    assert "damaged" in failed.error
    restored = await node.restore("three")
    assert (restored.error, restored.snapshot) == ("", good.snapshot)


@pytest.mark.parametrize("small", ["volumes"], indirect=True)
async def test_restore_on_full_disk_leaves_volume_unchanged(
    node: BackupTestNode, small: Path
) -> None:
    populate_volume(node.volumes / "db.1")
    (node.volumes / "db.1/large").write_bytes(os.urandom(2 << 20))
    await node.back_up("one")
    failed = await node.restore("two")
    assert "no space left on this node's disk" in failed.error
    assert [entry.name for entry in small.iterdir() if entry.name != ".restoring"] == ["db.1"]
    assert list((small / ".restoring").iterdir()) == []


@pytest.mark.parametrize("small", ["volumes"], indirect=True)
async def test_check_before_a_rollback_counts_the_room_of_its_other_volumes(
    node: BackupTestNode, small: Path
) -> None:
    populate_volume(node.volumes / "db.1")
    (node.volumes / "db.1/large").write_bytes(os.urandom(1 << 20))
    await node.back_up("one")
    alone = await node.restore("two", only_find=True, claimed_bytes=0)
    assert (alone.error, alone.needed_bytes >> 20) == ("", 1)
    second = await node.restore("three", only_find=True, claimed_bytes=alone.needed_bytes)
    assert "no space left on this node's disk" in second.error
    assert not list(small.glob("db.t*"))


async def test_keep_neither_counts_nor_removes_the_backups_of_upgrades(
    node: BackupTestNode,
) -> None:
    populate_volume(node.volumes / "db.1")
    first, _, third = [(await node.back_up(job)).snapshot for job in ("one", "two", "three")]
    last = await node.back_up("four", keep=1, pinned=(first, third))
    assert [item.id for item in last.snapshots] == [first, third, last.snapshot]


@pytest.mark.slow
async def test_unmounted_store_is_reported_and_not_written_to(empty_node: BackupTestNode) -> None:
    node = empty_node
    node.init_repositories("volumes/db")
    populate_volume(node.volumes / "db.1")
    assert (
        await node.run_job(
            OpenBackupStoreRequest(
                term=1, job="set up", place=node.backup_location("cluster"), new=True
            )
        )
    ).error == ""
    assert (await node.back_up("one")).error == ""
    moved_store = node.store.rename(node.store.with_name("unplugged"))
    assert "that its disk is mounted" in (await node.back_up("two")).error
    node.store.mkdir()
    assert "that its disk is mounted" in (await node.back_up("three", known=True)).error
    assert list(node.store.iterdir()) == []
    node.store.rmdir()
    moved_store.rename(node.store)
    assert (await node.back_up("four")).error == ""


def leave_stale_lock(node: BackupTestNode, name: str = "volumes/db", host: str = "gone") -> None:
    """Leave an exclusive lock on the repository, like a node that died while pruning."""
    locks, pipe = node.store / name / "locks", node.store.with_name("pipe")
    os.mkfifo(pipe)
    # A password change takes the same exclusive lock as pruning, and blocks here on its input.
    script = f'hostname {host}; exec restic -r "$0" key passwd --new-password-file "$1"'
    with subprocess.Popen(
        ["unshare", "--uts", "sh", "-c", script, locks.parent, pipe],
        env={
            **os.environ,
            "RESTIC_PASSWORD": PASSWORD_TEXT,
            "RESTIC_CACHE_DIR": str(node.state_dir / "cache"),
        },
    ) as process:
        while not any(locks.glob("?" * 64)):  # files with other names are still being written
            assert process.poll() is None
            time.sleep(0.02)
        process.kill()


@pytest.mark.slow
@pytest.mark.containers
async def test_stale_lock_of_dead_node_does_not_block_restore(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    await node.back_up("one")
    await node.back_up("dump", dumps=True)
    await asyncio.to_thread(leave_stale_lock, node)
    assert "is locked by another process" in (await node.back_up("two")).error
    restored = await node.restore("three", file="data/app.db")
    assert restored.error == ""
    first = (restored.snapshots or ())[0].id
    assert (await node.restore("four", first)).error == ""
    assert describe_volume(node.volumes / "db.four") == describe_volume(node.volumes / "db.1")


@pytest.mark.containers
async def test_cluster_backup_round_trips_through_store(node: BackupTestNode) -> None:
    config = node.backup_location("cluster")
    await node.run_job(OpenBackupStoreRequest(term=1, job="set up", place=config, new=True))
    # This machine lost its power while it was pruning.
    await asyncio.to_thread(leave_stale_lock, node, "cluster", os.uname().nodename)
    backup = await node.run_job(ClusterBackupRequest(term=1, job="one", place=config, line="c"))
    assert backup.error == ""
    data = b""
    async for report in node.jobs.stream_reports(
        FetchClusterBackupRequest(term=1, job="two", place=config)
    ):
        data += report.data
    assert data == b"all of the cluster under a password of a store"


@pytest.mark.parametrize("is_first", [True, False])
async def test_cluster_backup_is_dated_before_any_change_that_it_lacks(
    node: BackupTestNode, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    read_times_ms = []

    def export_cluster(_password: str) -> bytes:
        read_times_ms.append(time.time() * 1000)
        return b"the state"

    node.export_cluster = export_cluster
    config = node.backup_location("cluster")
    requested_ms = time.time() * 1000
    backup = await node.run_job(
        ClusterBackupRequest(term=1, job="one", place=config, line="c", is_first=is_first)
    )
    repository = restic.ResticRepository(str(node.store / "cluster"), node.state_dir, PASSWORD_TEXT)
    [reported], [stored] = backup.snapshots, await restic.list_snapshots(repository)
    assert round(requested_ms) <= reported.at_ms == stored.started_at_ms <= round(read_times_ms[0])


def test_snapshot_from_a_node_in_another_time_zone_is_listed_in_utc() -> None:
    written = restic.ResticSnapshot("a", "a", datetime.fromisoformat("2026-01-02T03:04:05+09:00"))
    [listed] = restic.sort_snapshots([written], written.started_at_ms)
    assert f"{listed.time:%Y-%m-%d %H:%M}" == "2026-01-01 18:04"


async def test_fetch_returns_the_chosen_backup_even_if_restic_takes_another_for_the_newest(
    node: BackupTestNode,
) -> None:
    config = node.backup_location("cluster")
    request = ClusterBackupRequest(term=1, job="one", place=config, line="c", is_first=True)
    backup = await node.run_job(request)
    assert [snapshot.id for snapshot in backup.snapshots] == [backup.snapshot]

    async def stray() -> AsyncIterator[bytes]:
        yield b"written by hand"

    repository = restic.ResticRepository(str(node.store / "cluster"), node.state_dir, PASSWORD_TEXT)
    await restic.back_up_stream(repository, stray(), ())
    reports = node.jobs.stream_reports(FetchClusterBackupRequest(term=1, job="two", place=config))
    assert b"".join([report.data async for report in reports]).startswith(b"all of the cluster")


@pytest.mark.slow
async def test_fetch_from_shared_store_requires_cluster_name(node: BackupTestNode) -> None:
    config = node.backup_location("cluster")
    await node.run_job(OpenBackupStoreRequest(term=1, job="set up", place=config, new=True))
    lineages = {
        "mill-aa": "mill-aa-" + "0a" * 30,
        "mill-bb": "mill-bb-" + "0b" * 30,
        "mill-cc-0c0c0c0c": "mill-cc-" + "0c" * 30,
        "mill-cc-0d0d0d0d": "mill-cc-" + "0d" * 30,
    }
    backups = {
        name: await node.run_job(
            ClusterBackupRequest(term=1, job=f"of {name}", place=config, line=lineage)
        )
        for name, lineage in lineages.items()
    }

    async def fetch(job: str, cluster: str = "", snapshot: str = "") -> BackupJobReport:
        return await node.run_job(
            FetchClusterBackupRequest(
                term=1, job=job, place=config, cluster=cluster, snapshot=snapshot
            )
        )

    ambiguous_error = (await fetch("any")).error
    assert ambiguous_error.startswith("the backup store has backups of 4 clusters: ")
    for name in lineages:
        assert re.search(rf"{name} \(\d+ (s|min) ago\)", ambiguous_error)
    assert "mill restore --store --cluster" in ambiguous_error
    for name, report in backups.items():
        assert (await fetch(f"the {name}", name)).snapshot == report.snapshot
    assert (await fetch("by id", snapshot=backups["mill-aa"].snapshot)).error == ""
    wrong = (await fetch("wrong", "mill-dd")).error
    assert wrong.startswith("no backup of cluster mill-dd found in the store; choose one of: mill-")


@pytest.mark.slow
async def test_restore_prefers_own_lineage_over_other_cluster(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    for line in ("mill-aa-1", "mill-aa-2", "mill-bb-1"):
        assert (await node.back_up(line, line=line, anew=True)).error == ""
    for number, (lines, line) in enumerate(
        (
            (("mill-aa-1", "mill-aa-"), "mill-aa-1"),
            (("mill-aa-3", "", "mill-aa-"), "mill-aa-2"),
            (("mill-cc-1", "mill-cc-"), "mill-bb-1"),
        )
    ):
        assert (await node.restore(f"r{number}", lines=lines)).line == line


@pytest.mark.parametrize("has_repository", [False, True])
async def test_verification_before_the_first_backup_says_how_to_make_one(
    node: BackupTestNode, has_repository: bool
) -> None:
    if not has_repository:
        shutil.rmtree(node.store / "volumes/db")
    report = await node.restore("one", verify=True)
    assert "mill volume backup db" in report.error
    assert report.no_backup


async def test_damaged_newest_backup_is_not_silently_replaced_by_an_older_one(
    node: BackupTestNode,
) -> None:
    older, newest = await node.back_up("one", dumps=True), await node.back_up("two", dumps=True)
    (file,) = (node.store / "volumes/db/snapshots").glob(f"{newest.snapshot}*")
    file.write_bytes(b"damaged" * 20)
    shutil.rmtree(node.state_dir / "cache")
    report = await node.restore("three", lines=("one",), only_lines=True, file="rows")
    assert (f"--at {older.snapshot}" in report.error, report.no_backup) == (True, False)
    assert (await node.restore("four", older.snapshot, file="rows")).error == ""


async def test_backup_with_damaged_data_is_not_restored(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    (node.volumes / "db.1/large").write_bytes(os.urandom(100_000))
    await node.back_up("one")
    pack = max((node.store / "volumes/db/data").glob("*/*"), key=lambda path: path.stat().st_size)
    with pack.open("r+b") as file:
        file.seek(50_000)
        file.write(b"damaged")
    report = await node.restore("two")
    assert "/db.1/large" in report.error
    assert not (node.volumes / "db.two").exists()


async def test_read_only_store_is_restored_from_without_any_write(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    await node.back_up("one")

    def list_changes() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in node.store.rglob("*")}

    before, place = list_changes(), replace(node.backup_location(), read_only=True)
    restored = await node.run_job(VolumeRestoreRequest(term=1, job="a", place=place, into="db.2"))
    assert restored.error == ""
    for request in (
        VolumeBackupRequest(term=1, job="b", place=place, folder="db.1", line="one", keep=1),
        OpenBackupStoreRequest(term=1, job="c", place=replace(place, name="new"), new=True),
    ):
        assert "a drill only reads" in (await node.run_job(request)).error
    assert list_changes() == before


async def test_wrong_password_and_unknown_snapshot_are_reported(node: BackupTestNode) -> None:
    populate_volume(node.volumes / "db.1")
    backup = await node.back_up("one")
    missing = await node.restore("two", "ffffffff")
    assert "backup ffffffff not found" in missing.error
    assert backup.snapshot in missing.error
    other = EncryptedSecret("p", NONCE, encrypt_secret_value(KEY, NONCE, "p", "another"))
    config = ResticRepositoryConfig(store=str(node.store), name="volumes/db", password=other)
    wrong = await node.run_job(OpenBackupStoreRequest(term=1, job="three", place=config))
    assert "encrypted with another password" in wrong.error


async def test_json_error_of_newer_restic_is_reported_as_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "restic"
    program.write_text("""#!/bin/sh
echo '{"message_type":"exit_error","code":11,"message":"repository is already locked by one"}' >&2
exit 11
""")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    with pytest.raises(restic.StoreLockedError) as locked:
        await restic.list_snapshots(restic.ResticRepository("/store", tmp_path, "a long password"))
    assert locked.value.what == (
        "the backup store /store is locked by another process: repository is already locked by one"
    )


@pytest.mark.slow
async def test_file_that_the_first_pass_cannot_read_is_never_stored_as_a_hole(
    node: BackupTestNode, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """This restic leaves a file out of the first pass, as after an I/O error."""
    program = tmp_path / "restic"
    program.write_text(f"""#!/bin/sh
case "$*" in *mill-warm*) {shutil.which("restic")} "$@" --exclude table; exit $(cat {tmp_path}/code)
esac
exec {shutil.which("restic")} "$@"
""")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(file_backups, "SMALL_VOLUME_FILES", 0)
    monkeypatch.setattr(volume_mirror, "TIMESTAMP_RESOLUTION_NS", 0)  # as for older files
    populate_volume(node.volumes / "db.1")
    (node.volumes / "db.1/other").write_text("other")
    (tmp_path / "code").write_text("3")
    good = await node.back_up("one")
    (tmp_path / "code").write_text("0")
    assert "its first pass missed some files" in (await node.back_up("two")).error
    assert (await node.restore("three")).snapshot == good.snapshot
    assert describe_volume(node.volumes / "db.three") == describe_volume(node.volumes / "db.1")


@pytest.mark.slow
async def test_cluster_backups_share_their_repositories_which_are_fetched_only_on_request(
    node: BackupTestNode,
) -> None:
    node.packs = os.urandom(20 << 20)
    place = node.backup_location("cluster")
    for job in ("one", "second"):
        node.export_cluster = lambda _, job=job: job.encode()
        saved = await node.run_job(ClusterBackupRequest(term=1, job=job, place=place, line="a"))
    stored_bytes = sum(path.stat().st_size for path in node.store.glob("cluster/data/*/*"))
    assert stored_bytes < 1.5 * len(node.packs)
    fetch = FetchClusterBackupRequest(term=1, job="fetch", place=place)
    whole = replace(fetch, snapshot=saved.snapshot, is_whole=True)
    for request, expected in ((fetch, b"second"), (whole, b"second" + node.packs)):
        assert b"".join([item.data async for item in node.jobs.stream_reports(request)]) == expected
