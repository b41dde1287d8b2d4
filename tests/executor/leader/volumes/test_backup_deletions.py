"""A backup is deleted only by its writer, and only by a stated policy. These tests use restic."""

from __future__ import annotations

import re
import secrets
import time
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from reconciler.alarms.restore_rules import evaluate_rival_alarms
from reconciler.executor.agent.backups.cluster_backups import RECENT_CLUSTER_BACKUPS
from reconciler.executor.agent.backups.lineage import build_missed_backup_tags
from reconciler.executor.agent.backups.restic import ResticSnapshot
from reconciler.executor.leader.volumes.backup_job_requests import build_backup_job_request
from reconciler.executor.rpc.messages import BackupJobReport, VolumeBackupRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, BackupJob, BackupStore, EncryptedText
from reconciler.language.spec import VolumeBackupSpec
from tests.docs.pages import ROOT
from tests.executor.agent.backup_fixtures import node as node  # noqa: PLC0414
from tests.executor.agent.backup_node import PASSWORD, BackupTestNode
from tests.executor.leader.backup_harness import BackupHarness
from tests.executor.leader.backup_harness import backup_harness as backup_harness  # noqa: PLC0414
from tests.plan.cluster import PlanningCluster
from tests.plan.volume_restores import database, restored, running, volume

DELETIONS = {
    "jobs.py": [
        "test_last_backup_of_a_removed_service_deletes_nothing",
        "test_failed_nights_leave_nothing_in_the_store",
    ],
    "cluster_backups.py": ["test_copy_prunes_only_its_own_cluster_backups_and_is_reported"],
    "image_backups.py": ["test_image_is_kept_while_cluster_backup_needs_it"],
    "file_backups.py": [
        "test_backup_without_pause_fails_on_an_unreadable_file_and_leaves_no_snapshot"
    ],
    "restic.py": [
        "test_unreadable_file_fails_backup_and_creates_no_snapshot",
        "test_file_backup_with_missing_file_creates_no_snapshot",
    ],
}
"""A test for each call that deletes snapshots. The first three apply a retention. The others
discard the incomplete snapshot that they have just written.
"""


def test_every_call_that_deletes_a_snapshot_has_a_test() -> None:
    call = re.compile(r'\.delete_snapshots\(|\.forget_snapshot\(|repository, "forget"')
    counts = {
        path.name: count
        for path in (ROOT / "reconciler").rglob("*.py")
        if (count := len(call.findall(path.read_text())))
    }
    counts["restic.py"] -= 2  # the bodies of those two functions
    assert counts == {name: len(tests) for name, tests in DELETIONS.items()}
    source = "".join(path.read_text() for path in (ROOT / "tests/executor").rglob("test_*.py"))
    assert [t for tests in DELETIONS.values() for t in tests if f"def {t}(" not in source] == []


def start_cluster(keep: int) -> PlanningCluster:
    return running(database("db", volumes=(volume("db", backup=VolumeBackupSpec(keep=keep)),)))


def copy_disk(original: PlanningCluster) -> PlanningCluster:
    copy = PlanningCluster(original.state)
    copy.submit(c.RecordRivalClusters((), (f"10.0.0.2-{round(time.time() * 1000)}",)))
    return copy


async def run_job(
    node: BackupTestNode, state: State, kind: str = "backup", name: str = "db", at: str = ""
) -> BackupJobReport:
    """Run the request that the leader of `state` would send."""
    record = state.volumes["db"]
    (node.volumes / record.folder).mkdir(exist_ok=True)
    job_id = secrets.token_hex(4)
    job = BackupJob(id=job_id, kind=kind, node=record.node, folder=job_id, snapshot=at)
    store = BackupStore(location=node.location, password=EncryptedText(b"", b""))
    request = build_backup_job_request(replace(state, store=store), name, job, 1)
    request = replace(request, place=replace(request.place, password=PASSWORD, marked=False))
    if name == CLUSTER_BACKUP_KEY:
        request = replace(request, is_first=False)
    else:
        request = replace(request, cluster=node.backup_location("cluster"))
    report = await node.run_job(request)
    assert report.error == ""
    return report


