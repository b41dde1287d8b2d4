"""Decide when the cluster's state needs a new backup."""

from __future__ import annotations

import msgspec

from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.backup_contents import fingerprint_settings
from reconciler.fsm.cluster_restore import is_rebuilding
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, VolumeBackups

MIN_INTERVAL_MS = 20_000
"""Lets one backup hold a burst of changes, each still within a minute."""
RETRY_DELAY_MS = 300_000
"""The delay before a failed backup is repeated, unless a setting changes first."""
MAX_INTERVAL_MS = 24 * 3_600_000
"""An unchanged cluster is backed up daily, which shows that the store still works."""


class ClusterBackupSchedule(msgspec.Struct):
    """Remembers which settings this leader last tried to back up. A new leader does not know, and
    starts with a backup.
    """

    _attempted: str = ""

    def record_attempt(self, state: State) -> None:
        """Note that a new backup of `state` starts. A resumed job does not count, because it may
        have exported an earlier state.
        """
        self._attempted = _fingerprint(state)

    def is_due(self, state: State, now_ms: int) -> bool:
        """Return True if a backup should start now.

        A cluster that is empty or half rebuilt has none, so that it cannot supersede the backup of
        a lost cluster.
        """
        backups = state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups())
        if backups.job or state.drill or is_rebuilding(state) or not restore_conflict_reason(state):
            return False
        if backups.last is None:
            return True
        if 0 <= now_ms - backups.last.since_ms < MIN_INTERVAL_MS:
            return False
        delay_ms = RETRY_DELAY_MS if backups.last.error else MAX_INTERVAL_MS
        return now_ms - backups.last.ended_ms > delay_ms or _fingerprint(state) != self._attempted


def _fingerprint(state: State) -> str:
    """Return a value that changes when a cluster backup is needed. Besides the settings, it covers
    the end of a restore, after which backups name the cluster's predecessor. It also covers the
    rival clusters, which learn of this cluster only through a backup, and the volumes with foreign
    backups, which may be the first sign of a rival.
    """
    rivals = [r.name for r in state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).rivals]
    finished_ms = state.restore.finished_ms if state.restore else 0
    shared = sorted(
        name
        for name, backups in state.backups.items()
        if any(snapshot.is_other_lineage for snapshot in backups.snapshots)
    )
    return f"{fingerprint_settings(state)} {finished_ms} {rivals} {shared}"
