"""Apply the commands for the backup store and for backup and restore jobs."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_with_key, emit_event
from reconciler.fsm.apply_volumes import (
    _stop_allocs_using_volume,
    deploy_using_volumes,
    keep_volume_directory_as_old_copy,
    services_using_volumes,
)
from reconciler.fsm.deploy_receipts import record_manual_action
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.images import PushedImage
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupJob,
    BackupJobKind,
    BackupSnapshot,
    InactiveVolumeCopy,
    VolumeBackups,
    VolumeRecord,
    volume_dir_name,
)

MAX_SNAPSHOTS = 400
"""The maximum number of snapshots recorded per volume, which exceeds the limit of `keep`. The store
may hold older ones.
"""


def set_backup_store(state: State, command: c.SetBackupStore) -> State:
    """Set the location for future backups. Existing backups stay in the previous location."""
    store = command.store
    if store is None and state.store is None:
        raise CommandRejectedError(
            "cannot unset the backup location: no backup location is configured"
        )
    if store is None:
        state = replace(state, images=_available_images(state, ()))
    else:
        store = replace(store, at_ms=state.time_ms)
    if (
        IMAGES_BACKUP_KEY in state.backups
    ):  # clear any failure, so that the image backup is retried immediately
        backups = state.backups[IMAGES_BACKUP_KEY]
        is_same_location = store and state.store and store.location == state.store.location
        state = _put_backups(
            state,
            IMAGES_BACKUP_KEY,
            replace(
                backups,
                snapshots=backups.snapshots if is_same_location else (),
                failure="",
                failed_ms=0,
            ),
        )
    return emit_event(
        replace(state, store=store),
        "",
        ClusterEventData(kind="store_set", subject=store.location if store else "none"),
    )


def begin_backup_job(state: State, command: c.BeginBackupJob) -> State:
    """Record the start of a backup, restore or verification job.

    A volume has one job at a time, and one job per scheduled time.
    """
    backups = state.backups.get(command.volume, VolumeBackups())
    if backups.job is not None:
        raise CommandRejectedError(
            f"cannot start another backup or restore job: a {backups.job.kind} of "
            f"{describe_backup_target(command.volume)} is already in "
            "progress",
            "wait for it to finish; check its progress with: mill volume show NAME",
        )
    if command.due_ms and command.due_ms <= backups.due_ms:
        raise CommandRejectedError(
            "cannot start the backup twice: this scheduled backup of "
            f"{describe_backup_target(command.volume)} has already started"
        )
    directory = ""
    if command.kind != "backup":
        copy = find_volume_copy(state, command.volume, command.snapshot)
        directory = (
            copy.folder
            if copy
            else volume_dir_name(state.cluster, command.volume, state.index, state.time_ms)
        )
    job = BackupJob(
        id=command.job,
        kind=command.kind,
        node=command.node,
        since_ms=state.time_ms,
        due_ms=command.due_ms,
        snapshot=command.snapshot,
        folder=directory,
        like=command.like,
        preview=command.preview,
        by=command.by,
    )
    return _put_backups(
        state,
        command.volume,
        replace(
            backups,
            job=job,
            due_ms=command.due_ms or backups.due_ms,
            location=command.location,
            secret=command.secret,
        ),
    )


def find_volume_copy(state: State, volume: str, directory: str) -> InactiveVolumeCopy | None:
    """Return the copy of a volume with this directory name, unless it is marked as deleted."""
    record = state.volumes.get(volume)
    return (
        next(
            (copy for copy in record.copies if copy.folder == directory and copy.why != "deleted"),
            None,
        )
        if record
        else None
    )


def activate_restored_volume(state: State, command: c.ActivateRestoredVolume) -> State:
    """Replace a volume's directory with the restored one, and stop the allocations that use the
    volume.
    """
    backups = state.backups.get(command.volume, VolumeBackups())
    job = backups.job
    if job is None or job.id != command.job or job.kind != "restore" or job.swapped:
        raise CommandRejectedError(
            "cannot replace the volume's data with the restored copy: "
            f"{describe_backup_target(command.volume)} is not being restored by job {command.job}"
        )
    record = state.volumes.get(command.volume) or VolumeRecord(
        name=command.volume, preview=job.preview
    )
    if record.move is not None:
        raise CommandRejectedError(
            f"cannot replace the volume's data with the restored copy: volume {record.name} is "
            f"moving to {record.move.to}",
            "restore it again after the move has finished",
        )
    if record.node not in ("", job.node):
        raise CommandRejectedError(
            f"cannot replace the volume's data with the restored copy: volume {record.name} moved "
            f"to {record.node} during the restore",
            "restore it again",
        )
    blocking_deploy = deploy_using_volumes(state, [record.name])
    if blocking_deploy:
        raise CommandRejectedError(
            f"cannot replace the volume's data with the restored copy: deploy {blocking_deploy} is "
            f"changing a service that uses volume {record.name}",
            "restore it again after the deploy has finished",
        )
    copies = tuple(copy for copy in record.copies if copy.folder != job.folder)
    record = replace(
        keep_volume_directory_as_old_copy(
            replace(record, copies=copies), "replaced", state.time_ms
        ),
        node=job.node,
        folder=job.folder,
        filled=True,
        made_ms=record.made_ms or state.time_ms,
    )
    allocations = _stop_allocs_using_volume(state, record.name)
    updated = replace(
        backups, job=replace(job, swapped=True), line=command.line, made_ms=record.made_ms
    )
    return _put_backups(
        replace(
            state,
            allocations=allocations,
            volumes=copy_mapping_with_key(state.volumes, record.name, record),
        ),
        record.name,
        updated,
    )


def volume_data_lineage_id(state: State, volume: str) -> str:
    """Return an id for the origin of a volume's data (its lineage), which stays the same across
    clusters.

    It changes only when the volume starts empty or is restored from another lineage.
    """
    record, backups = state.volumes.get(volume), state.backups.get(volume)
    created_ms = record.made_ms if record else 0
    if backups is not None and backups.line and backups.made_ms == created_ms:
        return backups.line
    return f"{state.cluster}-{created_ms}"


def end_backup_job(state: State, command: c.EndBackupJob) -> State:
    """Record the result of a backup, restore or verification job.

    A failure stays recorded until a job of the same kind succeeds.
    """
    backups = state.backups.get(command.volume, VolumeBackups())
    job = backups.job
    if job is None or job.id != command.job:
        raise CommandRejectedError(
            "cannot record the result of the backup or restore job: this job for "
            f"{describe_backup_target(command.volume)} is no longer in progress"
        )
    updated = replace(
        backups, job=None, last=replace(job, ended_ms=state.time_ms, error=command.error)
    )
    if command.snapshots is not None:
        updated = replace(
            updated,
            snapshots=command.snapshots
            if command.volume == IMAGES_BACKUP_KEY
            else _merge_snapshots(backups.snapshots, command.snapshots),
        )
    if command.checked:
        updated = replace(
            updated,
            snapshots=tuple(
                replace(snapshot, verified_ms=state.time_ms, fault=command.error)
                if snapshot.id == command.checked
                else snapshot
                for snapshot in updated.snapshots
            ),
        )
    if job.kind == "backup":
        updated = replace(
            updated, failure=command.error, failed_ms=state.time_ms if command.error else 0
        )
    if command.volume == IMAGES_BACKUP_KEY:
        if job.kind == "restore" and command.snapshots is not None:
            state = replace(
                state,
                images=_available_images(state, [snapshot.id for snapshot in command.snapshots]),
            )
        return _emit_image_job_event(
            _put_backups(state, IMAGES_BACKUP_KEY, updated), backups, job, command.error
        )
    if job.kind == "restore" and command.error and not job.swapped:
        state = _discard_partial_restore(state, command.volume, job)
    if job.kind == "restore" and job.swapped and job.by:  # `by` is set from format 6 on
        for service in services_using_volumes(state, [command.volume]):
            state = record_manual_action(
                state, service, f"restore of volume {command.volume}", job.by
            )
    return emit_event(
        _put_backups(state, command.volume, updated),
        "",
        ClusterEventData(
            kind=_JOB_EVENT_KINDS[job.kind][bool(command.error)],
            subject=command.volume or "cluster",
            message=command.error,
            node=job.node,
            by=job.by,
        ),
    )


def _available_images(state: State, stored: Collection[str]) -> dict[str, PushedImage]:
    """Return the images that a node or the backup store has. The others must be built or pushed
    again.
    """
    if all(image.nodes for image in state.images.values()):
        return state.images
    return {
        digest: image for digest, image in state.images.items() if image.nodes or digest in stored
    }


def _emit_image_job_event(
    state: State, backups: VolumeBackups, job: BackupJob, error: str
) -> State:
    """Emit the event for a finished backup or restore job of a container image.

    A repeat of the previous error is omitted, because an unreachable store fails for every image.
    """
    if error and backups.last is not None and backups.last.error == error:
        return state
    kind = _JOB_EVENT_KINDS[job.kind][bool(error)]
    return emit_event(
        state,
        "",
        ClusterEventData(
            kind="image_restored" if kind == "volume_restored" else kind,
            subject="images",
            message=error or job.snapshot,
            node=job.node,
        ),
    )


def _discard_partial_restore(state: State, volume: str, job: BackupJob) -> State:
    """Mark the directory of a failed restore for removal by its node. An older copy that was to be
    reinstated is kept.
    """
    record = state.volumes.get(volume)
    if record is None or find_volume_copy(state, volume, job.folder) is not None:
        return state
    partial_copy = InactiveVolumeCopy(
        node=job.node, folder=job.folder, why="partial", since_ms=state.time_ms
    )
    return replace(
        state,
        volumes=copy_mapping_with_key(
            state.volumes, volume, replace(record, copies=(*record.copies, partial_copy))
        ),
    )


_JOB_EVENT_KINDS: dict[BackupJobKind, tuple[str, str]] = {
    "backup": ("backed_up", "backup_failed"),
    "restore": ("volume_restored", "restore_failed"),
    "verify": ("backup_verified", "backup_unverified"),
}
"""The event kinds for the success and the failure of each kind of job."""


def describe_backup_target(volume: str) -> str:
    """Describe a volume, the cluster state or the cluster's images for use in a message."""
    return {CLUSTER_BACKUP_KEY: "the cluster", IMAGES_BACKUP_KEY: "the cluster's images"}.get(
        volume, f"volume {volume}"
    )


def _put_backups(state: State, volume: str, backups: VolumeBackups) -> State:
    return replace(state, backups=copy_mapping_with_key(state.backups, volume, backups))


def _merge_snapshots(
    recorded: tuple[BackupSnapshot, ...], listed: tuple[BackupSnapshot, ...]
) -> tuple[BackupSnapshot, ...]:
    """Return the backup snapshots listed in the store, with the verification results from the
    cluster state added.
    """
    recorded_by_id = {snapshot.id: snapshot for snapshot in recorded}
    newest = sorted(listed, key=lambda snapshot: (snapshot.at_ms, snapshot.id))[-MAX_SNAPSHOTS:]
    return tuple(
        replace(
            snapshot,
            verified_ms=recorded_by_id[snapshot.id].verified_ms,
            fault=recorded_by_id[snapshot.id].fault,
            bytes=snapshot.bytes or recorded_by_id[snapshot.id].bytes,
        )
        if snapshot.id in recorded_by_id
        else snapshot
        for snapshot in newest
    )