async def back_up(node: BackupTestNode, state: State, count: int = 1) -> list[str]:
    return [(await run_job(node, state)).snapshot for _ in range(count)]


def list_stored(node: BackupTestNode, repository: str = "volumes/db") -> set[str]:
    return {path.name[:8] for path in (node.store / repository / "snapshots").iterdir()}


@pytest.mark.slow
async def test_last_backup_of_a_removed_service_deletes_nothing(node: BackupTestNode) -> None:
    state = start_cluster(keep=30).state
    made = await back_up(node, state, 8) + await back_up(node, replace(state, services={}))
    assert list_stored(node) == set(made)


@pytest.mark.slow
async def test_default_retention_spares_the_backups_of_a_removed_block(
    node: BackupTestNode,
) -> None:
    cluster = start_cluster(keep=30)
    stated = await back_up(node, cluster.state)
    cluster.deploy(database("db"))
    later = await back_up(node, cluster.state, 9)
    assert list_stored(node) == {*stated, later[0], *later[2:]}, "the week's first one stays"


@pytest.mark.slow
async def test_copy_neither_prunes_nor_supplies_its_originals_backups(node: BackupTestNode) -> None:
    original = start_cluster(keep=1)
    (inherited,) = await back_up(node, original.state)
    copy = copy_disk(original)
    report = await run_job(node, copy.state, "restore")
    assert (report.snapshot, report.warnings) == (inherited, ())

    (own,) = await back_up(node, original.state)
    _, of_copy = await back_up(node, copy.state, 2)
    assert list_stored(node) == {own, of_copy}
    report = await run_job(node, original.state, "restore")
    assert report.snapshot == own
    assert [item.id for item in report.snapshots if item.is_other_lineage] == [of_copy]
    (warning,) = report.warnings
    assert "cluster old-10.0.0.2-" in warning
    assert warning.endswith(f"run: mill volume restore db --at {of_copy}")
    assert (await run_job(node, original.state, "restore", at=of_copy)).snapshot == of_copy
    assert (await run_job(node, original.state, "restore", at=own)).warnings == ()
    assert (await run_job(node, original.state, "verify")).warnings == ()


