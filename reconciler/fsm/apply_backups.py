"""Apply the commands for the backup store and for backup and restore jobs."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_with_key, emit_event
from reconciler.fsm.apply_volumes import (
    _put_volume,
    _stop_allocs_using_volume,
    deploy_using_volumes,
    describe_held_volume,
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
    PreviousStoreBackups,
    RestoreRecord,
    VolumeBackups,
    VolumeRecord,
    volume_dir_name,
)
from reconciler.fsm.upgrade_records import has_lost_its_deploy, record_backup_of_deploy

MAX_SNAPSHOTS = 400
"""The maximum number of snapshots recorded per volume, which exceeds the limit of `keep`. The store
may hold older ones.
"""
MAX_SNAPSHOTS_WITH_DAILY_HISTORY = 3 * MAX_SNAPSHOTS
"""Enough for both counts of `keep`, and for `keep_daily`."""
NEW_VOLUME_RESTORE_FORMAT = 11
"""The first format version in which a restored cluster asks the store before it starts any volume
empty.
"""
STORE_HISTORY_FORMAT = 12
"""The first format version that records which store a backup is in, and a cluster's rivals."""
MAX_PREVIOUS_STORES = 3
MAX_RESTORE_RECORDS = 10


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
    old = state.store.location if state.store else ""
    new = store.location if store else ""
    if old != new and state.replays_with_format(STORE_HISTORY_FORMAT):
        moved = {
            name: _change_store(backups, old, new)
            for name, backups in state.backups.items()
            if name != IMAGES_BACKUP_KEY and not backups.location
        }
        state = replace(state, backups=state.backups | moved)
    return emit_event(
        replace(state, store=store), "", ClusterEventData(kind="store_set", subject=new or "none")
    )


def _change_store(backups: VolumeBackups, old: str, new: str) -> VolumeBackups:
    """Set aside the records of the backups at `old`, and bring back those at `new`. Either location
    is "" for no store.
    """
    stores = {previous.location: previous.snapshots for previous in backups.previous_stores}
    if old and backups.snapshots:
        stores[old] = backups.snapshots
    snapshots = stores.pop(new, () if old else backups.snapshots)
    previous_stores = tuple(PreviousStoreBackups(*item) for item in stores.items())
    return replace(
        backups,
        snapshots=snapshots,
        previous_stores=previous_stores[-MAX_PREVIOUS_STORES:],
        is_remote=None,
        missing=(),
    )


def record_rival_clusters(state: State, command: c.RecordRivalClusters) -> State:
    """Replace the cluster's rivals, and keep the time at which each was first noticed."""
    backups = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
    since_ms = {rival.name: rival.since_ms for rival in backups.rivals}
    rivals = (replace(r, since_ms=since_ms.get(r.name, state.time_ms)) for r in command.rivals)
    writer = tuple(sorted({*state.backup_writer, *command.address_changes}))
    state = replace(state, backup_writer=writer)
    return _put_backups(state, CLUSTER_BACKUP_KEY, replace(backups, rivals=tuple(rivals)))


def begin_backup_job(state: State, command: c.BeginBackupJob) -> State:
    """Record the start of a backup, restore or verification job.

    A volume has one job at a time, and one job per scheduled time. An implied backup is abandoned
    for any other job.
    """
    backups = state.backups.get(command.volume, VolumeBackups())
    if backups.job is not None and (command.is_implied or not backups.job.is_implied):
        raise CommandRejectedError(
            f"cannot start another backup or restore job: a {backups.job.kind} of "
            f"{describe_backup_target(command.volume)} is already in "
            "progress",
            "wait for it to finish, or end it with `mill volume cancel NAME`; check its progress "
            "with: mill volume show NAME",
        )
    if command.due_ms and command.due_ms <= backups.due_ms:
        raise CommandRejectedError(
            "cannot start the backup twice: this scheduled backup of "
            f"{describe_backup_target(command.volume)} has already started"
        )
    if command.kind == "backup" and state.drill:
        raise CommandRejectedError(
            f"cannot back up {describe_backup_target(command.volume)}: this cluster is a drill, "
            "which writes nothing to the backup store",
            "run this on the real cluster",
        )
    if command.kind == "backup" and is_volume_held(state, command.volume):
        raise CommandRejectedError(
            f"cannot start the backup: {describe_held_volume(command.volume)}",
            f"restore it with: mill volume restore {command.volume}",
        )
    if state.store and state.replays_with_format(STORE_HISTORY_FORMAT):
        old, new = (own or state.store.location for own in (backups.location, command.location))
        if old != new:  # the manifest's `to` has changed
            backups = _change_store(backups, old, new)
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
        seed_volume=command.like,
        preview=command.preview,
        by=command.by,
        is_implied=command.is_implied,
        deploy=command.deploy,
        method=command.method,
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


