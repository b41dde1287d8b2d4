"""Keep a migration and a dump of the same database apart. Pure.

A dump holds table locks while it streams to the store. A migration would queue behind them, and the
application's queries behind the migration. So the one that was requested later waits.
A deploy also waits for a restore, which would undo its migration.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from reconciler.fsm.apply_volumes import deploy_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupJob, Task, TaskChange, TaskRun, persistent_volumes
from reconciler.language.known_images import lookup_image_defaults
from reconciler.language.spec import ServiceSpec, Volume, Workload
from reconciler.plan.backups.methods import BUSY_DATABASE_FORMAT
from reconciler.plan.backups.policies import find_backup_policy
from reconciler.plan.data.upgrades import list_missing_backups
from reconciler.plan.needed_services import iter_needed_services

GIVE_WAY_AFTER_MS = 120_000
"""How long a migration waits for a scheduled dump. Most dumps end sooner, and lose no work."""


class _Migration(NamedTuple):
    """An unfinished `before` task. `id` is its deploy's, or else its run's. `missing_backups` are
    the volumes that its deploy backs up first.
    """

    id: str
    task: str
    volumes: set[str]
    requested_ms: int
    waiting_since_ms: int
    has_started: bool
    missing_backups: Sequence[str] = ()


def find_migrated_volumes(state: State, task: Task | TaskChange, deploy_id: str) -> set[str]:
    """Return the volumes whose data a task may migrate.

    If the task names no database, its address may be in a URL or a secret. All volumes of the same
    source or deploy then count.
    """
    spec = state.task_specs.get(task.spec_hash)
    if spec is None or spec.run != "before":
        return set()
    named = (spec, *iter_needed_services(state, spec, ""))
    volumes = [volume for workload in named for volume in persistent_volumes(workload)]
    if not any(map(_is_database, named)):
        deploy = state.deploys.get(deploy_id)
        deployed = {change.service for change in deploy.changes} if deploy else set()
        for name, service in state.services.items():
            is_same_source = service.owner == task.owner != "manual"
            is_same_deploy = any(revision.deploy == deploy_id for revision in service.revisions)
            if is_same_source or is_same_deploy or name in deployed:
                volumes += persistent_volumes(state.live_spec(name))
    return {volume.name for volume in volumes}


def _is_database(spec: Workload) -> bool:
    volumes = persistent_volumes(spec)
    is_known = lookup_image_defaults(spec.image).role == "database" and spec.build is None
    return any(map(_is_dumped, volumes)) or (
        is_known and isinstance(spec, ServiceSpec) and any(volumes)
    )


def describe_wait_for_dump(state: State, deploy_or_run: str) -> str:
    """Say which dump the migration of a deploy or run must wait for, or return ""."""
    for migration, volume, job in _iter_waits(state):
        if migration.id == deploy_or_run:
            limit = "until it ends"
            if _can_give_way(job):
                limit = f"for at most {GIVE_WAY_AFTER_MS // 60_000} minutes"
            return (
                f"{migration.task} waits for the backup of volume {volume} {limit}, because a "
                f"migration during a dump would block queries; see: mill volume show {volume}"
            )
    return ""


def describe_wait_of_deploy(state: State, deploy_id: str) -> str:
    """Say which dump or restore a deploy must wait for before it starts anything, or return ""."""
    for volume in state.backups:
        if task := _find_task_behind_restore(state, deploy_id, volume):
            return (
                f"{task} waits for the restore of volume {volume}, which would undo "
                f"the migration. To deploy now, run `mill cancel {deploy_id}`, and deploy "
                f"without that task. For the progress, see: mill volume show {volume}"
            )
    return describe_wait_for_dump(state, deploy_id)


def _find_task_behind_restore(state: State, deploy_id: str, volume: str) -> str:
    job = state.backups[volume].job
    if job is None or job.kind != "restore" or _has_runs(state, deploy_id):
        return ""
    if deploy_using_volumes(state, [volume]) == deploy_id and (
        job.swapped or not state.all_nodes_support_format(BUSY_DATABASE_FORMAT)
    ):
        return ""  # the restore waits for this deploy
    migrations = (item for item in _iter_migrations(state) if item.id == deploy_id)
    return next((item.task for item in migrations if volume in item.volumes), "")


def _has_runs(state: State, deploy_id: str) -> bool:
    return any(run.deploy == deploy_id for run in state.runs.values())


def find_deploy_waiting_for_restore(state: State, volume: str) -> str:
    """Return the deploy that changes a volume's service, but lets its restore go first, or ""."""
    deploy = state.deploys.get(deploy_using_volumes(state, [volume]))
    if deploy is None or not deploy.waiting_since_ms:
        return ""
    return deploy.id if _find_task_behind_restore(state, deploy.id, volume) else ""