async def back_up_and_record(node: BackupTestNode, cluster: PlanningCluster) -> str:
    report = await run_job(node, cluster.state)
    cluster.submit(c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-1"))
    cluster.submit(c.EndBackupJob(volume="db", job="b", snapshots=report.snapshots))
    return report.snapshot


@pytest.mark.slow
@pytest.mark.parametrize("has_new_address", [True, False])
async def test_restore_of_a_disk_snapshots_data_names_the_lost_servers_last_backup(
    node: BackupTestNode, *, has_new_address: bool
) -> None:
    original = start_cluster(keep=7)
    if not has_new_address:
        await back_up_and_record(node, original)
    disk = PlanningCluster(original.state)
    last = await back_up_and_record(node, original)
    booted = copy_disk(disk) if has_new_address else disk
    for _ in range(2):
        stale = await back_up_and_record(node, booted)
        report = await run_job(node, booted.state, "restore")
        (warning,) = report.warnings
        assert report.snapshot == stale
        assert warning.endswith(f"run: mill volume restore db --at {last}")
    assert (await run_job(node, booted.state, "restore", at=stale)).warnings == ()

    # A restore gives the volume a new directory.
    record = replace(booted.state.volumes["db"], folder="db.restored")
    booted.state = replace(booted.state, volumes={"db": record})
    await back_up_and_record(node, booted)
    assert (await run_job(node, booted.state, "restore")).warnings == ()


@pytest.mark.slow
async def test_restore_after_an_ordinary_change_of_address_names_no_older_backup(
    node: BackupTestNode,
) -> None:
    original = start_cluster(keep=1)
    await back_up_and_record(node, original)
    moved = copy_disk(original)
    await back_up_and_record(node, moved)
    assert (await run_job(node, moved.state, "restore")).warnings == ()


@pytest.mark.parametrize(
    ("recorded", "last_job"), [(None, ""), ((), ""), (("older",), "unreported-job")]
)
def test_unrecorded_backup_is_no_sign_of_a_disk_snapshot_if_it_has_another_cause(
    recorded: tuple[str, ...] | None, last_job: str
) -> None:
    previous = ResticSnapshot("id", "id", datetime.now(UTC), ("mill", "unreported-job"))
    request = VolumeBackupRequest(term=1, job="j", place=None, folder="f", line="", keep=1)
    request = replace(request, recorded=recorded, last_job=last_job)
    if recorded is None:  # an older leader, after a change of address
        request = replace(request, writer=("10.0.0.2-1",))
    assert build_missed_backup_tags(request, previous) == ()


@pytest.mark.slow
async def test_rebuild_takes_the_data_of_a_moved_cluster_but_not_of_a_copy(
    node: BackupTestNode,
) -> None:
    node.init_repositories("cluster")
    original = start_cluster(keep=1)
    (own,) = await back_up(node, original.state)
    (moved,) = await back_up(node, copy_disk(original).state)
    rebuilt = replace(restored(original.state).state, services={})
    assert (await run_job(node, rebuilt, "restore")).snapshot == moved
    await run_job(node, original.state, name=CLUSTER_BACKUP_KEY)
    assert (await run_job(node, rebuilt, "restore")).snapshot == own


@pytest.mark.slow
async def test_restore_names_a_newer_backup_of_the_predecessor(node: BackupTestNode) -> None:
    original = start_cluster(keep=1).state
    rebuilt = replace(original, cluster="new", backups=restored(original).state.backups)
    await back_up(node, original)
    (own,) = await back_up(node, rebuilt)
    assert (await run_job(node, rebuilt, "restore")).warnings == ()
    (final,) = await back_up(node, original)
    report = await run_job(node, rebuilt, "restore")
    assert report.snapshot == own
    assert [re.sub(r"\S+ \S+ UTC", "TIME", warning) for warning in report.warnings] == [
        f"skipped the newer backups of cluster old, from which this cluster was rebuilt: {final}; "
        f"if you need that cluster's data of TIME instead, run: mill volume restore db --at {final}"
    ]


@pytest.mark.slow
async def test_copy_prunes_only_its_own_cluster_backups_and_is_reported(
    node: BackupTestNode,
) -> None:
    node.init_repositories("cluster")
    original = start_cluster(keep=1)
    own = await run_job(node, original.state, name=CLUSTER_BACKUP_KEY)
    copy = copy_disk(original)
    count = RECENT_CLUSTER_BACKUPS + 2
    for _ in range(count):
        assert (await run_job(node, copy.state, name=CLUSTER_BACKUP_KEY)).rivals == ()
    assert own.snapshot in list_stored(node, "cluster")
    assert len(list_stored(node, "cluster")) <= count

    report = await run_job(node, original.state, name=CLUSTER_BACKUP_KEY)
    assert [item.id for item in report.snapshots] == [own.snapshot, report.snapshot]
    original.submit(c.RecordRivalClusters(report.rivals))
    (alarm,) = evaluate_rival_alarms(original.state, original.state.time_ms)
    assert "runs on another copy of this cluster's disk" in alarm.summary


@pytest.mark.slow
async def test_moved_leader_is_a_new_writer_from_its_first_job_on(
    backup_harness: BackupHarness,
) -> None:
    ledger = backup_harness.cluster.ledger
    original = ledger.state
    await ledger.propose_command(
        c.BeginBackupJob(job="j", kind="backup", volume="db", node="node-1")
    )
    backup_harness.start_leader(("10.0.0.2-1",))
    await backup_harness.until(lambda backups: backups.last)
    await backup_harness.stop_leader()
    backup_harness.start_leader()  # a node that joined later
    assert (await backup_harness.run_job("backup")).phase == "done"
    report = await run_job(backup_harness.node, original)
    assert [item.is_other_lineage for item in report.snapshots] == [True, True, False]
