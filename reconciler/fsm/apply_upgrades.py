"""Apply the commands of an upgrade, and of a rollback with data.

Such a rollback restores each backup beside its volume. One entry then makes all restored copies
current and the old version live. So whatever interrupts it, the new version only ever meets the
upgraded data, and the old version only the restored data.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.allocation_index import copy_allocations_with_update
from reconciler.fsm.apply_backups import _put_backups, begin_backup_job, swap_in_restored_copy
from reconciler.fsm.apply_deploys import (
    _put_deploy,
    _require_running_deploy,
    commit_deploy,
    end_rollback,
)
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.apply_volumes import containers_using_volumes, spec_of_container
from reconciler.fsm.source_deploy_holds import place_source_hold
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Allocation, DataRollback, Deploy, TaskRun, VolumeBackups
from reconciler.fsm.upgrade_records import find_data_rollback_that_stops, put_upgrades


def record_upgrades(state: State, command: c.RecordUpgrades) -> State:
    """Store the upgrades of a deploy's services, once their backups are done."""
    deploy = _require_running_deploy(state, command.deploy)
    if deploy.has_recorded_upgrades or deploy.committed:
        raise CommandRejectedError(f"cannot record the upgrades of deploy {deploy.id} twice")
    for name, records in command.services:
        if name in state.services:
            state = put_upgrades(state, name, records)
    return _put_deploy(state, replace(deploy, has_recorded_upgrades=True))


def _require_data_rollback(state: State, deploy_id: str) -> tuple[Deploy, DataRollback]:
    deploy = _require_running_deploy(state, deploy_id)
    if deploy.data_rollback is None:
        raise CommandRejectedError(f"deploy {deploy.id} is not a rollback with data")
    return deploy, deploy.data_rollback


def begin_data_rollback(state: State, command: c.BeginDataRollback) -> State:
    """Hold the source, start the restores, and stop the runs of the rollback's workloads."""
    deploy, rollback = _require_data_rollback(state, command.deploy)
    if rollback.has_begun:
        raise CommandRejectedError(f"cannot begin the restores of deploy {deploy.id} twice")
    for job in command.jobs:
        state = begin_backup_job(state, job)
    state = _put_deploy(state, replace(deploy, data_rollback=replace(rollback, has_begun=True)))
    reason = f"{deploy.id} restores its data"
    stopped = {
        run.id: replace(run, status="stopping", reason=reason)
        for run in list_containers_in_way(state, state.deploys[deploy.id])
        if isinstance(run, TaskRun) and run.status != "stopping"
    }
    return place_source_hold(replace(state, runs=state.runs | stopped), deploy.hold)


def list_containers_in_way(state: State, deploy: Deploy) -> list[AllocOrRun]:
    """Return the containers that must end before a rollback with data replaces its volumes."""
    names = deploy.data_rollback.workloads if deploy.data_rollback else ()

    def is_in_way(container: AllocOrRun) -> bool:
        if container.service in names:
            return container.deploy != deploy.id
        spec = spec_of_container(state, container) if isinstance(container, TaskRun) else None
        stopper = find_data_rollback_that_stops(state, spec)
        return stopper is not None and stopper.id == deploy.id

    return sorted(filter(is_in_way, state.active_allocs_and_runs()), key=lambda item: item.id)


def stage_restored_volume(state: State, command: c.StageRestoredVolume) -> State:
    """Record that a restored copy is complete, and waits for its deploy's switch."""
    backups = state.backups.get(command.volume, VolumeBackups())
    if backups.job is None or backups.job.id != command.job:
        raise CommandRejectedError(f"cannot record the restored copy: job {command.job} has ended")
    job = replace(backups.job, staged=command.copy)
    return _put_backups(state, command.volume, replace(backups, job=job))


def commit_data_rollback(state: State, command: c.CommitDataRollback) -> State:
    """Make the restored copies current, and the old versions live. Healing then starts them."""
    deploy, rollback = _require_data_rollback(state, command.deploy)
    if in_way := list_containers_in_way(state, deploy):
        raise CommandRejectedError(f"cannot replace the data: {in_way[0].id} has not stopped")
    others = [
        replace(alloc, status="stopping", live=False, standby=False)
        for alloc in containers_using_volumes(state, rollback.volumes)
        if isinstance(alloc, Allocation) and alloc.deploy != deploy.id
    ]
    for volume in rollback.volumes:
        job = state.backups.get(volume, VolumeBackups()).job
        if job is None or job.deploy != deploy.id or job.staged is None:
            raise CommandRejectedError(f"cannot replace the data: volume {volume} is not restored")
        copy = job.staged
        state = swap_in_restored_copy(
            state,
            c.ActivateRestoredVolume(
                volume, job.id, copy.lineage, copy.made_ms, kept_secrets=copy.kept_secrets
            ),
        )
    state = commit_deploy(_mark_upgrades_as_undone(state, deploy), c.CommitDeploy(deploy.id))
    waiting = [replace(alloc, routed=False) for alloc in state.allocs_of_deploy(deploy.id)]
    allocations = copy_allocations_with_update(state.allocations, *others, *waiting)
    return replace(state, allocations=allocations)


def _mark_upgrades_as_undone(state: State, deploy: Deploy) -> State:
    """Mark the upgrade that a rollback undoes, and all later ones of the services that it changes.

    Another service's upgrade counts only if all of its volumes are restored.
    """
    rollback = deploy.data_rollback
    assert rollback is not None, "the caller has checked that"
    taken_ms = min(backup.at_ms for backup in rollback.backups)
    for change in deploy.changes:
        records = list(state.services[change.service].upgrades)
        for position, record in enumerate(records):
            is_covered = all(backup.volume in rollback.volumes for backup in record.backups)
            if record.at_ms >= taken_ms and (is_covered or change.service == rollback.service):
                records[position] = replace(record, undone_by=deploy.id)
        state = put_upgrades(state, change.service, tuple(records))
    return state


def fail_data_rollback(state: State, command: c.FailDataRollback) -> State:
    """End a rollback with data whose old version is not healthy. That version stays live."""
    deploy, _ = _require_data_rollback(state, command.deploy)
    if not deploy.committed:
        raise CommandRejectedError(f"deploy {deploy.id} has not replaced any data")
    state = _put_deploy(state, replace(deploy, outcome="rolling_back", failure=command.failure))
    return end_rollback(state, c.EndRollback(deploy.id, "rollback_failed"))
