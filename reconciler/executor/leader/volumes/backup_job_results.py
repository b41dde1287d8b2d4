"""Turn an agent's final report on a job into the commands that record it."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.volumes.backup_job_requests import is_recovery, is_seeded_by_user
from reconciler.executor.leader.volumes.verification_results import is_inconclusive
from reconciler.executor.rpc.messages import BackupJobReport
from reconciler.fsm import commands as c
from reconciler.fsm.apply_backups import (
    MAX_SNAPSHOTS,
    cluster_backup_lineage_id,
    find_volume_copy,
    restored_lineage_id,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupJob, BackupSnapshot
from reconciler.plan.backups.methods import (
    can_change_method,
    choose_next_method,
    describe_unpaused_database,
)
from reconciler.plan.backups.migrations import find_deploy_waiting_for_restore
from reconciler.plan.backups.needs import IMPLIED_BACKUP_FORMAT
from reconciler.plan.backups.policies import find_backup_in_previous_store, find_backup_policy
from reconciler.plan.backups.problems import find_missing_backups
from reconciler.plan.data.upgrades import is_backup_for_client
from reconciler.plan.volume_recovery import NO_BACKUP_REASON


def build_method_change(
    state: State, volume: str, job: BackupJob, report: BackupJobReport
) -> c.RequeueBackupJob | None:
    """Return the command that goes on with the next method, if a backup's own has failed."""
    if (
        not report.has_method_failed
        or job.cancellation
        or not can_change_method(state, volume, job)
    ):
        return None
    reason = f"its dump has failed: {report.error}" if job.method == "dump" else ""
    method = choose_next_method(state, volume, job, report.database)
    return c.RequeueBackupJob(volume, job.id, method, reason)


def build_activation_command(
    state: State, volume: str, job: BackupJob, report: BackupJobReport
) -> c.ActivateRestoredVolume:
    """Return the command that makes the data of a finished restore job the volume's."""
    # Another volume's lineage is in another repository, and means nothing in this one.
    line = restored_lineage_id(state, volume) if is_seeded_by_user(job) else report.line
    command = c.ActivateRestoredVolume(
        volume,
        job.id,
        line,
        kept_secrets=report.kept_secrets,
        waiting_deploy=find_deploy_waiting_for_restore(state, volume),
    )
    if report.owner == cluster_backup_lineage_id(state) and not job.seed_volume:
        command = replace(command, made_ms=int(report.line.rpartition("-")[2]))
    copy = find_volume_copy(state, volume, job.folder)
    listed = report.snapshots or state.backups[volume].snapshots
    return replace(
        command,
        backup=BackupSnapshot(id=copy.folder, at_ms=copy.since_ms)
        if copy
        else next((item for item in listed if item.id == report.snapshot), None),
    )


def build_end_command(
    state: State, volume: str, job: BackupJob, report: BackupJobReport
) -> c.EndBackupJob:
    """Return the command that records the result of a job."""
    policy = find_backup_policy(state, volume)
    was_verified = job.kind == "verify" and not is_inconclusive(report)
    command = c.EndBackupJob(
        volume=volume,
        job=job.id,
        error=report.error,
        snapshots=None if job.seed_volume else report.snapshots,  # they belong to another volume
        checked=report.snapshot if was_verified else "",
        created=report.snapshot if job.deploy and job.kind == "backup" and not report.error else "",
        warnings=report.warnings,
        has_daily_history=bool(policy and policy.backup.keep_daily)
        or sum(item.is_nightly for item in report.snapshots or ()) > MAX_SNAPSHOTS // 4,
        failure_count=_count_failures_to_retry(state, volume, job, report),
        is_error_expected=report.has_method_failed
        and is_backup_for_client(state, job.deploy, volume),
    )
    # The records of a rebuilt cluster are older than the store, until its first job has ended.
    if report.listed is not None and state.backups[volume].last and not job.seed_volume:
        command = replace(command, missing=find_missing_backups(state, volume, report.listed))
    if job.method == "unpaused" and not report.error:
        command = replace(command, error=describe_unpaused_database(job))
    if report.no_backup and (previous := find_backup_in_previous_store(state.backups[volume])):
        return replace(
            command,
            error=f"its backups are only in the previous store {previous[0]}; go back to it with: "
            f"mill volume store {previous[0]}",
        )
    if not (report.no_backup and is_recovery(state, volume, job) and job.kind == "restore"):
        return replace(command, is_remote=report.is_remote)
    if (recorded := state.backups[volume].newest_snapshot) is not None:
        return replace(
            command, error=f"the store has lost backup {recorded.id} of the volume: {report.error}"
        )
    return replace(command, no_backup=True, error=f"it starts empty: {NO_BACKUP_REASON}")


def _count_failures_to_retry(
    state: State, volume: str, job: BackupJob, report: BackupJobReport
) -> int:
    """Return how many of a volume's backups have now failed in a row, or 0 if none is retried.

    A retry would repeat a pause. Older agents do not report theirs.
    """
    if job.kind != "backup" or not report.error or report.has_paused or volume not in state.volumes:
        return 0
    is_known = state.all_nodes_support_format(IMPLIED_BACKUP_FORMAT)
    return state.backups[volume].failure_count + 1 if is_known else 0
