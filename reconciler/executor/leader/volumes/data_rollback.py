"""The step of a rollback with data that checks the backups, stops the new version and restores.

`fsm/apply_upgrades.py` explains why an interruption is safe. A failure here leaves the volumes
unchanged, so the deploy's own rollback starts the stopped containers again.
"""

from __future__ import annotations

import asyncio
from collections import Counter

from msgspec.structs import replace

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.container_start_request import encrypted_registry_credentials
from reconciler.executor.leader.deploy.rollout import ReplicaHealthTracker, ServiceRollout
from reconciler.executor.leader.deploy.stage_context import DeployContext, DeployFailedError
from reconciler.executor.leader.volumes.backup_job_requests import (
    backup_repository_config,
    build_backup_job_request,
)
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.upgrade_backups import (
    announce,
    back_up_before_upgrades,
    is_ready_for_job,
    make_job_id,
)
from reconciler.executor.rpc.messages import PullRequest, VolumeRestoreRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_upgrades import list_containers_in_way
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BackupJob,
    DataRollback,
    DeployFailure,
    ServiceChange,
    UpgradeBackup,
    VolumeBackups,
)
from reconciler.ledger.replicated_state import ProposalRejectedError
from reconciler.plan.backups.policies import find_backup_location, find_backup_policy_in_deploys
from reconciler.util.asyncio_helpers import completes_within

STOP_TIMEOUT_S = 120.0
"""How long the containers may take to stop, beyond twice their `stop_timeout`."""
MIN_PROGRESS_INTERVAL_S, MAX_PROGRESS_INTERVAL_S = 5.0, 300.0
"""The interval of progress lines grows between these limits, because each is a log entry."""
CHECK_ATTEMPTS, RETRY_DELAY_S = 10, 1.0
"""A node may be unreachable for some seconds after a change of leader."""


async def prepare_data(backups: BackupOperations, ctx: DeployContext) -> None:
    """Restore the volumes of a rollback with data and switch to them, or back up an upgrade's."""
    rollback = ctx.current_deploy_record.data_rollback
    if rollback is None:
        await back_up_before_upgrades(backups, ctx)
        return
    if not rollback.has_begun:
        await _check_images_without_replicas(ctx, rollback)
        await _check_backups(backups, ctx, rollback)
        await _begin_restores(backups, ctx, rollback)
    await _stop_workloads(ctx, rollback)
    await _wait_for_restores(backups, ctx, rollback)
    try:
        await ctx.ledger.propose_command(c.CommitDataRollback(ctx.deploy_id))
    except ProposalRejectedError as rejection:
        raise _build_failure(rollback, rejection.what) from rejection


def _build_failure(rollback: DataRollback, cause: str) -> DeployFailedError:
    reason = f"{cause}. No data was replaced; to try again, repeat the command"
    return DeployFailedError(
        DeployFailure(reason=reason, service=rollback.service, has_external_cause=True)
    )


def _get_node(state: State, rollback: DataRollback, volume: str) -> str:
    record = state.volumes.get(volume)
    if record is None or not record.node:
        raise _build_failure(rollback, f"volume {volume} is gone")
    return record.node


async def _check_images_without_replicas(ctx: DeployContext, rollback: DataRollback) -> None:
    """Pull the old image of each service that is scaled to zero, which the pull stage skips."""
    node = _get_node(ctx.ledger.state, rollback, rollback.volumes[0])
    for change in ctx.current_deploy_record.changes:
        if not change.slots and (error := await _pull(ctx, change, node)):
            image = ctx.get_service_spec(change).image
            raise _build_failure(rollback, f"cannot pull {image} on {node}: {error}")


async def _pull(ctx: DeployContext, change: ServiceChange, node: str) -> str:
    """Pull a service's image, and return the error or ""."""
    spec = ctx.get_service_spec(change)
    auth = encrypted_registry_credentials(ctx.ledger.state, spec.registry_auth)
    request = PullRequest(
        term=ctx.ledger.raft_term, image=spec.image, digest=change.digest, auth=auth
    )
    for _ in range(CHECK_ATTEMPTS):
        if agent := ctx.agents.get_if_connected(node):
            pull = agent.request_pull(request)
            while pull.result is None and not pull.is_lost:
                next_report = ctx.agents.event_for_next_report_about(spec.image)
                await completes_within(RETRY_DELAY_S, next_report.wait())
            if pull.result is not None:
                return "" if pull.result.state == "done" else pull.result.error
        await asyncio.sleep(RETRY_DELAY_S)
    return "the node is not responding"


async def _check_backups(
    backups: BackupOperations, ctx: DeployContext, rollback: DataRollback
) -> None:
    """Raise DeployFailedError unless each volume's node finds its backup, and has room."""
    claimed_bytes: Counter[str] = Counter()
    for backup in rollback.backups:
        node = _get_node(ctx.ledger.state, rollback, backup.volume)
        try:
            claimed_bytes[node] += await _check_backup(backups, ctx, backup, claimed_bytes[node])
        except MillError as error:
            cause = "; ".join(filter(None, (error.what, error.hint)))
            raise _build_failure(
                rollback, f"cannot restore volume {backup.volume}, so nothing was stopped: {cause}"
            ) from error


