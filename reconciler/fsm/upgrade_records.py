"""The effects of deploys, runs and backup jobs on the records of upgrades."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.fsm.apply_helpers import copy_mapping_with_key
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BackupJob,
    Deploy,
    KeptTaskVersion,
    Service,
    ServiceChange,
    UpgradeBackup,
    UpgradeRecord,
    persistent_volumes,
)
from reconciler.language.spec import Workload

MANIFEST_ORIGINS = ("git", "manual")
"""The kinds of deploys that take their images from a manifest. The others return to known ones."""


def list_upgrades_after_commit(
    state: State, service: Service, deploy: Deploy, change: ServiceChange
) -> tuple[UpgradeRecord, ...]:
    """Return a service's upgrades once `change` is live.

    Removing the `upgrade` block releases the backups, unless the service returns to an old image,
    as after the revert of the commit that added the block. Those of implied upgrades stay until
    the service is built, or has neither a volume nor the dependency whose database they hold.
    """
    if not service.upgrades:
        return ()
    is_downgrade = any(record.old_digest == change.digest for record in service.upgrades)
    spec = state.specs[change.spec_hash]
    *earlier, last = service.upgrades
    has_data = persistent_volumes(spec) or (last.has_database and spec.depends_on)
    is_implied = last.is_implied and spec.build is None and has_data
    has_upgrades = spec.upgrade is not None or is_implied
    if deploy.origin.kind in MANIFEST_ORIGINS and not (has_upgrades or is_downgrade):
        return ()
    if last.new_digest == change.digest and not last.completed_by:
        last = replace(last, completed_by=deploy.id)
    return (*earlier, last)


def list_upgrades_after_revert(service: Service, failed_id: str) -> tuple[UpgradeRecord, ...]:
    """Return a service's upgrades once a watch has rolled the deploy `failed_id` back."""
    return tuple(
        replace(record, completed_by="") if record.completed_by == failed_id else record
        for record in service.upgrades
    )


def mark_upgrades_that_never_ran(state: State, failed: Deploy) -> State:
    """Record which upgrades of a failed deploy have started nothing that could migrate data."""
    if not failed.has_recorded_upgrades or any(
        run.deploy == failed.id for run in state.runs.values()
    ):
        return state
    digests = {alloc.digest for alloc in state.allocs_of_deploy(failed.id) if alloc.started_ms}
    stopped = {name for name, _ in failed.vacated}
    for change in failed.changes:
        service = state.services.get(change.service)
        if service is None or change.digest in digests or change.service in stopped:
            continue
        if service.upgrades and service.upgrades[-1].deploy == failed.id:
            last = replace(service.upgrades[-1], has_run=False)
            state = put_upgrades(state, service.name, (*service.upgrades[:-1], last))
    return state


def put_upgrades(state: State, name: str, records: tuple[UpgradeRecord, ...]) -> State:
    service = replace(state.services[name], upgrades=records)
    return replace(state, services=copy_mapping_with_key(state.services, name, service))


def record_backup_of_deploy(state: State, volume: str, job: BackupJob, snapshot: str) -> State:
    """Add the backup that a job has made to the deploy that waits for it."""
    deploy = state.deploys.get(job.deploy)
    if deploy is None or not snapshot:
        return state
    backup = UpgradeBackup(volume, snapshot, job.since_ms)
    deploy = replace(deploy, upgrade_backups=(*deploy.upgrade_backups, backup))
    return replace(state, deploys=copy_mapping_with_key(state.deploys, deploy.id, deploy))


def has_lost_its_deploy(state: State, job: BackupJob) -> bool:
    """Return True if the deploy that started a job no longer waits for it."""
    deploy = state.deploys.get(job.deploy)
    if deploy is None:
        return bool(job.deploy)
    return deploy.outcome != "running" or (job.kind == "backup" and deploy.has_recorded_upgrades)


def iter_task_versions_of_upgrades(state: State) -> Iterator[KeptTaskVersion]:
    """Yield the versions of tasks that a rollback with data may return to."""
    for service in state.services.values():
        for record in service.upgrades:
            yield from record.tasks


def find_data_rollback_that_stops(state: State, spec: Workload | None) -> Deploy | None:
    """Return the rollback with data during which a task or a one-off command must not run."""
    for deploy in state.running_deploys() if spec else ():
        rollback = deploy.data_rollback
        if rollback is None or not rollback.has_begun or deploy.committed:
            continue
        mounts = {volume.name for volume in persistent_volumes(spec)}
        is_named = spec is not None and spec.name in rollback.workloads
        if deploy.outcome == "running" and (is_named or not mounts.isdisjoint(rollback.volumes)):
            return deploy
    return None
