"""The step of a deploy that backs up volumes before a new image may migrate their data.

It follows the pulls, so that few writes come between the backup and the switch.
"""

from __future__ import annotations

import asyncio

from reconciler.executor.leader.deploy.stage_context import DeployContext, DeployFailedError
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.fsm import commands as c
from reconciler.fsm.apply_volumes import describe_held_volume
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, VolumeBackups
from reconciler.plan.backups.methods import needs_implied_dump
from reconciler.plan.backups.policies import (
    NO_STORE_MESSAGE,
    find_backup_location,
    find_backup_policy,
)
from reconciler.plan.backups.problems import format_time
from reconciler.plan.data.upgrades import (
    DATABASE_BACKUP_TIMEOUT_S,
    MAX_OPTIONAL_BACKUP_SILENCE_S,
    add_upgrade_record,
    find_service_that_requires_backup,
    is_backup_for_client,
    list_missing_backups,
    list_unrecorded_upgrades,
)

RECOVERY_TIMEOUT_S = 15.0
"""How long a database may take to become healthy again before it counts as down."""


async def back_up_before_upgrades(backups: BackupOperations, ctx: DeployContext) -> None:
    """Back up the volumes of a deploy's upgrades, and record them as their way back.

    Raises DeployFailedError, inside an exception group, if the backup for an `upgrade` block
    fails. An implied upgrade goes on without its backup.
    """
    async with asyncio.TaskGroup() as group:
        attempts = {
            volume: group.create_task(_back_up_within_limit(backups, ctx, volume))
            for volume in list_missing_backups(ctx.ledger.state, ctx.current_deploy_record)
        }
    for volume in list_missing_backups(ctx.ledger.state, ctx.current_deploy_record):
        if volume in attempts and not attempts[volume].result():
            await _skip_backup(ctx, volume, "it takes over two minutes")
    state = ctx.ledger.state
    deploy = ctx.current_deploy_record
    now_ms = max(state.time_ms, ctx.ledger.clock.wall_ms())
    records = tuple(
        (change.service, add_upgrade_record(state, deploy, change, now_ms))
        for change in list_unrecorded_upgrades(state, deploy)
        if change.action == "update"  # a renamed service has no revision to go back to
    )
    await ctx.try_propose_command(c.RecordUpgrades(deploy.id, records))


def make_job_id(backups: BackupOperations, deploy: Deploy, volume: str) -> str:
    """Return the id of a deploy's job, which is the same for each leader.

    The store remembers ids, and a deploy's id alone is unique only in one cluster.
    """
    return backups.make_job_id(f"{deploy.id} {deploy.started_ms}", volume)


def is_ready_for_job(state: State, volume: str) -> bool:
    """Return True if a volume is not moving, and has no job that a new one must wait for."""
    job = state.backups.get(volume, VolumeBackups()).job
    record = state.volumes.get(volume)
    return (job is None or job.is_implied) and (record is None or record.move is None)


async def announce(ctx: DeployContext, message: str, *, keep: bool = False) -> None:
    """Add a line to the deploy's events, unless an earlier leader or attempt has done so."""
    events = ctx.ledger.state.deploy_events.get(ctx.deploy_id, ())
    if all(getattr(event.data, "message", "") != message for event in events):
        await ctx.try_propose_command(c.WarnDeploy(ctx.deploy_id, message, keep))


async def _back_up_within_limit(backups: BackupOperations, ctx: DeployContext, volume: str) -> bool:
    """Return False if the time for another service's database is over. Recording the upgrades then
    stops its backup.
    """
    is_limited = is_backup_for_client(ctx.ledger.state, ctx.deploy_id, volume)
    try:
        async with asyncio.timeout(DATABASE_BACKUP_TIMEOUT_S if is_limited else None) as timeout:
            await _back_up(backups, ctx, volume)
    except TimeoutError:
        if not timeout.expired():
            raise
    return not timeout.expired()


