"""Warnings for a restore that may bring back an old password."""

from __future__ import annotations

from reconciler.fsm.apply_backups import find_volume_copy
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.util.clock import format_rfc3339


def warn_about_secrets_newer_than_backup(
    state: State, volume: str, snapshot: str = ""
) -> tuple[str, ...]:
    """Return a warning for each secret of the volume's services that is newer than the backup.

    `snapshot` is a prefix of a backup's id, the directory of an older copy, or "" for the newest
    backup. A backup that the cluster has not listed has no known time, and gives no warning.
    """
    copy = find_volume_copy(state, volume, snapshot)
    taken_ms = (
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
    if not taken_ms:
        return ()
    revisions = filter(None, map(state.live_revision, services_using_volumes(state, [volume])))
    names = {pin.name for revision in revisions for pin in revision.secrets}
    return tuple(
        f"secret {name} was set at {format_rfc3339(set_ms)[:19]}Z, after this backup "
        f"({format_rfc3339(taken_ms)[:19]}Z). If the data stores that value, as a database stores "
        "its "
        "passwords, the restore brings the old value back: change it there again afterwards"
        for name in sorted(names & state.secrets.keys())
        if (set_ms := state.secrets[name].versions[-1].at_ms) > taken_ms
    )
