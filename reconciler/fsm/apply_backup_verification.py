"""Apply the results of tests of backups."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import CommandRejectedError, copy_mapping_with_key, emit_event
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupVerification, VolumeBackups


def record_backup_verification(state: State, command: c.RecordBackupVerification) -> State:
    """Record a test of a backup. One that could not run leaves the previous result standing, and
    so does a test of an older backup.
    """
    backups = state.backups.get(command.volume)
    if backups is None:
        raise CommandRejectedError(f"cannot record the test: {command.volume} has no backups")
    if command.is_inconclusive:
        return _put(state, command.volume, replace(backups, not_verified_reason=command.error))
    tested = next((item for item in backups.snapshots if item.id == command.snapshot), None)
    if tested is None:
        raise CommandRejectedError(f"cannot record the test: backup {command.snapshot} not found")
    last = backups.verification
    if tested == backups.newest_snapshot or (
        not tested.is_other_lineage and last is not None and tested.at_ms >= last.taken_ms
    ):
        result = BackupVerification(
            snapshot=tested.id,
            taken_ms=tested.at_ms,
            at_ms=state.time_ms,
            settings=command.settings,
            error=command.error,
            is_read_back=command.is_read_back,
        )
        backups = replace(backups, verification=result, not_verified_reason="")
    if command.follows_migration:
        backups = replace(backups, migration_tested_ms=state.time_ms)
    if not command.is_automatic:
        return _put(state, command.volume, backups)
    snapshots = tuple(
        replace(
            item, verified_ms=state.time_ms, fault=command.error, is_read_back=command.is_read_back
        )
        if item is tested
        else item
        for item in backups.snapshots
    )
    return emit_event(
        _put(state, command.volume, replace(backups, snapshots=snapshots)),
        "",
        ClusterEventData(
            kind="backup_unverified" if command.error else "backup_verified",
            subject=command.volume,
            message=command.error or ("it was only read back" if command.is_read_back else ""),
        ),
    )


def _put(state: State, volume: str, backups: VolumeBackups) -> State:
    return replace(state, backups=copy_mapping_with_key(state.backups, volume, backups))
