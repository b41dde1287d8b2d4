"""Find the backups that have failed, are overdue, or are missing from the store. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.spec import ServiceSpec, VolumeBackupSpec
from reconciler.plan.backups.images import workloads_whose_image_has_no_backup
from reconciler.plan.backups.policies import (
    NO_STORE_HINT,
    NO_STORE_MESSAGE,
    VolumeBackupPolicy,
    find_backup_policy,
    find_nightly_backups,
    find_volumes_to_back_up_in_new_store,
    scheduled_backup_policies,
)
from reconciler.plan.backups.retention import DAY_MS
from reconciler.plan.backups.schedule import NIGHTLY_SCHEDULE, find_missed_night_ms, find_obstacle
from reconciler.plan.backups.verification import find_backup_to_spare, find_recorded_surplus
from reconciler.plan.tasks import latest_due_time_ms, next_due_time_ms
from reconciler.util.containment import contain

BACKUP_GRACE_PERIOD_MS = 2 * 3600 * 1000
"""How long after its due time a backup may take before it counts as overdue."""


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
            elif problem := _find_stale_backup(
                state, name, policy.backup if policy else nightly[name], now_ms
            ) or (None if policy else _find_blocked_night(state, name, nightly[name], now_ms)):
                yield problem


def _find_stale_backup(
    state: State, name: str, settings: VolumeBackupSpec, now_ms: int
) -> BackupProblem | None:
    """Return a problem if a running service's volume has missed two backups and the grace period.

    This judges only the newest result, so it covers every cause, also a job that never ends.
    """
    record = state.volumes.get(name)
    services = services_using_volumes(state, [name])
    starts = [_find_running_since_ms(state, service, name) for service in services]
    starts_ms = [start_ms for start_ms in starts if start_ms is not None]
    if record is None or not record.has_data or state.store is None or not starts_ms:
        return None
    backups = state.backups.get(name, VolumeBackups())
    due_ms = max(
        record.made_ms,
        min(starts_ms),
        backups.stored_ms,
        backups.newest_snapshot.at_ms if backups.newest_snapshot else state.store.at_ms,
        0 if settings.schedule else state.new_defaults_ms,
    )
    schedule = settings.schedule or NIGHTLY_SCHEDULE
    first_ms = next_due_time_ms(schedule, settings.timezone, due_ms)
    second_ms = first_ms and next_due_time_ms(schedule, settings.timezone, first_ms)
    if not second_ms or now_ms < second_ms + BACKUP_GRACE_PERIOD_MS:
        return None
    problem = describe_missed_backup(state, name, first_ms)
    if job := backups.job:
        reason = (
            f"a {job.kind} has been in progress since {format_time(job.since_ms)}; if it is stuck, "
            f"run: mill volume cancel {name}"
        )
    else:
        reason = find_obstacle(state, name, settings)
    return problem._replace(text="; ".join(filter(None, (problem.text, reason))))


def _find_running_since_ms(state: State, service: str, volume: str) -> int | None:
    """Return since when a service has run with a volume's schedule: 0 if for as long as is known,
    and None if it is scaled to zero.
    """

    def describe(spec: ServiceSpec | None) -> object:
        mounts = (mount for mount in persistent_volumes(spec) if mount.name == volume)
        backups = ((mount.needs_backup, mount.backup or VolumeBackupSpec()) for mount in mounts)
        is_running = spec is not None and state.desired_replicas(spec) > 0
        return is_running and [(needs, item.schedule, item.is_manual) for needs, item in backups]

    live = state.live_revision(service)
    if live is None or not (current := describe(state.live_spec(service))):
        return None
    since_ms = live.at_ms
    for revision in sorted(state.services[service].revisions, key=lambda item: -item.number):
        if revision.number < live.number:
            if describe(state.specs.get(revision.spec_hash)) != current:
                return since_ms
            since_ms = revision.at_ms
    return 0


def find_missing_backups(state: State, volume: str, listed: Collection[str]) -> tuple[str, ...]:
    """Return the backups that the store should have, but that are not among its `listed` ones."""
    backups = state.backups[volume]
    own = [item.id for item in backups.snapshots if not item.is_other_lineage]
    if not {item.id for item in backups.snapshots}.issuperset(listed):
        return ()  # a job whose result was lost may have pruned them
    surplus = find_recorded_surplus(state, volume) - {find_backup_to_spare(state, volume)}
    return tuple(item for item in own if item not in listed and item not in surplus)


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


def _describe_image_loss(names: list[str]) -> str:
    return f"{', '.join(names)} could not be restarted if all nodes were lost" if names else ""


def format_time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M} UTC"


def _find_blocked_night(
    state: State, name: str, settings: VolumeBackupSpec, now_ms: int
) -> BackupProblem | None:
    """Return a problem if a nightly backup could not start for a whole day.

    Waiting behind the node's other nightly backups is none, and neither is a dump of a service
    that was scaled to zero.
    """
    jobs = (backups.job for backups in state.backups.values())
    if any(job and job.is_implied and job.node == state.volumes[name].node for job in jobs):
        return None
    due_ms = find_missed_night_ms(state, name, settings, now_ms - DAY_MS)
    obstacle = find_obstacle(state, name, settings) if due_ms else ""
    if not obstacle or _is_scaled_to_zero(state, name):
        return None
    problem = describe_missed_backup(state, name, due_ms)
    return problem._replace(text=f"{problem.text}; {obstacle}")


def _is_scaled_to_zero(state: State, volume: str) -> bool:
    policy = find_backup_policy(state, volume)
    spec = state.live_spec(policy.service) if policy else None
    return spec is not None and not spec.replicas
