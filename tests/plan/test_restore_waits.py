"""When the migration of a deploy waits for a restore, and how an alarm reports that."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.stalled_operation_rules import evaluate_stalled_operation_alarms
from reconciler.fsm.state_records import BackupJob, TaskChange, VolumeBackups, VolumeRecord
from reconciler.language.spec import TaskSpec, Volume, VolumeBackupSpec
from reconciler.plan.backups.migrations import describe_wait_of_deploy
from tests.plan.watched_release import DEPLOY, RUNNING, edit_release

DAY_MS = 86_400_000
DATA = Volume(name="data", path="/data", size_bytes=1, backup=VolumeBackupSpec(dump="postgres"))
MIGRATION = TaskSpec(name="migrate", image="app:2", run="before", depends_on=("db",))
RESTORING = RUNNING | {
    "db.spec.volumes": (DATA,),
    "state.volumes": {"data": VolumeRecord(name="data")},
    "state.backups": {"data": VolumeBackups(job=BackupJob(id="j-1", kind="restore"))},
    "state.task_specs": {"hash": MIGRATION},
    "deploy.tasks": (TaskChange(task="migrate", action="update", spec_hash="hash", run="before"),),
}
OTHER_DATABASE = {
    "worker.spec.volumes": (replace(DATA, name="other"),),
    "state.task_specs": {"hash": replace(MIGRATION, depends_on=("worker",))},
}
UNDUMPED_DATABASE = {
    "worker.spec.volumes": (replace(DATA, name="other", backup=None),),
    "worker.spec.image": "postgres:17",
    "worker.spec.build": None,
}


@pytest.mark.parametrize(
    ("edits", "waits"),
    [
        ({}, True),
        ({"db.spec.volumes": (replace(DATA, backup=None),)}, True),
        ({"db.spec.volumes": ()}, False),
        (OTHER_DATABASE, False),
        (OTHER_DATABASE | UNDUMPED_DATABASE, False),
    ],
)
def test_migration_waits_only_for_the_restore_of_its_own_database(edits, waits):
    state = edit_release(RESTORING | edits)
    assert bool(describe_wait_of_deploy(state, DEPLOY)) == waits
    (alarm,) = evaluate_stalled_operation_alarms(state, DAY_MS)
    assert ("waits for the restore" if waits else "long after its deadline") in alarm.summary
