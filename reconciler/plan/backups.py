"""Determine which volumes to back up, and find failed or overdue backups. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from reconciler.fsm.apply_backups import restored_lineage_id
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.backup_contents import images_to_back_up
from reconciler.fsm.images import (
    find_workloads_without_image,
    is_image_awaiting_restore,
    strip_cluster_registry_prefix,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupSnapshot,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.backups import RestoreMethod, infer_restore_method
from reconciler.language.spec import ServiceSpec, Volume, VolumeBackupSpec
from reconciler.plan.backup_needs import IMPLIED_BACKUP_FORMAT, mounts_by_volume, needs_backup
from reconciler.plan.backup_retention import DAY_MS
from reconciler.plan.tasks import latest_due_time_ms
from reconciler.util.containment import contain

BACKUP_GRACE_PERIOD_MS = 2 * 3600 * 1000
"""How long after its due time a backup may take before it counts as overdue."""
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


def missing_backup_store_warnings(specs: Iterable[ServiceSpec], state: State) -> Iterator[str]:
    """Yield a warning for each volume of `specs` that has a backup schedule although the cluster
    has no backup location.
    """
    if state.store is None:
        for name in sorted(
            {
                volume.name
                for spec in specs
                for volume in persistent_volumes(spec)
                if volume.backup and volume.backup.schedule
            }
        ):
            yield f"volume {name} will not be backed up: {NO_STORE_MESSAGE}; {NO_STORE_HINT}"


class BackupProblem(NamedTuple):
    """A failed, overdue or missing backup.

    `volume` is "" for the backup of the cluster state. `impact` describes what a disk failure would
    lose now.
    """

    volume: str
    text: str
    since_ms: int = 0
    failed: bool = False
    impact: str = ""


def find_backup_problems(state: State, now_ms: int) -> Iterator[BackupProblem]:
    """Yield a problem for each backup that failed, is overdue or has no configured
    backup location.
    """
    if state.drill:
        return
    cluster_backups = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
    if cluster_backups.failure and state.store is not None:
        yield BackupProblem(
            CLUSTER_BACKUP_KEY,
            "the backup of the cluster state has been failing since "
            f"{format_time(cluster_backups.failed_ms)}: {cluster_backups.failure}",
            cluster_backups.failed_ms,
            failed=True,
        )
    images = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups())
    if images.failure and state.store is not None:
        yield BackupProblem(
            IMAGES_BACKUP_KEY,
            "the backup of images stored only in this cluster has been failing "
            f"since {format_time(images.failed_ms)}: {images.failure}",
            images.failed_ms,
            failed=True,
            impact=_describe_image_loss(workloads_whose_image_has_no_backup(state)),
        )
    scheduled = scheduled_backup_policies(state)
    nightly = find_nightly_backups(state)
    for name in find_volumes_to_back_up_in_new_store(state):
        backups = state.backups[name]
        if backups.failure and name not in scheduled and name not in nightly:
            yield BackupProblem(
                name,
                f"volume {name} has no backup in the new store: {backups.failure}",
                backups.failed_ms,
                failed=True,
                impact=f"all data in {name}, if the cluster is rebuilt from this store",
            )
    for name in (*scheduled, *nightly):
        with contain("volume", name):
            backups = state.backups.get(name, VolumeBackups())
            policy = scheduled.get(name)
            if state.store is None:
                yield BackupProblem(
                    name,
                    f"volume {name} is not backed up: {NO_STORE_MESSAGE}; {NO_STORE_HINT}",
                    impact=_describe_data_loss(name, backups),
                )
            elif backups.failure:
                yield BackupProblem(
                    name,
                    f"the backup of volume {name} failed at {format_time(backups.failed_ms)}: "
                    f"{backups.failure}",
                    backups.failed_ms,
                    failed=True,
                    impact=_describe_data_loss(name, backups),
                )
            elif policy and (due_ms := _missed_due_ms(state, name, policy, backups, now_ms)):
                yield describe_missed_backup(state, name, due_ms)


def describe_missed_backup(state: State, name: str, due_ms: int) -> BackupProblem:
    """Return the problem of a backup that has not started since `due_ms`."""
    backups = state.backups.get(name, VolumeBackups())
    last = "it has never been backed up"
    if newest := backups.newest_snapshot:
        last = f"the last backup is from {format_time(newest.at_ms)}"
    return BackupProblem(
        name,
        f"the backup of volume {name} was due at {format_time(due_ms)}; {last}",
        due_ms,
        impact=_describe_data_loss(name, backups),
    )


def _describe_data_loss(name: str, backups: VolumeBackups) -> str:
    if newest := backups.newest_snapshot:
        return f"data written to {name} since {format_time(newest.at_ms)}, if its disk fails"
    return f"all data in {name}, if its disk fails"


def _missed_due_ms(
    state: State, name: str, policy: VolumeBackupPolicy, backups: VolumeBackups, now_ms: int
) -> int:
    """Return the time of a scheduled backup that has not started although its grace period is over,
    or 0 if none was missed.
    """
    record = state.volumes.get(name)
    if record is None or not record.has_data:
        return 0
    done_ms = max(
        record.made_ms,
        backups.due_ms,
        backups.newest_snapshot.at_ms if backups.newest_snapshot else 0,
    )
    return latest_due_time_ms(
        policy.backup.schedule, policy.backup.timezone, done_ms, now_ms - BACKUP_GRACE_PERIOD_MS
    )


def workloads_whose_image_has_no_backup(state: State) -> list[str]:
    """Return the services and tasks whose image exists only in this cluster and has no backup."""
    required = set(images_to_back_up(state))
    backed_up = (
        {
            snapshot.id
            for snapshot in state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).snapshots
        }
        if state.store
        else set()
    )
    live = [
        (name, revision.digest)
        for name, service in state.services.items()
        if (revision := service.find_revision(service.live))
    ]
    return sorted(
        name
        for name, digest in (*live, *((name, task.digest) for name, task in state.tasks.items()))
        if digest in required - backed_up
    )


def _describe_image_loss(names: list[str]) -> str:
    return f"{', '.join(names)} could not be restarted if all nodes were lost" if names else ""


def services_awaiting_image_restore(state: State) -> dict[str, str]:
    """Map each service whose image is being restored from a backup to the last restore error, or
    "".
    """
    last = state.backups.get(IMAGES_BACKUP_KEY, VolumeBackups()).last
    error = last.error if last and last.kind == "restore" else ""
    return {
        name: error
        for name, service in sorted(state.services.items())
        if (revision := service.find_revision(service.live))
        and is_image_awaiting_restore(state, revision.digest)
    }


def missing_image_hints(state: State) -> dict[str, str]:
    """Map each workload that cannot start, because no backup has its image, to a hint on how to
    recover it.
    """
    hints = {}
    for name, workload in find_workloads_without_image(state).items():
        source = state.sources.get(workload.source)
        redeploy_command = (
            "mill deploy (in the directory of its manifest)"
            if source is None
            else f"mill git resume {source.name}"
            if source.is_suspended
            else f"mill git sync {source.name}"
        )
        hints[name] = (
            f"rebuild it with: {redeploy_command}"
            if workload.spec.build
            else f"push it again: mill push {strip_cluster_registry_prefix(workload.spec.image)}, "
            "then "
            f"{redeploy_command}"
        )
    return hints


def format_time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"


def backup_schedule_start_ms(state: State, name: str) -> int:
    """Return the time from which to look for a volume's next scheduled backup: its creation or its
    last scheduled backup, whichever is later.
    """
    record = state.volumes.get(name)
    backups = state.backups.get(name, VolumeBackups())
    return max(backups.due_ms, record.made_ms if record else 0)
