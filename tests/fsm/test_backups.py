"""Backup jobs in the state machine: one job per volume, one start per due time, and recorded
failures.
"""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import restore_lineages, volume_data_lineage_id
from reconciler.fsm.state_records import BackupJobKind, BackupSnapshot
from reconciler.language.spec import Volume
from tests.fsm.machine import FsmDriver, make_cluster, make_service

DUE_MS = 1_800_000_000_000


def begin_job(machine: FsmDriver, job: str, kind: BackupJobKind = "backup", due_ms: int = 0) -> str:
    return machine.submit(
        c.BeginBackupJob(job=job, kind=kind, volume="db", node="node-1", due_ms=due_ms)
    )


def end_job(
    machine: FsmDriver, job: str, *snapshot_ids: str, error: str = "", checked: str = ""
) -> None:
    snapshots = tuple(
        BackupSnapshot(id=snapshot_id, at_ms=DUE_MS + n)
        for n, snapshot_id in enumerate(snapshot_ids)
    )
    assert not machine.submit(
        c.EndBackupJob(
            volume="db", job=job, error=error, checked=checked, snapshots=snapshots or None
        )
    )


def test_each_due_time_starts_only_one_backup() -> None:
    machine = make_cluster()
    assert begin_job(machine, "one", due_ms=DUE_MS) == ""
    assert "in progress" in begin_job(machine, "two", due_ms=DUE_MS + 1)
    end_job(machine, "one", "aa")
    assert "has already started" in begin_job(machine, "one again", due_ms=DUE_MS)
    assert begin_job(machine, "next", due_ms=DUE_MS + 1) == ""


def test_backup_failure_stays_recorded_until_a_backup_succeeds() -> None:
    machine = make_cluster()
    begin_job(machine, "one")
    end_job(machine, "one", "aa")
    begin_job(machine, "two")
    end_job(machine, "two", error="the disk is full")
    backups = machine.state.backups["db"]
    assert (backups.failure, [snapshot.id for snapshot in backups.snapshots]) == (
        "the disk is full",
        ["aa"],
    )
    begin_job(machine, "look", "verify")
    end_job(machine, "look", checked="aa")
    assert machine.state.backups["db"].failure == "the disk is full"
    begin_job(machine, "three")
    end_job(machine, "three", "aa", "bb")
    assert machine.state.backups["db"].failure == ""


def test_verification_result_is_kept_while_snapshot_is_in_store() -> None:
    machine = make_cluster()
    begin_job(machine, "one")
    end_job(machine, "one", "aa")
    begin_job(machine, "look", "verify")
    end_job(machine, "look", checked="aa")
    begin_job(machine, "two")
    end_job(machine, "two", "aa", "bb")
    aa, bb = machine.state.backups["db"].snapshots
    assert (bool(aa.verified_ms), bb.verified_ms) == (True, 0)
    begin_job(machine, "three")
    end_job(machine, "three", "bb", "cc")
    assert [snapshot.id for snapshot in machine.state.backups["db"].snapshots] == ["bb", "cc"]


def make_cluster_with_volume() -> FsmDriver:
    """Return a cluster with one service whose volume has data on node-1."""
    machine = make_cluster()
    machine.deploy(
        make_service(
            "db", replicas=1, volumes=(Volume(name="db", path="/data", size_bytes=1_000_000),)
        )
    )
    return machine


def test_restore_keeps_old_data_as_copy_and_stops_volume_users() -> None:
    machine = make_cluster_with_volume()
    before = machine.state.volumes["db"]
    begin_job(machine, "back", "restore")
    job = machine.state.backups["db"].job
    assert job is not None
    assert not machine.submit(c.ActivateRestoredVolume("db", "back", "the line that was lost"))
    after = machine.state.volumes["db"]
    assert (after.node, after.folder) == ("node-1", job.folder)
    assert [(copy.folder, copy.reason) for copy in after.copies] == [(before.folder, "replaced")]
    assert {alloc.status for alloc in machine.state.allocations.values()} == {"stopping"}
    own = f"test-{before.made_ms}"
    assert volume_data_lineage_id(machine.state, "db") == own, "also in a copy that 0.9.0 restored"
    assert restore_lineages(machine.state, "db")[:2] == (own, "the line that was lost")
    assert "not being restored" in machine.submit(c.ActivateRestoredVolume("db", "back"))
    end_job(machine, "back")
    assert not machine.submit(
        c.BeginBackupJob(
            job="undo", kind="restore", volume="db", node="node-1", snapshot=before.folder
        )
    )
    assert not machine.submit(c.ActivateRestoredVolume("db", "undo"))
    assert machine.state.volumes["db"].folder == before.folder


def test_failed_restore_marks_its_directory_as_partial_copy() -> None:
    machine = make_cluster_with_volume()
    before = machine.state.volumes["db"]
    begin_job(machine, "back", "restore")
    end_job(machine, "back", error="no room")
    after = machine.state.volumes["db"]
    assert after.folder == before.folder
    assert [copy.reason for copy in after.copies] == ["partial"]
