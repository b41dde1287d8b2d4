"""Determine which volumes to back up, with which settings, and where their backups are. Pure."""

from __future__ import annotations

from typing import NamedTuple

from reconciler.fsm.apply_backups import restored_lineage_id
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupSnapshot,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.backups import RestoreMethod, infer_restore_method
from reconciler.language.spec import Volume, VolumeBackupSpec
from reconciler.plan.backups.needs import IMPLIED_BACKUP_FORMAT, mounts_by_volume, needs_backup
from reconciler.plan.backups.retention import DAY_MS

NO_STORE_MESSAGE = "no backup location is configured"
NO_STORE_HINT = "set one with: mill volume store LOCATION"


class VolumeBackupPolicy(NamedTuple):
    """The backup settings of a volume, together with the volume and the running service that
    declares it. `deploy` is set if the service does not run with the volume until that deploy ends.
    """

    service: str
    volume: Volume
    backup: VolumeBackupSpec
    deploy: str = ""

    @property
    def restore_method(self) -> RestoreMethod:
        """The command or file through which the volume's dump is restored."""
        if self.backup.restore_command or self.backup.restore_file:
            return RestoreMethod(self.backup.restore_command, self.backup.restore_file)
        return infer_restore_method(self.backup.command) or RestoreMethod()


def find_backup(state: State, volume: str, snapshot: str = "") -> BackupSnapshot | None:
    """Return the listed backup whose id starts with `snapshot`, or for "" the one that a restore
    uses by default.
    """
    backups = state.backups.get(volume, VolumeBackups())
    if not snapshot and backups.newest_snapshot:
        return backups.newest_snapshot
    matches = (item for item in backups.snapshots if item.id.startswith(snapshot))
    return max(matches, key=lambda item: item.at_ms, default=None)


def find_backup_policy(state: State, name: str) -> VolumeBackupPolicy | None:
    """Return a volume's backup policy from the first service that configures one, or else from the
    first service that uses the volume. Return None if no service uses it.
    """
    policies = [
        VolumeBackupPolicy(service, volume, volume.backup or VolumeBackupSpec())
        for service in sorted(state.services)
        for volume in persistent_volumes(state.live_spec(service))
        if volume.name == name
    ]
    return next(
        (policy for policy in policies if policy.volume.backup), policies[0] if policies else None
    )


def find_backup_policy_in_deploys(state: State, name: str) -> VolumeBackupPolicy | None:
    """Return the backup policy that a running deploy declares for a volume, if one does."""
    policies = (
        VolumeBackupPolicy(change.service, volume, volume.backup, deploy.id)
        for deploy in state.running_deploys()
        for change in deploy.changes
        if change.action != "unchanged"
        for volume in persistent_volumes(state.specs.get(change.spec_hash))
        if volume.name == name and volume.backup
    )
    return next(policies, None)


def unhealthy_services_using_volume(state: State, volume: str) -> list[str]:
    """Return the services that use a volume and have fewer healthy replicas than they should."""
    unhealthy = []
    for name in services_using_volumes(state, [volume]):
        spec = state.live_spec(name)
        healthy_count = sum(
            alloc.live and alloc.status == "healthy"
            for alloc in state.active_allocs_of_service(name)
        )
        if spec is not None and healthy_count < spec.replicas:
            unhealthy.append(name)
    return unhealthy


def find_backup_location(state: State, volume: str) -> tuple[str, str]:
    """Return a volume's own backup location and its secret; both are "" for the cluster's store."""
    policy = find_backup_policy(state, volume)
    if policy is not None:
        return policy.backup.to, policy.backup.secret
    backups = state.backups.get(volume, VolumeBackups())
    return backups.location, backups.secret


def restorable_volumes(state: State) -> list[str]:
    """Return the names of the volumes that are held, or have a backup or a backup configuration."""
    configured = {
        volume.name
        for service in state.services
        for volume in persistent_volumes(state.live_spec(service))
        if volume.backup
    }
    return sorted(
        configured
        | {name for name, record in state.volumes.items() if record.is_held}
        | {
            name
            for name, backups in state.backups.items()
            if name not in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY) and backups.snapshots
        }
    )


def scheduled_backup_policies(state: State) -> dict[str, VolumeBackupPolicy]:
    """Return the policies of all volumes that have a backup schedule, by volume name."""
    names = {
        volume.name
        for service in state.services
        for volume in persistent_volumes(state.live_spec(service))
        if volume.backup and volume.backup.schedule
    }
    policies = {name: find_backup_policy(state, name) for name in sorted(names)}
    return {name: policy for name, policy in policies.items() if policy and policy.backup.schedule}


def find_unscheduled_volumes(state: State) -> dict[str, VolumeBackupSpec]:
    """Return the settings of each volume in use whose manifest leaves the schedule to mill."""
    settings = {}
    for name, mounts in sorted(mounts_by_volume(state).items()) if state.volumes else ():
        record = state.volumes.get(name)
        backup = next((mount.backup for mount in mounts if mount.backup), VolumeBackupSpec())
        is_stated = backup.schedule or backup.is_manual
        if record and record.node and needs_backup(record, mounts) and not is_stated:
            settings[name] = backup
    return settings


def find_nightly_backups(state: State) -> dict[str, VolumeBackupSpec]:
    """Return the settings of each volume that is backed up nightly without a `schedule`."""
    if state.store is None or not state.all_nodes_support_format(IMPLIED_BACKUP_FORMAT):
        return {}
    return find_unscheduled_volumes(state)


def list_volumes_that_lack_a_store(state: State, now_ms: int) -> list[str]:
    """Return the volumes that a store would get nightly backups of, once they are a day old.

    A younger volume may be only a first try.
    """
    if state.store is not None or state.drill:
        return []
    records = (state.volumes[name] for name in find_unscheduled_volumes(state))
    return [item.name for item in records if item.has_data and now_ms - item.made_ms >= DAY_MS]


def find_backup_in_previous_store(backups: VolumeBackups) -> tuple[str, BackupSnapshot] | None:
    """Return the location and record of a volume's newest backup, if only previous stores have
    any.
    """
    candidates = (
        (previous.location, snapshot)
        for previous in (() if backups.newest_snapshot else backups.previous_stores)
        for snapshot in previous.snapshots
        if not snapshot.is_other_lineage
    )
    return max(candidates, key=lambda candidate: candidate[1].at_ms, default=None)


def find_volumes_to_back_up_in_new_store(state: State) -> list[str]:
    """Return the volumes whose current data has backups only in a previous store.

    A volume that has started empty since is left out, so that its data displaces no backup.
    """
    return [
        name
        for name, record in sorted(state.volumes.items() if state.store else ())
        if record.node
        and (previous := find_backup_in_previous_store(state.backups.get(name, VolumeBackups())))
        and (previous[1].at_ms >= record.made_ms or restored_lineage_id(state, name))
        and not find_backup_location(state, name)[0]
    ]
