"""Decide which old snapshots are deleted after a volume's backup. Pure.

`history` is the result of `exclude_snapshots_of_disk_copies`, plus the new backup.
"""

from __future__ import annotations

from collections.abc import Sequence

from reconciler.executor.agent.backups import lineage, writers
from reconciler.executor.agent.backups.restic import (
    COMPLETE_TAG,
    FIRST_PASS_TAG,
    ResticSnapshot,
    snapshot_lineage_tag,
)
from reconciler.executor.rpc.messages import VolumeBackupRequest


def find_own_surplus(request: VolumeBackupRequest, history: Sequence[ResticSnapshot]) -> set[str]:
    """Return the IDs of this writer's snapshots that the volume's retention no longer covers."""
    own = [item for item in history if writers.get_writer(item) == frozenset(request.writer)]
    return _find_surplus(request, own)


def find_failed_first_passes(
    request: VolumeBackupRequest, history: Sequence[ResticSnapshot]
) -> list[str]:
    """Return the IDs of the first passes since the last backup.

    The newest stays while there is no backup, because a first upload may have taken days.
    """
    failed: list[str] = []
    has_backup = False
    for item in history:
        is_own = writers.get_writer(item) == frozenset(request.writer)
        if is_own and snapshot_lineage_tag(request.line) in item.tags:
            if COMPLETE_TAG in item.tags:
                failed.clear()
                has_backup = True
            elif FIRST_PASS_TAG in item.tags:
                failed.append(item.id)
    return failed if has_backup else failed[:-1]


def find_outdated_inheritance(
    request: VolumeBackupRequest, history: Sequence[ResticSnapshot], now_ms: int
) -> list[ResticSnapshot]:
    """Return the expired snapshots of previous lineages and writers. The caller must check that no
    other cluster still needs them.
    """
    unpinned = [item for item in history if not item.id.startswith(request.pinned)]
    outdated = lineage.find_abandoned_snapshots(unpinned, request.lines, now_ms)
    current = [item for item in history if snapshot_lineage_tag(request.line) in item.tags]
    last_ms = writers.find_last_backup_times(current)
    surplus = _find_surplus(request, current)
    return outdated + [
        item
        for item in current
        if item.id in surplus
        and last_ms[writers.get_writer(item)] < now_ms - lineage.OTHER_LINEAGE_RETENTION_MS
    ]


def _find_surplus(request: VolumeBackupRequest, snapshots: Sequence[ResticSnapshot]) -> set[str]:
    if request.has_default_retention:
        # An untagged snapshot may be from a removed `backup` block, whose retention is unknown.
        snapshots = [item for item in snapshots if lineage.DEFAULT_RETENTION_TAG in item.tags]
    return lineage.find_expired_snapshots(
        snapshots,
        request.line,
        request.keep,
        request.spared,
        keep_daily=request.keep_daily,
        keep_weekly=request.keep_weekly,
        pinned=request.pinned,
        has_schedule=request.has_schedule,
    )
