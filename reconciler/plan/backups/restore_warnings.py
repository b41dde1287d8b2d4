"""Warnings for a restore that may bring back an old password, an old schema or torn files."""

from __future__ import annotations

from collections.abc import Iterator, Set

from reconciler.fsm.apply_backups import find_volume_copy
from reconciler.fsm.apply_tasks import runs_of_workload
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import ServiceAddressRef, TaskSpec
from reconciler.plan.backups.policies import find_backup, find_backup_policy
from reconciler.plan.backups.restored_passwords import list_secrets_of_data, list_unapplied_secrets
from reconciler.plan.backups.undone_migrations import list_task_volumes
from reconciler.util.clock import format_rfc3339


def list_differences_from_backup(state: State, volume: str) -> tuple[str, ...]:
    """Return the warnings of a volume's last job, if that was a restore."""
    job = state.backups.get(volume, VolumeBackups()).last
    return job.warnings if job and job.kind == "restore" else ()


def warn_about_secrets_newer_than_backup(
    state: State,
    volume: str,
    snapshot: str = "",
    kept: Set[str] = frozenset(),
    from_volume: str = "",
) -> tuple[str, ...]:
    """Return a warning for each secret that is newer than the backup, and that the data may hold.

    `snapshot` is a prefix of a backup's id, the directory of an older copy, or "" for the newest
    backup, of `from_volume` if that is given. A backup that the cluster has not listed has no known
    time, and gives no warning. The secrets in `kept` need none.
    """
    taken_ms = _backup_time_ms(state, from_volume or volume, snapshot)
    if not taken_ms:
        return ()
    backup = find_backup(state, from_volume or volume, snapshot)
    unapplied = list_unapplied_secrets(state, volume) if backup and backup.dump else set()
    warnings = []
    for name in sorted(list_secrets_of_data(state, volume) - kept):
        set_ms = state.secrets[name].versions[-1].at_ms
        if set_ms > taken_ms:
            when = f"after this backup ({format_rfc3339(taken_ms)[:19]}Z)"
        elif name in unapplied:
            when = "after the database started, and this dump has no accounts"
        else:
            continue
        warnings.append(
            f"secret {name} was set at {format_rfc3339(set_ms)[:19]}Z, {when}. If the data stores "
            "that value, as a database stores its passwords, the restore brings the old value "
            "back: change it there again afterwards"
        )
    return tuple(warnings)


def warn_about_restored_data(
    state: State,
    volume: str,
    snapshot: str = "",
    *,
    is_seeded: bool = False,
    is_recovered: bool = False,
) -> tuple[str, ...]:
    """Return a warning if a backup is unpaused, and one for each `run = "before"` task that it may
    not have seen.

    These are the tasks deployed since the backup, or all of them if the backup is from another
    volume or its time is unknown. `is_recovered`: a held volume has just got this backup.
    """
    taken_ms = 0 if is_seeded else _backup_time_ms(state, volume, snapshot)
    warnings = [] if is_seeded else list(warn_about_unpaused_backup(state, volume, snapshot))
    for name in find_migrations_newer_than(state, volume, taken_ms):
        task = state.tasks[name]
        advice = "if that task migrates this data, run"
        volumes = list_task_volumes(state, state.task_specs[task.spec_hash])
        if taken_ms < task.succeeded_ms and volume in volumes:
            if taken_ms and _does_recovery_run(state, volume, name, is_recovered=is_recovered):
                continue
            advice = "the next `mill deploy` runs it, and a commit does not. To run it now"
        warnings.append(
            "the restored data may have an older schema than the running code, and a restore does "
            f"not run task {name}; {advice}: mill run {name}"
        )
    return tuple(warnings)


def _does_recovery_run(state: State, volume: str, name: str, *, is_recovered: bool) -> bool:
    """Return True if a lost volume's return runs the task, so that a user must not do so too."""
    record = state.volumes.get(volume)
    if record is None or (recovery := record.recovery) is None:
        return False
    if recovery.is_lost:
        return record.is_held or is_recovered
    return recovery.is_rebuild and not any(run.has_ended for run in runs_of_workload(state, name))


def warn_about_unpaused_backup(state: State, volume: str, snapshot: str) -> Iterator[str]:
    """Yield a warning if a backup is an unpaused copy that the manifest has not asked for."""
    backup = find_backup(state, volume, snapshot)
    policy = find_backup_policy(state, volume)
    if backup is None or not backup.is_unpaused or (policy and not policy.backup.pause):
        return
    warning = f"backup {backup.id} is unpaused, so a database in it may be damaged"
    for item in reversed(state.backups[volume].snapshots):
        if not (item.is_unpaused or item.is_other_lineage or item.fault):
            warning += (
                f"; to restore the paused one of {format_rfc3339(item.at_ms)[:19]}Z instead, run: "
                f"mill volume restore {volume} --at {item.id}"
            )
            break
    yield warning


def find_migrations_newer_than(state: State, volume: str, taken_ms: int) -> list[str]:
    """Return the `run = "before"` tasks of a volume deployed or run after `taken_ms`."""
    return [
        name
        for name in _find_migration_tasks(state, volume)
        if max(state.tasks[name].at_ms, state.tasks[name].succeeded_ms) > taken_ms
    ]


def _find_migration_tasks(state: State, volume: str) -> list[str]:
    """Return the `run = "before"` tasks that name one of the volume's services, or that have the
    same source or deploy, because a task's address of the database may be in a secret.
    """
    services = set(services_using_volumes(state, [volume]))
    sources = {state.services[name].owner for name in services & state.services.keys()} - {"manual"}
    deploys = {revision.deploy for revision in map(state.live_revision, services) if revision}
    return [
        name
        for name, task in sorted(state.tasks.items())
        if (spec := state.task_specs.get(task.spec_hash)) is not None
        and spec.run == "before"
        and (
            task.owner in sources
            or task.deploy in deploys
            or services & _named_services(spec)
            or volume in list_task_volumes(state, spec)
        )
    ]


def _named_services(spec: TaskSpec) -> set[str]:
    parts = (part for variable in spec.env for part in variable.value)
    return {*spec.depends_on, *(p.service for p in parts if isinstance(p, ServiceAddressRef))}


def _backup_time_ms(state: State, volume: str, snapshot: str) -> int:
    copy = find_volume_copy(state, volume, snapshot)
    if copy:
        return copy.since_ms
    backup = find_backup(state, volume, snapshot)
    return backup.at_ms if backup else 0