def requeue_backup_job(state: State, command: c.RequeueBackupJob) -> State:
    """Date a backup anew, so that the waiting migrations come before it."""
    backups = state.backups.get(command.volume, VolumeBackups())
    if backups.job is None or backups.job.id != command.job:
        raise CommandRejectedError(f"cannot repeat backup job {command.job}: it has ended")
    job = replace(backups.job, since_ms=state.time_ms, has_given_way=True)
    if command.method:
        backups = replace(
            backups,
            last_method=command.method,
            skips_long_pause=backups.skips_long_pause or job.method == "long_pause",
        )
        warnings = tuple(filter(None, (*job.warnings, command.reason)))
        job = replace(job, method=command.method, warnings=warnings, has_given_way=False)
    return _put_backups(state, command.volume, replace(backups, job=job))


def is_volume_held(state: State, volume: str) -> bool:
    """Return True if a volume waits for its data from the backup store."""
    record = state.volumes.get(volume)
    return record is not None and record.is_held


def request_volume_restores(state: State, command: c.RequestVolumeRestores) -> State:
    """Mark held volumes for the leader to restore. A volume that is no longer held is skipped."""
    for name in command.names:
        record = state.volumes.get(name)
        if record is not None and record.recovery is not None and record.is_held:
            recovery = replace(
                record.recovery,
                status="requested",
                since_ms=state.time_ms,
                error="",
                request=command.id,
                by=command.by,
            )
            state = _put_volume(state, replace(record, recovery=recovery))
    return state


def find_volume_copy(state: State, volume: str, directory: str) -> InactiveVolumeCopy | None:
    """Return the copy of a volume with this directory name, unless it is marked as deleted."""
    record = state.volumes.get(volume)
    return (
        next(
            (
                copy
                for copy in record.copies
                if copy.folder == directory and copy.reason != "deleted"
            ),
            None,
        )
        if record
        else None
    )


def find_deploy_blocking_restore(state: State, volume: str) -> str:
    """Return the id of a running deploy under which a volume's data must not change, or "".

    A deploy that has not created the volume yet may be waiting for that data.
    """
    record = state.volumes.get(volume)
    if not (record and record.node) and state.replays_with_format(NEW_VOLUME_RESTORE_FORMAT):
        return ""
    return deploy_using_volumes(state, [volume])


def activate_restored_volume(state: State, command: c.ActivateRestoredVolume) -> State:
    """Replace a volume's directory with the restored one, and stop the allocations that use the
    volume.
    """
    swapped = swap_in_restored_copy(state, command)
    return replace(swapped, allocations=_stop_allocs_using_volume(state, command.volume))


def swap_in_restored_copy(state: State, command: c.ActivateRestoredVolume) -> State:
    """Replace a volume's directory with the restored one. The caller must stop its containers."""
    backups = state.backups.get(command.volume, VolumeBackups())
    job = backups.job
    if job is None or job.id != command.job or job.kind != "restore" or job.swapped:
        raise CommandRejectedError(
            "cannot replace the volume's data with the restored copy: "
            f"{describe_backup_target(command.volume)} is not being restored by job {command.job}"
        )
    if job.cancellation:
        raise CommandRejectedError(
            f"cannot replace the volume's data: the restore was {job.cancellation.reason}"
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
    blocking_deploy = find_deploy_blocking_restore(state, record.name)
    if blocking_deploy not in ("", job.deploy, command.waiting_deploy):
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
        has_data=True,
        made_ms=command.made_ms or record.made_ms or state.time_ms,
    )
    if record.recovery is not None:
        recovery = replace(
            record.recovery,
            status="restored",
            since_ms=state.time_ms,
            error="",
            snapshot=command.backup.id if command.backup else "",
            taken_ms=command.backup.at_ms if command.backup else 0,
            is_rebuild=record.recovery.is_rebuild and record.is_held,
            is_lost=record.recovery.is_lost and record.is_held,
        )
        record = replace(record, recovery=recovery)
    backup = command.backup or next((s for s in backups.snapshots if s.id == job.snapshot), None)
    if backup or job.seed_volume:
        taken_ms = backup.at_ms if backup and not job.seed_volume else 0
        restores = (*backups.restores, RestoreRecord(state.time_ms, taken_ms, job.deploy or None))
        backups = replace(backups, restores=restores[-MAX_RESTORE_RECORDS:])
    updated = replace(
        backups,
        job=replace(job, swapped=True),
        lineage=command.line,
        made_ms=record.made_ms,
        kept_secrets=command.kept_secrets,
    )
    return _put_backups(
        replace(state, volumes=copy_mapping_with_key(state.volumes, record.name, record)),
        record.name,
        updated,
    )


def cluster_backup_lineage_id(state: State) -> str:
    """Return an id that distinguishes this cluster's backups from those of other clusters with its
    name.
    """
    return (
        f"{state.cluster}-{state.authority.cert_pem[-80:-50].hex()}"
        if state.authority
        else state.cluster
    )


def volume_data_lineage_id(state: State, volume: str) -> str:
    """Return the id of the series of backups (the lineage) that a volume adds to and prunes.

    It names this cluster even if the data came from another cluster's backup, so that no two
    clusters share a lineage. It changes when the volume starts empty.
    """
    record = state.volumes.get(volume)
    return f"{state.cluster}-{record.made_ms if record else 0}"


