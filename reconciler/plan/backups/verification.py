"""Decide when mill verifies a volume's backup by itself, and report the results. Pure."""

from __future__ import annotations

import hashlib
from typing import Literal, NamedTuple

import msgspec

from reconciler.fsm import commands as c
from reconciler.fsm.apply_volumes import deploy_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    BackupSnapshot,
    BackupVerification,
    Revision,
    VolumeBackups,
    persistent_volumes,
)
from reconciler.language.spec import VERIFY_MONTHLY_MS, VERIFY_NEVER_MS
from reconciler.plan.backups.methods import BUSY_DATABASE_FORMAT
from reconciler.plan.backups.migrations import find_migrated_volumes
from reconciler.plan.backups.policies import find_backup, find_backup_policy
from reconciler.plan.backups.retention import count_kept_weeks, find_surplus_backups
from reconciler.plan.data.upgrades import list_pinned_backups

MAX_DEFAULT_VERIFY_BYTES = 10_000_000_000
"""A larger volume is verified only if its manifest sets `verify`. This much of it is read back."""
TOO_LARGE_REASON = (
    'the volume is larger than 10 GB; set verify = "30d" or verify = false in its backup block'
)
MIGRATION_TEST_INTERVAL_MS = 24 * 3_600_000
"""The shortest time between two tests for migrations, which may run with every deploy."""


class VerificationProblem(NamedTuple):
    """Why the last test of a volume's backups failed, and why a later one could not run."""

    failure: str = ""
    not_run: str = ""


def find_verification_problem(state: State, volume: str) -> VerificationProblem:
    """Return what is wrong with the tests of a volume's backups."""
    backups = state.backups.get(volume, VolumeBackups())
    record = state.volumes.get(volume)
    last = backups.verification
    has_failed = last is not None and last.error and last.at_ms >= (record.made_ms if record else 0)
    return VerificationProblem(
        f"backup {last.snapshot} failed its test: {last.error}" if last and has_failed else "",
        backups.not_verified_reason
        if backups.not_verified_reason and get_verify_interval_ms(state, volume) != VERIFY_NEVER_MS
        else "",
    )


def get_verify_interval_ms(state: State, volume: str) -> int:
    """Return a volume's `verify` setting: an interval, 0 for the default, or VERIFY_NEVER_MS."""
    policy = find_backup_policy(state, volume)
    return policy.backup.verify_ms if policy else 0


def find_backup_to_verify(state: State, volume: str, now_ms: int) -> BackupSnapshot | None:
    """Return a volume's newest backup if a test is due.

    That is the case for its first backup, its first dump, the first after a migration or a change
    of its image or backup settings, and after each interval. A failed test is repeated with the
    next backup or the next settings.
    """
    record = state.volumes.get(volume)
    backups = state.backups.get(volume, VolumeBackups())
    newest = backups.newest_snapshot
    last = backups.verification
    if newest is None or record is None or not record.node or record.preview or record.is_held:
        return None
    interval_ms = get_verify_interval_ms(state, volume)
    if interval_ms == VERIFY_NEVER_MS or newest.id == backups.cancelled_test:
        return None
    if last is None or _has_interval_passed(state, volume, last, now_ms):
        return newest
    tested = find_backup(state, volume, last.snapshot)
    if newest.dump and tested and not tested.dump:
        return newest
    settings, changed_ms = describe_backup_settings(state, volume)
    if last.error:
        is_due = (newest.id, settings) != (last.snapshot, last.settings)
    else:
        is_due = newest.at_ms >= changed_ms and (
            settings != last.settings or (last.taken_ms < changed_ms and newest.id != last.snapshot)
        )
    if not is_due:
        is_allowed = now_ms - backups.migration_tested_ms >= MIGRATION_TEST_INTERVAL_MS
        is_due = is_allowed and _follows_untested_migration(state, volume, newest.id)
    return newest if is_due else None


def _has_interval_passed(state: State, volume: str, last: BackupVerification, now_ms: int) -> bool:
    return now_ms - last.at_ms >= (get_verify_interval_ms(state, volume) or VERIFY_MONTHLY_MS)


def is_read_back_due(state: State, volume: str, now_ms: int) -> bool:
    """Return True if reading the backup may stand in for a test that cannot run.

    It does so once in each interval, and never after a failed test, whose alarm it would end.
    """
    last = state.backups[volume].verification
    if not state.all_nodes_support_format(BUSY_DATABASE_FORMAT):
        return False
    if last is not None and find_verification_problem(state, volume).failure:
        return last.is_read_back
    return last is None or _has_interval_passed(state, volume, last, now_ms)


def _follows_untested_migration(state: State, volume: str, snapshot: str) -> bool:
    """Return True if a migration lies between the last tested backup and `snapshot`, the newest."""
    newest = state.backups[volume].newest_snapshot
    last = state.backups[volume].verification
    if newest is None or last is None or newest.id != snapshot:
        return False
    return any(
        last.taken_ms < task.succeeded_ms <= newest.at_ms
        and volume in find_migrated_volumes(state, task, task.deploy)
        for task in state.tasks.values()
    )