def is_being_migrated(state: State, volume: str) -> bool:
    """Return True from the start of a deploy's first migration of a volume to the end of its last.

    A restore in between would leave the later ones with data that lacks the earlier ones.
    """
    return any(
        volume in migration.volumes and (migration.has_started or _has_runs(state, migration.id))
        for migration in _iter_migrations(state)
    )


def describe_run_wait_for_dump(state: State, run: TaskRun) -> str:
    """Say which dump a run must wait for, or return ""."""
    if run.status != "pending" or not (run.deploy or _find_migration_task(state, run)):
        return ""
    return describe_wait_for_dump(state, run.deploy or run.id)


def find_migration_ahead_of_dump(state: State, volume: str, job: BackupJob) -> str:
    """Return the task that a dump must wait for, or ""."""
    for migration in _iter_migrations(state):
        if volume in migration.volumes and _goes_first(migration, volume, job):
            return migration.task
    return ""


def must_dump_give_way(state: State, volume: str, now_ms: int) -> bool:
    """Return True if a migration has waited long enough for this volume's scheduled dump."""
    return any(
        name == volume
        and _can_give_way(job)
        and 0 < migration.waiting_since_ms <= now_ms - GIVE_WAY_AFTER_MS
        for migration, name, job in _iter_waits(state)
    )


def _is_dumped(volume: Volume) -> bool:
    return volume.backup is not None and bool(volume.backup.dump or volume.backup.command)


def _goes_first(migration: _Migration, volume: str, job: BackupJob) -> bool:
    if migration.missing_backups and (job.deploy or volume in migration.missing_backups):
        return False  # its deploy may be waiting for this job
    return migration.has_started or migration.requested_ms < job.since_ms


def _can_give_way(job: BackupJob) -> bool:
    is_automatic = bool(job.due_ms) or job.is_implied
    return is_automatic and not job.has_given_way


def _iter_waits(state: State) -> Iterator[tuple[_Migration, str, BackupJob]]:
    for volume, backups in state.backups.items():
        job = backups.job
        if job is None or job.kind != "backup" or not _may_hold_locks(state, volume, job):
            continue
        for migration in _iter_migrations(state):
            if volume in migration.volumes and not _goes_first(migration, volume, job):
                yield migration, volume, job


def _may_hold_locks(state: State, volume: str, job: BackupJob) -> bool:
    """Return True if a volume's backup is a dump, and has a container to run in."""
    policy = find_backup_policy(state, volume) if volume in state.volumes else None
    if policy is None or not (_is_dumped(policy.volume) or job.method == "dump"):
        return False
    allocs = state.active_allocs_of_service(policy.service)
    return any(alloc.live and alloc.status in ("running", "healthy") for alloc in allocs)


def _find_migration_task(state: State, run: TaskRun) -> Task | None:
    """Return the `before` task that a run repeats. A user's shell must not hold up backups."""
    task = state.tasks.get(run.name)
    spec = state.task_specs.get(task.spec_hash) if task else None
    return task if spec and spec.run == "before" and not run.terminal else None


def _iter_migrations(state: State) -> Iterator[_Migration]:
    """Yield the unfinished migrations. Those of a deploy count from its start, so that no dump
    comes between two of them.
    """
    runs: dict[tuple[str, str], TaskRun] = {}
    for run in state.runs.values():
        if run.deploy:
            runs[run.deploy, run.name] = run
        elif not run.has_ended and (task := _find_migration_task(state, run)):
            volumes = find_migrated_volumes(state, task, task.deploy)
            since_ms = run.scheduled_ms
            yield _Migration(run.id, run.name, volumes, since_ms, since_ms, bool(run.started_ms))
    for deploy in state.running_deploys():
        for change in deploy.tasks:
            last_run = runs.get((deploy.id, change.task))
            if change.run != "before" or (last_run and last_run.has_succeeded):
                continue
            yield _Migration(
                deploy.id,
                change.task,
                find_migrated_volumes(state, change, deploy.id),
                deploy.started_ms,
                last_run.scheduled_ms if last_run else deploy.waiting_since_ms,
                bool(last_run and last_run.started_ms),
                list_missing_backups(state, deploy),
            )
