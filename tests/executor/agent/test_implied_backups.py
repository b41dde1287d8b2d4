"""A backup that no user asked for pauses briefly, fills no disk, and displaces no manual backup."""

from __future__ import annotations

import os
import shutil
import sqlite3
from pathlib import Path

import pytest

from reconciler.executor.agent.backups import file_backups
from tests.executor.agent.backup_fixtures import describe_tree, mount_disk, node, volume
from tests.executor.agent.backup_node import BackupTestNode

__all__ = ["node", "volume"]
pytestmark = pytest.mark.slow
NIGHTLY = {"is_implied": True, "is_nightly": True, "has_short_pause": True}
MB = 10**6


async def test_nightly_and_manual_backups_count_apart_until_the_volume_has_a_schedule(
    node: BackupTestNode, volume: Path
) -> None:
    manual = await node.back_up("manual", keep=1)
    await node.back_up("monday", keep=1, **NIGHTLY)
    tuesday = await node.back_up("tuesday", keep=1, **NIGHTLY)
    assert [(item.id, item.is_unpaused) for item in tuesday.snapshots] == [
        (manual.snapshot, False),
        (tuesday.snapshot, False),
    ]
    scheduled = await node.back_up("scheduled", keep=1, has_schedule=True)
    assert [item.id for item in scheduled.snapshots] == [scheduled.snapshot]


async def test_copy_is_kept_as_unpaused_if_the_short_pause_is_too_short(
    node: BackupTestNode, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_backups, "SHORT_PAUSE_S", 0)
    report = await node.back_up("night", **NIGHTLY)
    assert (report.error, [item.is_unpaused for item in report.snapshots]) == ("", [True])
    assert (node.containers.paused_allocs, node.containers.is_paused) == (["db-aaaaaa"], False)
    restored = await node.restore("back")
    assert restored.snapshots[0].is_unpaused
    assert describe_tree(node.volumes / "db.back") == describe_tree(volume)


@pytest.mark.parametrize(("file", "dump"), [("PG_VERSION", "postgres"), ("state", "other")])
async def test_database_is_reported_instead_of_copied_without_a_pause(
    node: BackupTestNode, volume: Path, monkeypatch: pytest.MonkeyPatch, file: str, dump: str
) -> None:
    monkeypatch.setattr(file_backups, "SHORT_PAUSE_S", 0)
    (volume / "app").mkdir()
    database = sqlite3.connect(volume / "app" / file)
    database.execute("create table notes (text)")
    database.close()
    report = await node.back_up("night", **NIGHTLY)
    assert (report.database, report.has_paused) == (dump, True), report.error
    manual = await node.back_up("manual")
    assert [item.id for item in manual.snapshots] == [manual.snapshot]


@pytest.mark.containers
@pytest.mark.parametrize("is_first", [True, False])
async def test_backup_that_does_not_fit_leaves_the_stores_disk_free(
    node: BackupTestNode, volume: Path, tmp_path: Path, is_first: bool
) -> None:
    with mount_disk(tmp_path / "small", "size=200m") as disk:
        node.location = str(disk)
        if not is_first:
            assert (await node.back_up("monday", **NIGHTLY)).error == ""
            # What restic leaves if it is killed while it writes a pack.
            (disk / "volumes/db/data/ab" / f"{'ab' * 32}-tmp-1").write_bytes(bytes(7 * MB))
        (disk / "other").write_bytes(bytes(170 * MB))
        (volume / "large").write_bytes(os.urandom(60 * MB))
        report = await node.back_up("tuesday", **NIGHTLY)
        assert "would fill the disk of the backup store" in report.error
        assert shutil.disk_usage(disk).free > 35 * MB
        (volume / "large").unlink()
        assert (await node.back_up("wednesday", **NIGHTLY)).error == ""
