"""The retention, progress and cancel of an agent's jobs, with real restic."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reconciler.executor.agent.backups import restic
from reconciler.executor.agent.backups.restic_activity import ResticActivity
from reconciler.executor.rpc.messages import CancelBackupJobRequest, VolumeBackupRequest
from tests.executor.agent.backup_node import JOB_TIMEOUT_S, PASSWORD_TEXT, BackupTestNode
from tests.support.wait import wait_until

pytestmark = [pytest.mark.stored_data, pytest.mark.slow]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[BackupTestNode]:
    node = BackupTestNode(tmp_path)
    node.init_repositories("volumes/db")
    yield node
    await node.jobs.close()


def make_dump_request(node: BackupTestNode, job: str, **fields: Any) -> VolumeBackupRequest:
    place = node.backup_location()
    return VolumeBackupRequest(
        term=1, job=job, place=place, folder="db.1", line="one", keep=1, command=("dump",), **fields
    )


def open_repository(node: BackupTestNode, **fields: Any) -> restic.ResticRepository:
    return restic.ResticRepository(
        f"{node.store}/volumes/db", node.state_dir, PASSWORD_TEXT, **fields
    )


async def test_upgrades_displace_only_the_backups_of_upgrades(node: BackupTestNode) -> None:
    nightly, _, last = [
        await node.run_job(make_dump_request(node, job, is_for_upgrade=job != "nightly"))
        for job in ("nightly", "first", "second")
    ]
    assert [item.id for item in last.snapshots] == [nightly.snapshot, last.snapshot]


async def test_keep_daily_skips_days_without_a_backup(node: BackupTestNode) -> None:
    for days, hour in ((30, 5), (9, 1), (9, 23)):
        taken_at = datetime.now(UTC).replace(hour=hour) - timedelta(days=days)
        dump = node.containers.stream_output("db", ())
        old = await restic.back_up_stream(
            open_repository(node), dump, ("mill", "line=one"), taken_at
        )
    report = await node.run_job(make_dump_request(node, "today", keep_daily=2))
    stored = await restic.list_snapshots(open_repository(node))
    assert [item.short_id for item in stored] == [old.snapshot_id, report.snapshot]


async def test_cancel_ends_a_dump_but_reports_one_that_is_stored(node: BackupTestNode) -> None:
    node.containers.may_finish.clear()
    await anext(node.jobs.stream_reports(make_dump_request(node, "slow")))
    await node.containers.output_sent.wait()
    assert not (await node.run_job(CancelBackupJobRequest(term=1, job="slow"))).snapshot
    await wait_until(lambda: not node.containers.running_dumps)
    assert await restic.list_snapshots(open_repository(node)) == []
    node.containers.may_finish.set()
    made = await node.run_job(make_dump_request(node, "fast"))
    late = await node.run_job(CancelBackupJobRequest(term=1, job="fast"))
    assert (late.snapshot, len(late.snapshots)) == (made.snapshot, 1)


@pytest.mark.parametrize("kind", ["paused", "in use", "dump"])
async def test_restore_asks_restic_only_for_a_size_that_was_not_recorded(
    node: BackupTestNode, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = node.volumes / "db.1"
    (volume / "sub").mkdir(parents=True)
    (volume / "sub/file").write_bytes(bytes(5000))
    (volume / "other").write_bytes(bytes(70))
    os.link(volume / "sub/file", volume / "hard")
    os.symlink("sub/file", volume / "soft")
    made = await node.back_up("job", dumps=kind == "dump", pause=kind == "paused")
    (stored,) = await restic.list_snapshots(open_repository(node))
    older = msgspec.structs.replace(stored, tags=())
    size_bytes = await restic.measure_restore_bytes(open_repository(node), older)

    calls, wrapper = tmp_path / "calls", tmp_path / "restic"
    wrapper.write_text(f'#!/bin/sh\necho "$@" >> {calls}\nexec {shutil.which("restic")} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    sizes = {item.id: item.bytes for item in made.snapshots if item.dump}
    found = await node.restore(
        "find", made.snapshot, only_find=True, claimed_bytes=0, file="dump", dump_sizes=sizes
    )
    assert found.needed_bytes == size_bytes > 0
    assert len(calls.read_text().splitlines()) == 1


async def test_slow_load_shows_its_total_and_ends_on_a_cancel(node: BackupTestNode) -> None:
    node.containers.output_chunks = (os.urandom(9_000_000),)
    snapshot = (await node.run_job(make_dump_request(node, "job"))).snapshot
    (stored,) = await restic.list_snapshots(open_repository(node))
    size_bytes = await restic.measure_restore_bytes(open_repository(node), stored)
    statuses: asyncio.Queue[str] = asyncio.Queue()
    repository = open_repository(node, on_status=statuses.put_nowait, restore_bytes=size_bytes)
    load = asyncio.create_task(
        restic.restore_stream(repository, snapshot, lambda _: asyncio.Future())
    )
    async with asyncio.timeout(JOB_TIMEOUT_S):
        assert (await statuses.get()).endswith(" of 9M restored")
        load.cancel()
        await asyncio.wait([load])


def test_total_of_a_backup_of_files_is_read_from_restics_status(node: BackupTestNode) -> None:
    """The file is large but sparse, because restic reports no read that ends within one frame."""
    size_bytes = 900_000_000
    with (node.volumes / "file").open("wb") as file:
        file.truncate(size_bytes)
    options = ("--no-cache", "--json", "-r", f"{node.store}/volumes/db")
    env = os.environ | {"RESTIC_PASSWORD": PASSWORD_TEXT, "RESTIC_PROGRESS_FPS": "20"}
    activity = ResticActivity([], "read", writes_files=False)
    command = ["restic", "backup", *options, node.volumes]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as restic:
        while not activity.transferred_bytes and (line := restic.stdout.readline()):
            activity.read_backup_status(line)
        restic.kill()
    assert 0 < activity.transferred_bytes <= activity.total_bytes == size_bytes
