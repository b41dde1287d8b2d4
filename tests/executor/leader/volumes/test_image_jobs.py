"""Which images are backed up to the store and restored from it, decided from the state only."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.rules import evaluate_alarms
from reconciler.executor.leader.volumes.backup_job_requests import (
    ImageRestorePendingError,
    build_backup_job_request,
)
from reconciler.executor.leader.volumes.image_backups import (
    DAY_MS,
    HOUR_MS,
    IMAGE_LOST_AFTER_MS,
    RESTORE_RETRY_DELAY_MS,
    next_image_backup_or_restore,
)
from reconciler.executor.rpc.messages import ImageBackupRequest, ImageRestoreRequest
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import (
    backup_digest,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.images import find_workloads_without_image
from reconciler.fsm.state_records import (
    IMAGES_BACKUP_KEY,
    BackupSnapshot,
    BackupStore,
    DeployTrigger,
    EncryptedText,
)
from reconciler.language.spec import Volume, VolumeBackupSpec, encode_canonical_spec
from tests.plan import cluster as plans
from tests.plan.cluster import PlanningCluster, make_service, make_three_node_cluster

STORE = BackupStore(location="/mnt/a", password=EncryptedText(b"", b""))
WEB = make_service("web", image="images.mill/web:v1")
API = make_service("api", image="images.mill/api:v1")


def push(
    cluster: PlanningCluster, *specs: object, nodes: tuple[str, ...] = ("node-2", "node-3")
) -> None:
    for spec in (WEB, API):
        if spec in specs:
            cluster.submit(
                c.PushImage(
                    repository=spec.name,
                    tag="v1",
                    digest=plans.fake_digest(spec),
                    size_bytes=10,
                    nodes=nodes,
                )
            )


def next_job(cluster: PlanningCluster, later_ms: int = 0) -> c.BeginBackupJob | None:
    return next_image_backup_or_restore(
        cluster.state, cluster.state.time_ms + later_ms, "node-1", "job"
    )


def start_next_job(cluster: PlanningCluster, later_ms: int = 0) -> c.BeginBackupJob:
    job = next_job(cluster, later_ms)
    assert job is not None
    cluster.submit(job)
    return job


def finish_job(
    cluster: PlanningCluster, *stored_digests: str, error: str = "", listed: bool = True
) -> None:
    cluster.submit(
        c.EndBackupJob(
            volume=IMAGES_BACKUP_KEY,
            job="job",
            error=error,
            snapshots=tuple(BackupSnapshot(id=item, at_ms=1) for item in stored_digests)
            if listed
            else None,
        )
    )


@pytest.fixture
def cluster() -> PlanningCluster:
    """Return a cluster with a backup store, where `web` and `api` run pushed images."""
    new_cluster = make_three_node_cluster()
    push(new_cluster, WEB, API)
    new_cluster.deploy(WEB, API, make_service("other"))
    new_cluster.submit(c.SetBackupStore(STORE))
    return new_cluster


@pytest.fixture
def restored(cluster: PlanningCluster) -> PlanningCluster:
    """Return a new cluster restored from the first one's backup."""
    data = encode_backup_contents(extract_backup_contents(cluster.state))
    new_cluster = make_three_node_cluster()
    new_cluster.submit(c.RestoreState(backup_digest(data), 0, 1, data))
    return new_cluster


def alarm_texts(cluster: PlanningCluster, *, apart: bool = False) -> dict[str, str]:
    observations = AlarmEvaluationInputs(
        nodes={name: ReportedNodeHealth() for name in cluster.state.nodes}, separate_machines=apart
    )
    return {
        item.id: item.status_lines[-1]
        for item in evaluate_alarms(cluster.state, observations, cluster.state.time_ms)
    }


def test_deployed_images_are_backed_up_and_rechecked_daily(cluster: PlanningCluster) -> None:
    start_next_job(cluster)
    job = cluster.state.backups[IMAGES_BACKUP_KEY].job
    assert job is not None
    request = build_backup_job_request(
        cluster.state, IMAGES_BACKUP_KEY, replace(job, node="node-2"), 1
    )
    both = (plans.fake_digest(API), plans.fake_digest(WEB))
    assert isinstance(request, ImageBackupRequest)
    assert (request.place.name, request.images, request.wanted) == ("images", both, both)
    finish_job(cluster, *both)
    assert next_job(cluster) is None
    assert next_job(cluster, DAY_MS + 1)
    cluster.submit(c.SetBackupStore(replace(STORE, location="/mnt/b")))
    assert next_job(cluster), "there they are not"


def test_full_store_raises_alarm_and_is_retried_after_an_hour(cluster: PlanningCluster) -> None:
    start_next_job(cluster)
    finish_job(cluster, plans.fake_digest(API), error="no space is left at /mnt/a")
    assert next_job(cluster) is None
    assert next_job(cluster, HOUR_MS + 1)
    assert "only in this cluster has been failing since" in alarm_texts(cluster)["backup:images"]
    assert "no space is left at /mnt/a" in alarm_texts(cluster)["backup:images"]
    cluster.submit(c.SetBackupStore(STORE))
    assert next_job(cluster), "at once, where a person has made room"