def restored_lineage_id(state: State, volume: str) -> str:
    """Return the lineage that a volume's current data was restored from, or ""."""
    record = state.volumes.get(volume)
    backups = state.backups.get(volume, VolumeBackups())
    return backups.lineage if record and record.made_ms == backups.made_ms else ""


def restore_lineages(state: State, volume: str) -> tuple[str, ...]:
    """Return the lineages that hold a volume's data, in the order in which a restore tries them.

    A cluster's id stands for all backups that it wrote. `NAME-` stands for all lineages that a
    cluster with that name began, because versions before 0.10.0 did not record the writer.
    """
    record = state.volumes.get(volume)
    backups = state.backups.get(volume, VolumeBackups())
    lineages = (
        volume_data_lineage_id(state, volume) if record and record.made_ms else "",
        restored_lineage_id(state, volume),
        cluster_backup_lineage_id(state),
        backups.lineage,
        *backups.previous_lineages,
        f"{state.restore.cluster}-" if state.restore and state.restore.cluster else "",
        f"{state.cluster}-",
    )
    return tuple(dict.fromkeys(filter(None, lineages)))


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
    if job.cancellation and command.error:
        # The error says nothing about the backups, and must not release a held volume.
        command = replace(command, error=job.cancellation.reason, checked="", no_backup=False)
    updated = replace(
        backups,
        job=None,
        last=replace(job, ended_ms=state.time_ms, error=command.error, warnings=command.warnings),
    )
    if command.snapshots is not None:
        limit = MAX_SNAPSHOTS_WITH_DAILY_HISTORY if command.has_daily_history else MAX_SNAPSHOTS
        updated = replace(
            updated,
            snapshots=command.snapshots
            if command.volume == IMAGES_BACKUP_KEY
            else _merge_snapshots(backups.snapshots, command.snapshots)[-limit:],
        )
    if command.checked:
        updated = replace(
            updated,
            snapshots=tuple(
                replace(
                    snapshot, verified_ms=state.time_ms, fault=command.error, is_read_back=False
                )
                if snapshot.id == command.checked
                else snapshot
                for snapshot in updated.snapshots
            ),
        )
    state = record_backup_of_deploy(state, command.volume, job, command.created)
    was_stopped = job.cancellation is not None or has_lost_its_deploy(state, job)
    if job.kind == "backup" and not (command.error and (was_stopped or command.is_error_expected)):
        updated = replace(
            updated,
            failure=command.error,
            failed_ms=state.time_ms if command.error else 0,
            failure_count=command.failure_count,
        )
    if job.kind == "backup" and not command.error and command.volume in state.volumes:
        is_manual = not (job.is_implied or job.deploy)
        skips_long_pause = backups.skips_long_pause and not is_manual
        updated = replace(updated, stored_ms=state.time_ms, skips_long_pause=skips_long_pause)
    if command.missing is not None:
        updated = replace(updated, missing=command.missing)
    if command.is_remote is not None:
        updated = replace(updated, is_remote=command.is_remote)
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
        if not command.no_backup:
            state = _discard_partial_restore(state, command.volume, job)
        state = _record_unsuccessful_recovery(state, job, command)
    if job.kind == "restore" and job.swapped and job.by:  # `by` is set from format 6 on
        for service in services_using_volumes(state, [command.volume]):
            state = record_manual_action(
                state, service, f"restore of volume {command.volume}", job.by
            )
    return emit_event(
        _put_backups(state, command.volume, updated),
        "",
        ClusterEventData(
            kind="volume_empty"
            if command.no_backup
            else _JOB_EVENT_KINDS[job.kind][bool(command.error)],
            subject=command.volume or "cluster",
            message=command.error,
            node=job.node,
            by=job.by,
        ),
    )


def _record_unsuccessful_recovery(state: State, job: BackupJob, command: c.EndBackupJob) -> State:
    """Release a held volume that has no backup. After any other failure it stays held."""
    record = state.volumes.get(command.volume)
    node = state.nodes.get(job.node)
    if record is None or record.recovery is None or not record.is_held:
        return state
    recovery = replace(record.recovery, since_ms=state.time_ms)
    if command.no_backup:
        outcome = replace(recovery, status="empty", error="") if recovery.had_data else None
    elif recovery.status == "requested" and (node is None or node.status == "down"):
        return state  # the leader tries another node
    else:
        outcome = replace(recovery, status="failed", error=command.error)
    return _put_volume(state, replace(record, recovery=outcome))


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
        node=job.node, folder=job.folder, reason="partial", since_ms=state.time_ms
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
    newest = sorted(listed, key=lambda snapshot: (snapshot.at_ms, snapshot.id))
    return tuple(
        replace(
            snapshot,
            verified_ms=recorded_by_id[snapshot.id].verified_ms,
            fault=recorded_by_id[snapshot.id].fault,
            is_read_back=recorded_by_id[snapshot.id].is_read_back,
            bytes=snapshot.bytes or recorded_by_id[snapshot.id].bytes,
        )
        if snapshot.id in recorded_by_id
        else snapshot
        for snapshot in newest
    )