async def _check_backup(
    backups: BackupOperations, ctx: DeployContext, backup: UpgradeBackup, claimed_bytes: int
) -> int:
    """Return the room that a backup needs. Raises MillError if it cannot be restored."""
    state = ctx.ledger.state
    volume = backup.volume
    job = BackupJob(
        id=backups.make_request_id(""),
        kind="restore",
        node=state.volumes[volume].node,
        snapshot=backup.snapshot,
        deploy=ctx.deploy_id,
    )
    request = build_backup_job_request(state, volume, job, ctx.ledger.raft_term)
    assert isinstance(request, VolumeRestoreRequest), "the job is a restore"
    place = backup_repository_config(state, volume, *_find_location(state, volume))
    request = replace(request, place=place, only_find=True, claimed_bytes=claimed_bytes)
    attempts_left = CHECK_ATTEMPTS
    while True:
        try:
            report, _ = await backups.jobs.run_to_completion(job.node, request)
        except Unavailable:
            attempts_left -= 1
            if not attempts_left:
                raise
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return report.needed_bytes


def _find_location(state: State, volume: str) -> tuple[str, str]:
    """Return the location of a volume's backups before the upgrade, and its secret."""
    policy = find_backup_policy_in_deploys(state, volume)
    return (
        (policy.backup.to, policy.backup.secret) if policy else find_backup_location(state, volume)
    )


async def _begin_restores(
    backups: BackupOperations, ctx: DeployContext, rollback: DataRollback
) -> None:
    def list_busy_volumes(state: State) -> list[str]:
        return [volume for volume in rollback.volumes if not is_ready_for_job(state, volume)]

    while True:
        for volume in list_busy_volumes(ctx.ledger.state):
            await announce(ctx, f"the rollback waits for another job of volume {volume}")
        state = await ctx.ledger.wait_until(lambda state: not list_busy_volumes(state))
        jobs = []
        for backup in rollback.backups:
            location, secret = _find_location(state, backup.volume)
            jobs.append(
                c.BeginBackupJob(
                    job=make_job_id(backups, ctx.current_deploy_record, backup.volume),
                    kind="restore",
                    volume=backup.volume,
                    node=_get_node(state, rollback, backup.volume),
                    snapshot=backup.snapshot,
                    location=location,
                    secret=secret,
                    deploy=ctx.deploy_id,
                )
            )
        if await ctx.try_propose_command(c.BeginDataRollback(ctx.deploy_id, tuple(jobs))):
            break
        await asyncio.sleep(RETRY_DELAY_S)  # another job has just started
    for backup in rollback.backups:
        await announce(ctx, f"restoring volume {backup.volume} from backup {backup.snapshot}")


async def _stop_workloads(ctx: DeployContext, rollback: DataRollback) -> None:
    ledger = ctx.ledger
    changes = ctx.current_deploy_record.changes

    async def stop_service(change: ServiceChange) -> None:
        slots = tuple(range(len(change.slots)))
        rollout = ServiceRollout(ctx, change, slots, ReplicaHealthTracker(0), lambda _: None)
        await rollout.stop_all_old_allocs()

    async def stop_all() -> None:
        await asyncio.gather(*map(stop_service, changes))
        await ledger.wait_until(lambda s: not list_containers_in_way(s, ctx.current_deploy_record))

    specs = filter(None, (ledger.state.live_spec(change.service) for change in changes))
    stops_ms = sum(spec.drain_timeout_ms + spec.kill_timeout_ms for spec in specs)
    timeout_s = STOP_TIMEOUT_S + stops_ms / 1000
    await completes_within(timeout_s, stop_all())
    if in_way := list_containers_in_way(ledger.state, ctx.current_deploy_record):
        raise _build_failure(rollback, f"{in_way[0].id} on {in_way[0].node} has not stopped")


async def _wait_for_restores(
    backups: BackupOperations, ctx: DeployContext, rollback: DataRollback
) -> None:
    """Wait for all restored copies. Raises DeployFailedError at the first failure."""

    def find_job(state: State, volume: str) -> BackupJob | None:
        job = state.backups.get(volume, VolumeBackups()).job
        return job if job and job.deploy == ctx.deploy_id else None

    def is_settled(state: State) -> bool:
        jobs = [find_job(state, volume) for volume in rollback.volumes]
        return None in jobs or all(job and job.staged for job in jobs)

    interval_s = MIN_PROGRESS_INTERVAL_S
    while not await ctx.ledger.wait_until_or_timeout(interval_s, is_settled):
        interval_s = min(1.2 * interval_s, MAX_PROGRESS_INTERVAL_S)
        for volume in rollback.volumes:
            job = find_job(ctx.ledger.state, volume)
            if job and not job.staged and (step := backups.job_progress(job.id)):
                await announce(ctx, f"volume {volume}: {step}")
    state = ctx.ledger.state
    for volume in rollback.volumes:
        if find_job(state, volume) is None:
            last = state.backups[volume].last
            error = last.error if last and last.deploy == ctx.deploy_id else "its job has ended"
            raise _build_failure(rollback, f"cannot restore volume {volume}: {error}")
