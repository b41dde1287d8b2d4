"""What a cluster backup records about volumes, and how a restore holds them for their data."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from reconciler.fsm.apply_backups import NEW_VOLUME_RESTORE_FORMAT, restore_lineages
from reconciler.fsm.apply_tasks import TASK_SUCCESS_FORMAT
from reconciler.fsm.apply_volumes import keep_volume_directory_as_old_copy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    VolumeBackups,
    VolumeRecord,
    VolumeRecovery,
    persistent_volumes,
)
from reconciler.language.spec import Volume, Workload

MAX_PREVIOUS_LINEAGES = 24
"""Each restore adds three, so this reaches back eight clusters that never made a backup."""


def volumes_to_carry(state: State) -> dict[str, VolumeRecord]:
    """Return the records that a cluster backup holds of the volumes that have or await data."""
    return {
        name: VolumeRecord(
            name=name,
            node=held.node if held else record.node,
            has_data=held.had_data if held else record.has_data,
            size_bytes=record.size_bytes,
            environment=record.environment,
            project=record.project,
        )
        for name, record in sorted(state.volumes.items())
        if ((held := record.recovery if record.is_held else None) or record.node)
        and not record.preview
    }


def backups_to_carry(state: State) -> dict[str, VolumeBackups]:
    """Return the records that a cluster backup holds of each volume's backups.

    A volume that has no backup yet gets one too, because it may be backed up before the cluster is
    again.
    """
    carried = {}
    for name in sorted({*state.backups, *volumes_to_carry(state)}):
        record = state.volumes.get(name)
        if name not in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY) and not (record and record.preview):
            line, *previous = restore_lineages(state, name)
            carried[name] = replace(
                state.backups.get(name, VolumeBackups()),
                job=None,
                last=None,
                is_remote=None,
                lineage=line,
                previous_lineages=tuple(previous[:MAX_PREVIOUS_LINEAGES]),
            )
    return carried


def hold_restored_volumes(
    state: State, cluster: str, saved: Mapping[str, VolumeRecord] | None, *, is_automatic: bool
) -> State:
    """Hold the volumes of a cluster backup that was just loaded, until their data is restored.

    `cluster` wrote the backup. `saved` are its volumes, or None before format 10. With
    `is_automatic`, the leader restores them without a further request. Without a store, nothing is
    held.

    A volume that needs no backup may have one that the cluster backup does not record. So it is
    held only until the leader has asked the store, which needs no request.
    """
    mounts = _mounts_by_volume(state)
    recorded = {
        name
        for name, backups in state.backups.items()
        if (backups.snapshots or backups.previous_stores)
        and name not in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY)
    }
    volumes = dict(state.volumes)
    all_backups = dict(state.backups)
    for name in sorted({*mounts, *(recorded if saved is None else saved)}):
        record = volumes.get(name) or VolumeRecord(name=name)
        if record.has_data and cluster == state.cluster:
            continue  # this cluster's own data, which is newer than its backups
        backups = all_backups.get(name, VolumeBackups())
        all_backups[name] = replace(
            backups,
            previous_lineages=tuple(dict.fromkeys((*backups.previous_lineages, f"{cluster}-"))),
        )
        uses = mounts.get(name, [])
        is_disposable = (
            not any(mount.backup for _, mount in uses)
            and not all(mount.needs_backup for _, mount in uses)
            and name not in recorded
        )
        if state.store is None or (
            is_disposable and not state.replays_with_format(NEW_VOLUME_RESTORE_FORMAT)
        ):
            continue
        before = (saved or {}).get(name) or _describe_from_manifest(
            name, uses, had_data=saved is None
        )
        volumes[name] = replace(
            keep_volume_directory_as_old_copy(record, "replaced", state.time_ms),
            made_ms=0,
            size_bytes=before.size_bytes,
            environment=before.environment,
            project=before.project,
            recovery=VolumeRecovery(
                status="requested" if is_automatic or is_disposable else "held",
                since_ms=state.time_ms,
                node=before.node,
                had_data=before.has_data and not is_disposable,
                is_rebuild=is_automatic and state.replays_with_format(TASK_SUCCESS_FORMAT),
            ),
        )
    return replace(state, volumes=volumes, backups=all_backups)


def _mounts_by_volume(state: State) -> dict[str, list[tuple[Workload, Volume]]]:
    specs: list[Workload | None] = [state.live_spec(name) for name in sorted(state.services)]
    specs += [state.task_specs.get(task.spec_hash) for _, task in sorted(state.tasks.items())]
    mounts: dict[str, list[tuple[Workload, Volume]]] = {}
    for spec in filter(None, specs):
        for mount in persistent_volumes(spec):
            mounts.setdefault(mount.name, []).append((spec, mount))
    return mounts


def _describe_from_manifest(
    name: str, uses: list[tuple[Workload, Volume]], *, had_data: bool
) -> VolumeRecord:
    """Return a record for a volume that the cluster backup does not describe."""
    if not uses:
        return VolumeRecord(name=name, has_data=had_data)
    spec, mount = uses[0]
    return VolumeRecord(
        name=name,
        has_data=had_data,
        size_bytes=mount.size_bytes,
        environment=spec.environment.name if spec.environment else "",
        project=spec.project_name,
    )
