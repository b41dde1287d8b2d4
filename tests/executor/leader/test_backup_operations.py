"""Requests for backups and restores. No loop runs, so each test decides how a job ends."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.recovery_operations import (
    RecoveryOperations,
    list_volumes_at_risk_of_replacement,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import IMAGES_BACKUP_KEY, BackupSnapshot, Preview, VolumeRecovery
from reconciler.language.spec import Volume, VolumeBackupSpec
from reconciler.plan.backups import NO_STORE_MESSAGE
from tests.executor.world import service, virtual_time_world
from tests.support.fake_replica import memory_ledger

PASSWORD = "a long password"
HOLD = c.MarkVolumeLost("db", True, VolumeRecovery(status="held"))


def make_operations(ledger) -> BackupOperations:
    return BackupOperations(ledger, None, "node-2", b"k" * 32, os.urandom, lambda _: "copying")


@pytest.fixture
async def operations(tmp_path: Path) -> AsyncIterator[BackupOperations]:
    """Yield the operations of the leader node-2. The volumes `db` and `files` are on node-1."""
    async with virtual_time_world(tmp_path, 2) as w:
        for name in ("db", "files"):
            volume = Volume(name=name, path="/data", size_bytes=1, backup=VolumeBackupSpec())
            await w.has_ended(await w.deploy(service(name, volumes=(volume,))))
        await w.unlead()
        operations = make_operations(w.ledger)
        await submit(operations, c.SetBackupStore(operations.describe_store("/a", "key", PASSWORD)))
        yield operations


async def submit(operations: BackupOperations, *commands: c.AnyCommand) -> None:
    for command in commands:
        await operations.ledger.propose_command(command)


async def record_backup(operations: BackupOperations, volume: str) -> None:
    await submit(
        operations,
        c.BeginBackupJob(job="b", kind="backup", volume=volume, node="node-1"),
        c.EndBackupJob(job="b", volume=volume, snapshots=(BackupSnapshot(id="aa", at_ms=1),)),
    )


async def test_store_keeps_the_credentials_that_a_change_omits(
    operations: BackupOperations,
) -> None:
    with pytest.raises(Unprocessable, match="invalid backup location"):
        operations.describe_store("relative", None, PASSWORD)
    with pytest.raises(Unprocessable, match="invalid backup location"):
        await operations.set_backup_location("relative", None, "")
    with pytest.raises(Unprocessable, match="the password is too short"):
        await operations.set_backup_location("/b", "other", "short")
    for key, password, expected in (
        (None, "", ("key", PASSWORD)),
        ("new", "", ("new", PASSWORD)),
        ("", "another password", ("", "another password")),
    ):
        generated, _ = await operations.set_backup_location("/b", key, password, is_dry_run=True)
        assert not generated
        assert (operations.get_store_key(), operations.get_backup_password()) == expected
    for password in ("", PASSWORD):
        await operations.unset_backup_location()
        generated, _ = await operations.set_backup_location("/b", None, password, is_dry_run=True)
        assert {password, generated} == {"", operations.get_backup_password()}


async def test_requests_without_a_store_are_refused(operations: BackupOperations) -> None:
    await operations.unset_backup_location()
    before = operations.ledger.state
    with pytest.raises(NotFound, match=NO_STORE_MESSAGE):
        operations.get_backup_password()
    with pytest.raises(Unprocessable, match=NO_STORE_MESSAGE):
        await operations.start_job("restore", "db")
    with pytest.raises(Unprocessable, match=NO_STORE_MESSAGE):
        await anext(RecoveryOperations(operations).restore_lost("db", True, "", ""))
    assert operations.ledger.state is before


async def test_restore_from_or_into_the_wrong_volume_is_refused(
    operations: BackupOperations,
) -> None:
    copies = {name: record.folder for name, record in operations.ledger.state.volumes.items()}
    await submit(
        operations,
        c.MarkVolumeLost("db", True),
        c.MoveVolumes(("files",), "node-2"),
        c.EndVolumeMove(("files",)),
    )
    for name in (IMAGES_BACKUP_KEY, "deleted"):
        await record_backup(operations, name)
    before = operations.ledger.state
    for volume, snapshot, from_volume, message in (
        ("typo", "", None, "not found"),
        (IMAGES_BACKUP_KEY, "", None, "not found"),
        ("db", copies["db"], "deleted", "is an older copy of db"),
        ("files", copies["files"], None, "but the volume is on node-2"),
    ):
        with pytest.raises(MillError, match=message):
            await operations.start_job("restore", volume, snapshot, from_volume=from_volume)
    with pytest.raises(NotFound, match="typo"):
        await anext(RecoveryOperations(operations).restore_lost("typo", True, "", ""))
    assert operations.ledger.state is before
    assert list_volumes_at_risk_of_replacement(before) == ("files",)
    for volume in ("db", "deleted"):  # neither has a node
        job = await operations.start_job("restore", volume, from_volume=volume)
        assert (job.node, job.seed_volume) == ("node-2", "")


async def test_only_a_retry_or_a_plain_restore_of_a_held_volume_joins_a_running_job(
    operations: BackupOperations,
) -> None:
    await record_backup(operations, "files")
    job = await operations.start_job("restore", "db", request="r")
    assert await operations.start_job("restore", "db", request="r") == job
    with pytest.raises(MillError, match="already in progress"):
        await operations.start_job("restore", "db")
    await submit(operations, HOLD)
    assert await operations.start_job("restore", "db") == job
    for kind, options in (
        ("verify", {}),
        ("restore", {"snapshot": "aa"}),
        ("restore", {"from_volume": "files"}),
    ):
        with pytest.raises(MillError, match="already in progress"):
            await operations.start_job(kind, "db", **options)


async def test_result_of_a_later_job_is_not_reported_as_that_of_a_restore(
    operations: BackupOperations,
) -> None:
    progress = await RecoveryOperations(operations).restore_all("r", "")
    jobs = {name: backups.job for name, backups in operations.ledger.state.backups.items()}
    for name, job in jobs.items():
        await submit(operations, c.EndBackupJob(volume=name, job=job.id, error="damaged"))
        await record_backup(operations, name)
    await operations.start_job("restore", "db")
    *results, last = [step async for step in progress]
    assert all("no longer available" in step.reason for step in results)
    assert (last.phase, last.reason) == ("failed", "db, files")
    for name, job in jobs.items():
        with pytest.raises(NotFound, match="no longer available"):
            _ = [step async for step in operations.follow_job(name, job)]


@pytest.mark.parametrize("is_backed_up", [True, False])
async def test_restore_of_held_volumes_spares_a_volume_that_this_cluster_has_backed_up(
    operations: BackupOperations, is_backed_up: bool
) -> None:
    ledger, recovery = operations.ledger, RecoveryOperations(operations)
    await submit(operations, HOLD)
    if is_backed_up:
        await record_backup(operations, "files")
    assert list_volumes_at_risk_of_replacement(ledger.state) == (() if is_backed_up else ("files",))
    await recovery.restore_all("r", "")
    job = ledger.state.backups["files"].job
    assert (job is None) == is_backed_up
    if job:
        await submit(operations, c.EndBackupJob(volume="files", job=job.id, error="damaged"))
    retried = await anext(await recovery.restore_all("r", ""))
    assert (retried.volume, retried.reason) == ("files", "damaged" if job else "")


RESTORE = c.BeginBackupJob(job="j", kind="restore", volume="db", node="node-1")
END = c.EndBackupJob(job="j", volume="db")
ACTIVATE = c.ActivateRestoredVolume("db", "j")
BACKUP, FAIL = replace(RESTORE, kind="backup"), replace(END, error="damaged")


@pytest.mark.parametrize(
    ("history", "phase", "reason"),
    [
        (
            [c.SetBackupStore(None)],
            "failed",
            "restored by itself after: mill volume store LOCATION",
        ),
        ([RESTORE, FAIL], "failed", "retry with: mill volume restore db"),
        ([c.MarkVolumeLost("db")], "failed", "it is no longer held"),
        ([RESTORE, ACTIVATE, FAIL], "failed", "damaged"),
        ([RESTORE, ACTIVATE, END, BACKUP, FAIL, BACKUP], "done", ""),
    ],
)
async def test_restore_of_a_lost_volume_reports_its_own_result(
    operations: BackupOperations, history, phase: str, reason: str
) -> None:
    await submit(operations, HOLD)
    progress = RecoveryOperations(operations).restore_lost("db", True, "r", "")
    await anext(progress)
    assert operations.ledger.state.volumes["db"].recovery.status == "requested"
    await submit(operations, *history)
    *_, last = [step async for step in progress]
    assert last.phase == phase
    assert last.reason.endswith(reason)


async def test_restore_reports_each_step_once_and_ends_only_with_its_job(
    operations: BackupOperations,
) -> None:
    async def collect(progress) -> list[tuple[str, str]]:
        return [(step.phase, step.message) async for step in progress]

    progress = RecoveryOperations(operations).restore_lost("db", True, "r", "")
    await anext(progress)
    await submit(operations, RESTORE, ACTIVATE)
    job = operations.ledger.state.backups["db"].job
    followers = [
        asyncio.create_task(collect(steps))
        for steps in (progress, operations.follow_job("db", job))
    ]
    done, _ = await asyncio.wait(followers, timeout=2)  # of virtual time
    assert not done
    await submit(operations, END)
    for follower in followers:
        assert await follower == [("begun", "restore"), ("doing", "copying"), ("done", "")]
    retried = await collect(RecoveryOperations(operations).restore_lost("db", True, "r", ""))
    assert (retried[-1][0], operations.ledger.state.volumes["db"].folder) == ("done", job.folder)


async def test_volume_of_a_preview_is_not_backed_up(operations: BackupOperations) -> None:
    state = operations.ledger.state
    ledger, replica = memory_ledger()
    replica.machine.state = replace(
        state,
        index=0,
        volumes=state.volumes | {"db": replace(state.volumes["db"], preview="shop-v2")},
        preview_sources={"shop-v2": Preview(parent_source="shop", ref="v2", slug="v2")},
    )
    operations = make_operations(ledger)
    with pytest.raises(Conflict, match="is deleted with preview shop-v2"):
        await operations.start_job("backup", "db")
    assert not replica.entries
    assert await operations.start_job("backup", "files")


async def test_restore_of_all_volumes_is_left_to_the_next_leader(
    operations: BackupOperations,
) -> None:
    for name in ("db", "files"):
        await record_backup(operations, name)
    ledger, replica = memory_ledger()
    replica.machine.state, replica.leading = replace(operations.ledger.state, index=0), False
    with pytest.raises(Unavailable):  # the client retries this, but not a failed volume
        await RecoveryOperations(make_operations(ledger)).restore_all("r", "ada")
    assert not replica.entries