async def _back_up(backups: BackupOperations, ctx: DeployContext, volume: str) -> None:
    ledger = ctx.ledger
    job_id = make_job_id(backups, ctx.current_deploy_record, volume)

    def is_running(state: State) -> bool:
        job = state.backups.get(volume, VolumeBackups()).job
        return job is not None and job.id == job_id

    while True:
        state = await ledger.wait_until(lambda state: not is_running(state))
        if volume not in list_missing_backups(state, ctx.current_deploy_record):
            return
        last = state.backups.get(volume, VolumeBackups()).last
        service = find_service_that_requires_backup(state, ctx.current_deploy_record, volume)
        if last is not None and last.id == job_id:
            if service:
                raise _build_failure(service, volume, last.error)
            await _skip_backup(ctx, volume, last.error)
            return
        if obstacle := _find_lasting_obstacle(state, volume) or await _wait_for_data(ctx, volume):
            await _skip_backup(ctx, volume, obstacle)
            return
        if not is_ready_for_job(ledger.state, volume):
            await announce(ctx, f"the upgrade waits for another job of volume {volume}")
            if await _wait_for_other_job(backups, volume) or service:
                continue
            await _skip_backup(ctx, volume, "its other job makes no progress")
            return
        location, secret = find_backup_location(ledger.state, volume)
        is_for_client = is_backup_for_client(ledger.state, ctx.deploy_id, volume)
        command = c.BeginBackupJob(
            job=job_id,
            kind="backup",
            volume=volume,
            node=ledger.state.volumes[volume].node,
            location=location,
            secret=secret,
            deploy=ctx.deploy_id,
            method="dump" if is_for_client and needs_implied_dump(ledger.state, volume) else "",
        )
        if await ctx.try_propose_command(command):
            await announce(ctx, f"backing up volume {volume} before the upgrade")


async def _wait_for_other_job(backups: BackupOperations, volume: str) -> bool:
    """Wait a while for a volume's job or move. Return False if it has made no progress."""
    job = backups.ledger.state.backups.get(volume, VolumeBackups()).job
    step = backups.job_progress(job.id) if job else ""
    has_ended = await backups.ledger.wait_until_or_timeout(
        MAX_OPTIONAL_BACKUP_SILENCE_S,
        lambda state: is_ready_for_job(state, volume) or bool(_find_outage(state, volume)),
    )
    return bool(has_ended) or (job is not None and backups.job_progress(job.id) != step)


async def _skip_backup(ctx: DeployContext, volume: str, reason: str) -> None:
    """Warn that the upgrade goes on without a volume's backup, and name the newest one."""
    warning = f"volume {volume} is not backed up before this upgrade: {reason}"
    if newest := ctx.ledger.state.backups.get(volume, VolumeBackups()).newest_snapshot:
        warning += f"; its newest backup is {newest.id}, from {format_time(newest.at_ms)}"
    else:
        warning += "; it has no earlier backup"
    await announce(ctx, warning, keep=True)


def _find_lasting_obstacle(state: State, volume: str) -> str:
    if state.store is None:
        return NO_STORE_MESSAGE
    if state.drill:
        return "this cluster is a drill"
    return describe_held_volume(volume) if state.volumes[volume].is_held else ""


def _find_outage(state: State, volume: str) -> str:
    """Return what is down, if that keeps a volume from being backed up, or ""."""
    record = state.volumes.get(volume)
    policy = find_backup_policy(state, volume)
    if record is None or not record.node or record.move is not None:
        return ""
    if record.node not in state.nodes or state.nodes[record.node].status == "down":
        return f"its node {record.node} is down"
    if policy is None or not (policy.backup.dump or policy.backup.command):
        return ""
    allocs = state.active_allocs_of_service(policy.service)
    is_up = any(alloc.live and alloc.status == "healthy" for alloc in allocs)
    return "" if is_up else f"{policy.service} is down, so it cannot be dumped"


async def _wait_for_data(ctx: DeployContext, volume: str) -> str:
    """Wait briefly for the end of an outage, such as a restart. Return the outage if it lasts."""
    await ctx.ledger.wait_until_or_timeout(
        RECOVERY_TIMEOUT_S, lambda state: not _find_outage(state, volume)
    )
    return _find_outage(ctx.ledger.state, volume)


def _build_failure(service: str, volume: str, error: str) -> DeployFailedError:
    reason = (
        f"cannot back up volume {volume} before the upgrade of {service}, so nothing was changed: "
        f"{error}. To upgrade without a backup, write `backup = []` in its `upgrade` block"
    )
    # An external cause would be retried without end, and each attempt backs up the other volumes.
    return DeployFailedError(DeployFailure(reason=reason, service=service, has_retry=True))
