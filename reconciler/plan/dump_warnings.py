"""Build warnings about objects that a database dump omits, and passwords that it restores."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups, persistent_volumes
from reconciler.language.backups import find_dump_engine, list_dump_omissions
from reconciler.language.spec import ServiceSpec, Volume
from reconciler.plan.backups import find_backup_policy


def warn_about_incomplete_dumps(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each volume whose backup command is known to leave something out."""
    for spec in specs:
        for volume in persistent_volumes(spec):
            yield from warn_about_incomplete_dump(volume)


def warn_about_incomplete_dump(volume: Volume) -> Iterator[str]:
    """Yield a warning if the volume's backup command is known to leave something out."""
    command = volume.backup.command if volume.backup else ()
    if omissions := list_dump_omissions(command):
        yield (
            f"the backup command of volume {volume.name} leaves out: {', '.join(omissions)}; "
            f'replace it with dump = "{find_dump_engine(command)}"'
        )


def restore_keeps_own_passwords(
    state: State, volume: str, snapshot: str = "", from_volume: str = ""
) -> bool:
    """Return True if the accounts that a volume's manifest creates will have the manifest's current
    passwords after a restore. `snapshot` is a prefix of a backup's id, or "" for the newest.

    A pg_dump holds no accounts. Other commands' backups keep their passwords if mill cannot log in.
    """
    policy = find_backup_policy(state, volume)
    backups = state.backups.get(from_volume or volume, VolumeBackups())
    chosen = (
        next((item for item in backups.snapshots if item.id.startswith(snapshot)), None)
        if snapshot
        else backups.newest_snapshot
    )
    is_dump = chosen.dump if chosen else not snapshot
    if policy is None or not is_dump:
        return False
    return bool(policy.backup.dump) or "roles" in list_dump_omissions(policy.backup.command)
