"""Warnings for a restore that may bring back an old password or an old schema."""

from __future__ import annotations

from reconciler.fsm.apply_backups import find_volume_copy
from reconciler.fsm.apply_tasks import runs_of_workload
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.spec import ServiceAddressRef, TaskSpec
from reconciler.plan.dump_warnings import restore_keeps_own_passwords
from reconciler.plan.restored_passwords import find_outdated_passwords
from reconciler.util.clock import format_rfc3339


def list_differences_from_backup(state: State, volume: str) -> tuple[str, ...]:
    """Return the warnings of a volume's last job, if that was a restore."""
    job = state.backups.get(volume, VolumeBackups()).last
    return job.warnings if job and job.kind == "restore" else ()


def warn_about_secrets_newer_than_backup(
    state: State, volume: str, snapshot: str = ""
) -> tuple[str, ...]:
    """Return a warning for each secret of the volume's services, and each password of their
    clients, that is newer than the backup.

    `snapshot` is a prefix of a backup's id, the directory of an older copy, or "" for the newest
    backup. A backup that the cluster has not listed has no known time, and gives no warning.
    """
    taken_ms = _backup_time_ms(state, volume, snapshot)
    if not taken_ms:
        return ()
    revisions = filter(None, map(state.live_revision, services_using_volumes(state, [volume])))
    names = {pin.name for revision in revisions for pin in revision.secrets}
    if restore_keeps_own_passwords(state, volume, snapshot):
        names.clear()
    names.update(find_outdated_passwords(state, volume, snapshot, taken_ms))
    return tuple(
        f"secret {name} was set at {format_rfc3339(set_ms)[:19]}Z, after this backup "
        f"({format_rfc3339(taken_ms)[:19]}Z). If the data stores that value, as a database stores "
        "its "
        "passwords, the restore brings the old value back: change it there again afterwards"
        for name in sorted(names & state.secrets.keys())
        if (set_ms := state.secrets[name].versions[-1].at_ms) > taken_ms
    )


def warn_about_migrations_newer_than_data(
    state: State, volume: str, snapshot: str = "", *, is_seeded: bool = False
) -> tuple[str, ...]:
    """Return a warning for each `run = "before"` task that restored data may not have seen.

    These are the tasks deployed since the backup, or all of them if the backup is from another
    volume or its time is unknown.
    """
    taken_ms = 0 if is_seeded else _backup_time_ms(state, volume, snapshot)
    return tuple(
        f"the restored data may have an older schema than the running code, and a restore does not "
        f"run task {name}; if that task migrates this data, run: mill run {name}"
        for name in find_migrations_newer_than(state, volume, taken_ms)
        if is_seeded or not _will_rebuild_run(state, volume, name, taken_ms)
    )


def _will_rebuild_run(state: State, volume: str, name: str, taken_ms: int) -> bool:
    """Return True if a rebuild runs the task for this volume, so that a user must not do so too."""
    task, record = state.tasks[name], state.volumes.get(volume)
    return (
        bool(record and record.recovery and record.recovery.is_rebuild)
        and 0 < taken_ms < task.succeeded_ms
        and not any(run.has_ended for run in runs_of_workload(state, name))
        and not set(services_using_volumes(state, [volume])).isdisjoint(
            state.task_specs[task.spec_hash].depends_on
        )
    )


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
        and (task.owner in sources or task.deploy in deploys or services & _named_services(spec))
    ]


def _named_services(spec: TaskSpec) -> set[str]:
    parts = (part for variable in spec.env for part in variable.value)
    return {*spec.depends_on, *(p.service for p in parts if isinstance(p, ServiceAddressRef))}


def _backup_time_ms(state: State, volume: str, snapshot: str) -> int:
    copy = find_volume_copy(state, volume, snapshot)
    return (
        copy.since_ms
        if copy
        else max(
            (
                backup.at_ms
                for backup in state.backups.get(volume, VolumeBackups()).snapshots
                if backup.id.startswith(snapshot)
            ),
            default=0,
        )
    )