def test_no_image_job_starts_during_deploy(cluster: PlanningCluster) -> None:
    plan = cluster.plan(make_service("new"))
    cluster.submit(
        c.StoreSpec(plan.changes[0].spec_hash, 0, 1, encode_canonical_spec(make_service("new")))
    )
    cluster.submit(c.StartDeploy(changes=plan.changes, origin=DeployTrigger(), budget_ms=60_000))
    assert next_job(cluster) is None


def test_missing_store_raises_alarm_listing_images_at_risk() -> None:
    cluster = make_three_node_cluster()
    push(cluster, WEB)
    cluster.deploy(WEB, make_service("other"))
    assert next_job(cluster) is None
    assert alarm_texts(cluster) == {}, "mill dev"
    line = alarm_texts(cluster, apart=True)["backup:images"]
    assert line.startswith("the images of web exist only in this cluster and have no backup: ")
    assert "mill volume store LOCATION" in line


def test_images_are_restored_one_at_a_time_before_services_start(restored: PlanningCluster) -> None:
    first, second = plans.fake_digest(API), plans.fake_digest(WEB)
    assert find_workloads_without_image(restored.state) == {}
    assert alarm_texts(restored)["service:web"].startswith(
        "web is waiting: its image is being restored from the backup store"
    )
    job = start_next_job(restored)
    assert (job.kind, job.snapshot) == ("restore", first)
    record = restored.state.backups[IMAGES_BACKUP_KEY].job
    assert record is not None
    request = build_backup_job_request(restored.state, IMAGES_BACKUP_KEY, record, 1)
    assert isinstance(request, ImageRestoreRequest)
    assert (request.repository, request.digest) == ("api", first)
    finish_job(restored, error="/mnt/a did not answer", listed=False)
    assert start_next_job(restored).snapshot == second, "another one may be luckier"
    finish_job(restored, error="/mnt/a did not answer", listed=False)
    assert "Last error: /mnt/a did not answer" in alarm_texts(restored)["service:web"]
    assert next_job(restored) is None
    assert start_next_job(restored, RESTORE_RETRY_DELAY_MS + 1).snapshot == first
    restored.submit(c.SetImageNodes(first, ("node-1",), ()))
    finish_job(restored, first, second)
    assert start_next_job(restored).snapshot == second


def test_restore_with_command_waits_for_service_image(cluster: PlanningCluster) -> None:
    volume = Volume(
        name="db", path="/data", size_bytes=1, backup=VolumeBackupSpec(command=("pg_dump",))
    )
    cluster.deploy(replace(WEB, volumes=(volume,)))
    data = encode_backup_contents(extract_backup_contents(cluster.state))
    after = make_three_node_cluster()
    after.submit(c.RestoreState(backup_digest(data), 0, 1, data))
    after.submit(c.BeginBackupJob(job="1a", kind="restore", volume="db", node="node-1"))
    job = after.state.backups["db"].job
    assert job is not None
    with pytest.raises(ImageRestorePendingError, match="the image of web must be restored"):
        build_backup_job_request(after.state, "db", job, 1)


def test_image_missing_from_store_must_be_rebuilt_or_pushed(restored: PlanningCluster) -> None:
    start_next_job(restored)
    finish_job(restored, plans.fake_digest(WEB), error="the backups do not have the image")
    assert list(find_workloads_without_image(restored.state)) == ["api"]
    assert "push it again" in alarm_texts(restored)["service:api"].lower()
    restored.submit(c.SetBackupStore(None))
    assert list(find_workloads_without_image(restored.state)) == ["api", "web"]


def test_image_is_restored_if_all_its_nodes_are_down(cluster: PlanningCluster) -> None:
    start_next_job(cluster)
    finish_job(cluster, plans.fake_digest(API), plans.fake_digest(WEB))
    for node in ("node-2", "node-3"):
        cluster.submit(c.SetNodeStatus(node, "down", "silent for 15 s"))
    assert next_job(cluster) is None, "most nodes are back soon"
    job = next_job(cluster, IMAGE_LOST_AFTER_MS + 10)
    assert job is not None
    assert (job.kind, job.node) == ("restore", "node-1")


def test_restore_keeps_tag_pushed_earlier(cluster: PlanningCluster) -> None:
    data = encode_backup_contents(extract_backup_contents(cluster.state))
    after = make_three_node_cluster()
    after.submit(
        c.PushImage(
            repository="web", tag="v1", digest="sha256:new", size_bytes=1, nodes=("node-1",)
        )
    )
    after.submit(c.RestoreState(backup_digest(data), 0, 1, data))
    assert [
        item.digest
        for item in after.state.images.values()
        for name in item.names
        if name.tag and name.repository == "web"
    ] == ["sha256:new"]
    assert plans.fake_digest(WEB) in after.state.images
