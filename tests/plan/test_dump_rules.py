"""Truth tables for "If a deploy waits for a backup or a restore" in `backups.md`, and
"Backups" and "Upgrades with data" in `release-rules.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.volumes.backup_operations import _has_replaced_data
from reconciler.fsm import state_records as r
from reconciler.fsm.state_records import BackupJob
from reconciler.language.spec import TaskSpec, Volume, VolumeBackupSpec
from reconciler.plan.backups import migrations
from reconciler.plan.data import data_rollback
from tests.plan.watched_release import DEPLOY, RUNNING, edit_release

DATA = Volume(name="data", path="/data", backup=VolumeBackupSpec(dump="postgres"))
JOB = r.BackupJob(id="j-1", kind="backup", since_ms=100, due_ms=100)
MIGRATING = RUNNING | {
    "db.spec.volumes": (DATA,),
    "state.volumes": {"data": r.VolumeRecord(name="data", node="node-3")},
    "state.task_specs": {"m": TaskSpec(name="migrate", image="app:2", run="before")},
    "deploy.tasks": (
        r.TaskChange(task="migrate", action="update", spec_hash="m", run="before", owner="prod"),
    ),
    "deploy.started_ms": 200,
    "deploy.waiting_since_ms": 200,
}


def with_backup(spec):
    return {"db.spec.volumes": (replace(DATA, backup=spec),)}


@pytest.mark.parametrize(
    ("edits", "holds_locks"),
    [
        ({}, True),
        (with_backup(VolumeBackupSpec(command=("dump",))), True),
        (with_backup(VolumeBackupSpec()), False),
        (with_backup(None), False),
        ({"state.volumes": {}}, False),
        ({"db.status": "starting"}, False),
        ({"db.live": False}, False),
    ],
)
def test_only_the_dump_of_a_running_database_holds_locks(edits, holds_locks):
    state = edit_release(MIGRATING | edits)
    assert (
        migrations._may_hold_locks(state, "data", BackupJob(id="j-1", kind="backup")) is holds_locks
    )


@pytest.mark.parametrize(
    ("fields", "deploy", "expected"),
    [
        ({}, "", True),
        ({}, DEPLOY, True),
        ({"requested_ms": 101}, "", False),
        ({"requested_ms": 101, "has_started": True}, "", True),
        ({"missing_backups": ["data"]}, "", False),
        ({"missing_backups": ["files"]}, "", True),
        ({"missing_backups": ["files"]}, DEPLOY, False),
    ],
)
def test_earlier_migration_goes_first_unless_it_needs_the_backup(fields, deploy, expected):
    migration = migrations._Migration(DEPLOY, "migrate", {"data"}, 99, 0, False)
    job = replace(JOB, deploy=deploy)
    assert migrations._goes_first(migration._replace(**fields), "data", job) is expected


@pytest.mark.parametrize(
    ("edits", "fields", "expected"),
    [
        ({}, {}, True),
        ({}, {"due_ms": 0}, False),
        ({}, {"due_ms": 0, "is_implied": True}, True),
        ({}, {"has_given_way": True}, False),
        ({}, {"kind": "restore"}, False),
        ({"deploy.waiting_since_ms": 201}, {}, False),
        ({"deploy.waiting_since_ms": 0}, {}, False),
    ],
)
def test_scheduled_dump_gives_way_once_after_two_minutes(edits, fields, expected):
    backups = {"data": r.VolumeBackups(job=replace(JOB, **fields))}
    state = edit_release(MIGRATING | edits | {"state.backups": backups})
    assert migrations.must_dump_give_way(state, "data", 120_200) is expected
    assert not migrations.must_dump_give_way(state, "files", 120_200)


@pytest.mark.parametrize(
    ("kind", "record", "fields", "expected"),
    [
        ("restore", "last", {}, True),
        ("backup", "last", {}, False),
        ("restore", "last", {"id": "j-0"}, False),
        ("restore", "last", {"error": "failed"}, False),
        ("restore", "last", {"error": "failed", "swapped": True}, True),
        ("restore", "job", {}, False),
        ("restore", "job", {"swapped": True}, True),
        ("restore", "job", {"swapped": True, "id": "j-2"}, False),
    ],
)
def test_restore_has_replaced_the_data_from_its_swap_on(kind, record, fields, expected):
    job = replace(JOB, kind=kind)
    assert _has_replaced_data(r.VolumeBackups(**{record: replace(job, **fields)}), job) is expected


UPGRADE = r.UpgradeRecord(
    deploy=DEPLOY,
    at_ms=0,
    old_image="db:1",
    old_digest="old",
    new_image="db:2",
    new_digest="new",
    revisions=(("db", edit_release({}).live_revision("db")),),
)


@pytest.mark.parametrize(
    ("undone_by", "expected"),
    [
        (("", ""), [False, False]),
        (("d-8", ""), [True, False]),
        (("d-8", "d-8"), [True, False]),
        (("d-8", "d-9"), [False, True]),
    ],
)
def test_last_rollback_has_restored_the_first_upgrade_that_it_undid(undone_by, expected):
    upgrades = tuple(replace(UPGRADE, at_ms=n, undone_by=by) for n, by in enumerate(undone_by))
    state = edit_release({"db.service.upgrades": upgrades})
    assert [data_rollback._was_restored_last(state, "db", item) for item in upgrades] == expected


@pytest.mark.parametrize(
    ("edits", "listed_dump", "expected"),
    [
        ({}, "", True),
        (with_backup(None), "", False),
        (with_backup(None), "postgres", True),
        (with_backup(VolumeBackupSpec()), "", False),
        ({"db.spec.volumes": (replace(DATA, name="other"),)}, "", False),
    ],
)
def test_backup_of_an_upgrade_is_a_dump_by_its_listing_or_settings(edits, listed_dump, expected):
    backups = r.VolumeBackups(snapshots=(r.BackupSnapshot(id="s1", at_ms=1, dump=listed_dump),))
    state = edit_release(MIGRATING | edits | {"state.backups": {"data": backups}})
    backup = r.UpgradeBackup(volume="data", snapshot="s1", at_ms=1)
    assert data_rollback._is_dump(state, UPGRADE, backup) is expected
