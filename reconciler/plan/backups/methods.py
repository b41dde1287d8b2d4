"""Choose how a volume without a `backup` block is backed up once its database is too busy. Pure.

A night tries the short pause, a dump, the long pause and an unpaused copy, in that order.
"""

from __future__ import annotations

from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupJob, BackupMethod, VolumeBackups
from reconciler.language.known_images import lookup_image_defaults
from reconciler.language.spec import DumpEngine
from reconciler.plan.backups.dump_warnings import find_load_obstacle
from reconciler.plan.backups.policies import find_backup_policy, unhealthy_services_using_volume

BUSY_DATABASE_FORMAT = 23
"""The first format whose agents go on with another method, and read a backup back."""
_FAMILIES = {"postgres": "postgres", "mariadb": "mysql", "mysql": "mysql"}
"""MongoDB is left out, because its dump is not of one moment."""


def can_change_method(state: State, volume: str, job: BackupJob) -> bool:
    """Return True if neither a user nor a manifest has said how this backup is made."""
    policy = find_backup_policy(state, volume)
    return (
        job.is_implied
        and not (policy and policy.volume.backup)
        and state.all_nodes_support_format(BUSY_DATABASE_FORMAT)
    )


def choose_first_method(state: State, volume: str, job: BackupJob) -> BackupMethod:
    """Return the method that has worked before. One failed dump does not end the dumps."""
    backups = state.backups.get(volume, VolumeBackups())
    if backups.last_method in ("", "unpaused") or not can_change_method(state, volume, job):
        return ""
    if needs_implied_dump(state, volume):
        return "dump"
    return "" if backups.skips_long_pause else "long_pause"


def needs_implied_dump(state: State, volume: str) -> bool:
    """Return True if a database without a `backup` block has outgrown the short pause."""
    backups = state.backups.get(volume, VolumeBackups())
    policy = find_backup_policy(state, volume)
    if backups.last_method in ("", "unpaused") or policy is None or policy.volume.backup:
        return False
    has_dumped = any(item.dump and item.is_nightly for item in backups.snapshots)
    return (has_dumped or backups.last_method == "dump") and _can_dump(state, volume)


def choose_next_method(state: State, volume: str, job: BackupJob, database: str) -> BackupMethod:
    """Return what follows a method that has failed. `database` is what the node has found."""
    if job.method == "long_pause":
        return "unpaused"
    family = _FAMILIES.get(find_implied_dump(state, volume))
    if not job.method and family and family == _FAMILIES.get(database) and _can_dump(state, volume):
        return "dump"
    return "unpaused" if state.backups[volume].skips_long_pause else "long_pause"


def find_implied_dump(state: State, volume: str) -> DumpEngine:
    """Return the `dump` that the image of a volume's service suggests, or ""."""
    policy = find_backup_policy(state, volume)
    spec = state.live_spec(policy.service) if policy else None
    if policy is None or spec is None:
        return ""
    engine = lookup_image_defaults(spec.image).dump
    if engine not in _FAMILIES or find_load_obstacle(spec, policy.volume, engine):
        return ""
    return engine


def _can_dump(state: State, volume: str) -> bool:
    """Return False unless the database runs, and its last tested dump has loaded."""
    policy = find_backup_policy(state, volume)
    tested = [item for item in state.backups[volume].snapshots if item.dump and item.verified_ms]
    return (
        policy is not None
        and bool(find_implied_dump(state, volume))
        and any(state.active_allocs_of_service(policy.service))
        and policy.service not in unhealthy_services_using_volume(state, volume)
        and not (tested and tested[-1].fault)
    )


def describe_unpaused_database(job: BackupJob) -> str:
    """Return the failure of a night in which no method but an unpaused copy has worked."""
    return "; ".join(
        (
            "its database changes too fast for a pause, so only an unpaused copy was kept, "
            "which may be damaged",
            *job.warnings,
            "give the volume a `backup` block with `dump` or `command`",
        )
    )