def judge_backup(backup: BackupSnapshot) -> Literal["", "failed", "readable", "verified"]:
    """Return what a backup's last test has shown, or "" if it had none."""
    if backup.fault:
        return "failed"
    if not backup.verified_ms:
        return ""
    return "readable" if backup.is_unpaused or backup.is_read_back else "verified"


def find_newest_verified_backup(backups: VolumeBackups, *, or_readable: bool = False) -> str:
    """Return the id of the newest backup of a volume's own data that passed its test, or ""."""
    for snapshot in reversed(backups.snapshots):
        verdict = "" if snapshot.is_other_lineage else judge_backup(snapshot)
        if verdict == "verified" or (or_readable and verdict == "readable"):
            return snapshot.id
    return ""


def find_backup_to_spare(state: State, volume: str) -> str:
    """Return the backup that `keep` must not remove, or "".

    There is none without automatic tests, because no later backup would ever take its place. For
    the same reason, a readable one is enough if no later one can be verified.
    """
    backups = state.backups.get(volume, VolumeBackups())
    interval_ms = get_verify_interval_ms(state, volume)
    newest = backups.newest_snapshot
    if newest is None or interval_ms == VERIFY_NEVER_MS:
        return ""
    is_untestable = newest.bytes > MAX_DEFAULT_VERIFY_BYTES and not interval_ms
    verified = "" if is_untestable else find_newest_verified_backup(backups)
    return verified or find_newest_verified_backup(backups, or_readable=True)


def find_backup_kept_beyond_limit(state: State, volume: str) -> str:
    """Return the backup that remains only because it is spared, or ""."""
    spared = find_backup_to_spare(state, volume)
    return spared if spared and spared in find_recorded_surplus(state, volume) else ""


def find_recorded_surplus(state: State, volume: str) -> set[str]:
    """Return the recorded backups that a volume's retention no longer covers."""
    policy = find_backup_policy(state, volume)
    if policy is None:
        return set()
    return find_surplus_backups(
        state.backups[volume].snapshots,
        policy.backup.keep,
        policy.backup.keep_daily,
        list_pinned_backups(state, volume),
        keep_weekly=count_kept_weeks(policy.volume.backup),
        has_schedule=bool(policy.backup.schedule),
    )


def describe_backup_settings(state: State, volume: str) -> tuple[str, int]:
    """Return a hash of a volume's image and backup settings, and since when they apply to it."""
    record = state.volumes.get(volume)
    policy = find_backup_policy(state, volume)
    made_ms = record.made_ms if record else 0
    live = state.live_revision(policy.service) if policy else None
    if policy is None or live is None:
        return "", made_ms
    settings = _hash_settings(state, live, volume)
    since_ms = live.at_ms
    revisions = state.services[policy.service].revisions
    for revision in sorted(revisions, key=lambda revision: -revision.number):
        if revision.number < live.number:
            if _hash_settings(state, revision, volume) != settings:
                break
            since_ms = revision.at_ms
    return settings, max(since_ms, made_ms)


def _hash_settings(state: State, revision: Revision, volume: str) -> str:
    volumes = persistent_volumes(state.specs.get(revision.spec_hash))
    blocks = [item.backup for item in volumes if item.name == volume]
    return hashlib.sha256(msgspec.json.encode([revision.digest, blocks])).hexdigest()[:16]


def find_competing_work(state: State, volume: str, node: str) -> str:
    """Return the operation that an automatic test of a volume on `node` must yield to, or ""."""
    for name, backups in state.backups.items():
        job = backups.job
        if job is None or (
            name in (CLUSTER_BACKUP_KEY, IMAGES_BACKUP_KEY) and job.kind == "backup"
        ):
            # Backups of the cluster and its images are frequent, and need neither the volume nor
            # much disk space.
            continue
        if name == volume or job.node == node:
            return f"a {job.kind}"
    for record in state.volumes.values():
        if record.move is not None and node in (record.node, record.move.to):
            return "a move"
    deploys = {deploy.id for deploy in state.running_deploys()}
    if deploys and (
        deploy_using_volumes(state, [volume])
        or any(item.deploy in deploys for item in state.active_allocs_and_runs(node))
    ):
        return "a deploy"
    return ""


def build_verification_result(
    state: State, volume: str, snapshot: str, error: str, *, is_inconclusive: bool
) -> c.RecordBackupVerification:
    """Return the command that records a test, which ran with the settings in `state`."""
    return c.RecordBackupVerification(
        volume=volume,
        snapshot=snapshot,
        settings=describe_backup_settings(state, volume)[0],
        error=error,
        is_inconclusive=is_inconclusive,
        follows_migration=_follows_untested_migration(state, volume, snapshot),
    )
