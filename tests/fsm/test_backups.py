"""Backup jobs in the state machine: one job per volume, one start per due time, and recorded
failures.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import (
    restore_lineages,
    restored_lineage_id,
    volume_data_lineage_id,
)
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.deploy_receipts import RECEIPTS_FORMAT
from reconciler.fsm.state_records import (
    IMAGES_BACKUP_KEY,
    BackupJobKind,
    BackupSnapshot,
    BackupStore,
    EncryptedText,
    VolumeBackups,
    VolumeRecord,
)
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
    assert backups.failed_ms == machine.now_ms
    begin_job(machine, "look", "verify")
    end_job(machine, "look", checked="aa")
    assert machine.state.backups["db"].failure == "the disk is full"
    begin_job(machine, "three")
    end_job(machine, "three", "aa", "bb")
    assert (machine.state.backups["db"].failure, machine.state.backups["db"].failed_ms) == ("", 0)


def test_job_records_whether_the_store_is_remote_only_if_it_knows() -> None:
    machine = make_cluster()
    for reported, recorded in ((True, True), (None, True), (False, False)):
        begin_job(machine, "j")
        assert not machine.submit(c.EndBackupJob(volume="db", job="j", is_remote=reported))
        assert machine.state.backups["db"].is_remote is recorded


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


def test_volume_that_starts_empty_again_does_not_count_as_restored() -> None:
    machine = make_cluster_with_volume()
    begin_job(machine, "back", "restore")
    assert not machine.submit(c.ActivateRestoredVolume("db", "back", "old-1"))
    end_job(machine, "back")
    assert restored_lineage_id(machine.state, "db") == "old-1"
    (alloc,) = machine.state.allocations
    machine.advance_alloc(alloc, "stopped")
    assert not machine.submit(c.MarkVolumeLost("db", missing=True))
    assert not machine.submit(c.ScheduleAlloc(alloc="db-2", service="db", node="node-2", slot=0))
    assert restored_lineage_id(machine.state, "db") == ""


@pytest.mark.parametrize(
    ("by", "error", "actions"),
    [("ann", "", [("db", "ann")]), ("ann", "no room", []), ("", "", [])],
)
def test_restore_is_a_manual_action_only_if_a_user_replaced_the_data(
    by: str, error: str, actions: list[tuple[str, str]]
) -> None:
    machine = make_cluster_with_volume()
    machine.state = replace(machine.state, format=RECEIPTS_FORMAT)
    assert not machine.submit(
        c.BeginBackupJob(job="back", kind="restore", volume="db", node="node-1", by=by)
    )
    if not error:
        assert not machine.submit(c.ActivateRestoredVolume("db", "back"))
    end_job(machine, "back", error=error)
    assert [(action.name, action.by) for action in machine.state.manual_actions.values()] == actions


def test_failed_restore_marks_its_directory_as_partial_copy() -> None:
    machine = make_cluster_with_volume()
    before = machine.state.volumes["db"]
    begin_job(machine, "back", "restore")
    end_job(machine, "back", error="no room")
    after = machine.state.volumes["db"]
    assert after.folder == before.folder
    assert [copy.reason for copy in after.copies] == ["partial"]


SNAPSHOTS = (BackupSnapshot(id="aa", at_ms=1),)


def set_store(machine: FsmDriver, location: str) -> None:
    store = BackupStore(location=location, password=EncryptedText(b"", b""))
    assert not machine.submit(c.SetBackupStore(store if location else None))


@pytest.mark.parametrize(
    ("node_format", "stores", "current", "previous"),
    [
        (12, ["/a", "/a"], True, []),
        (12, ["/a", "/b"], False, ["/a"]),
        (12, ["/a", ""], False, ["/a"]),
        (12, ["/a", "/b", "/c", "/d", "/e", "/a"], True, []),
        (12, ["", "/a"], True, []),
        (11, ["/a", "/b"], True, []),
    ],
)
def test_change_of_store_sets_aside_only_the_volume_backups_in_that_store(
    node_format: int, stores: list[str], current: bool, previous: list[str]
) -> None:
    machine = make_cluster(nodes=1)
    if stores[0]:
        set_store(machine, stores[0])
    stored = VolumeBackups(snapshots=SNAPSHOTS, is_remote=True)
    elsewhere = replace(stored, location="/own")
    machine.state = replace(
        machine.state,
        nodes={"node-1": replace(machine.state.nodes["node-1"], format=node_format)},
        backups={"db": stored, "own": elsewhere, IMAGES_BACKUP_KEY: replace(stored, failure="x")},
    )
    for location in stores[1:]:
        set_store(machine, location)
    backups, is_same = machine.state.backups, len(set(stores)) == 1
    assert backups["db"].snapshots == (SNAPSHOTS if current else ())
    assert [store.location for store in backups["db"].previous_stores] == previous
    assert (backups["db"] == stored) == (is_same or node_format == 11)
    assert backups["own"] == elsewhere
    assert backups[IMAGES_BACKUP_KEY] == replace(stored, snapshots=SNAPSHOTS if is_same else ())


@pytest.mark.parametrize(
    ("node_format", "to", "kept"), [(12, "", True), (12, "/b", False), (11, "/b", True)]
)
def test_job_with_a_new_location_sets_aside_the_volumes_backups(
    node_format: int, to: str, kept: bool
) -> None:
    machine = make_cluster(nodes=1)
    set_store(machine, "/a")
    nodes = {"node-1": replace(machine.state.nodes["node-1"], format=node_format)}
    backups = {"db": VolumeBackups(snapshots=SNAPSHOTS, is_remote=True)}
    machine.state = replace(machine.state, nodes=nodes, backups=backups)
    assert not machine.submit(
        c.BeginBackupJob(job="j", kind="backup", volume="db", node="node-1", location=to)
    )
    end_job(machine, "j")
    after = machine.state.backups["db"]
    assert (after.snapshots, after.is_remote) == ((SNAPSHOTS, True) if kept else ((), None))


@pytest.mark.parametrize(("origin", "lineages"), [("", ()), ("old", ("old-",))])
def test_restore_tries_the_original_clusters_backups_only_if_its_name_is_known(
    origin: str, lineages: tuple[str, ...]
) -> None:
    volumes = {"db": VolumeRecord(name="db")}  # it has had no data here, and so has no lineage
    state = replace(make_cluster().state, restore=ClusterRestore(cluster=origin), volumes=volumes)
    assert restore_lineages(state, "db") == ("test", *lineages, "test-")


def test_image_job_emits_an_event_unless_it_repeats_the_last_error() -> None:
    machine, job = make_cluster(), {"job": "j", "volume": IMAGES_BACKUP_KEY}
    for error, count in (("full", 1), ("full", 0), ("denied", 1), ("", 1), ("", 1)):
        assert not machine.submit(c.BeginBackupJob(kind="backup", node="node-1", **job))
        before = sum(map(len, machine.state.events))
        assert not machine.submit(c.EndBackupJob(error=error, **job))
        assert sum(map(len, machine.state.events)) == before + count


@pytest.mark.parametrize(
    ("kind", "kept", "event"),
    [
        ("restore", {"on a node", "stored"}, "image_restored"),
        ("backup", {"on a node", "stored", "nowhere"}, "backed_up"),
    ],
)
def test_image_restore_removes_only_the_images_that_no_node_and_no_backup_has(
    kind: BackupJobKind, kept: set[str], event: str
) -> None:
    machine, job = make_cluster(), {"job": "j", "volume": IMAGES_BACKUP_KEY}
    for digest, nodes in (("on a node", ("node-1",)), ("stored", ()), ("nowhere", ())):
        assert not machine.submit(
            c.PushImage(repository="web", tag="", digest=digest, size_bytes=1, nodes=nodes)
        )
    assert not machine.submit(c.BeginBackupJob(kind=kind, node="node-1", **job))
    snapshots = (BackupSnapshot(id="stored", at_ms=1),)
    assert not machine.submit(c.EndBackupJob(snapshots=snapshots, **job))
    assert machine.state.images.keys() == kept
    assert machine.state.events[-1][-1].data.kind == event
