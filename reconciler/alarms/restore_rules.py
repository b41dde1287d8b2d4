"""Derive the alarms about an unfinished restore, and a lost cluster that returned. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CLUSTER_BACKUP_KEY, RivalCluster, VolumeBackups
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.util.clock import format_rfc3339

RIVAL_ALARM_DURATION_MS = 26 * 3_600_000
"""A running cluster backs itself up daily, so one without a backup for this long is off."""


def evaluate_rival_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for each other cluster that runs the same workloads.

    Neither cluster pauses by itself, because the rebuilt one may be a test that lacked `--drill`.
    """
    for rival in state.backups.get(CLUSTER_BACKUP_KEY, VolumeBackups()).rivals:
        # A replacement may now use another store, so also count from when it was first noticed.
        seen_ms = max(rival.backup_ms, rival.since_ms if rival.is_replacement else 0)
        if now_ms - seen_ms < RIVAL_ALARM_DURATION_MS:
            headline = _describe_rival(rival)
            yield make_alarm(
                AlarmKind.RESTORE,
                rival.name,
                "failed",
                f"{headline}: both may run the same tasks and services; turn one of them off",
                since_ms=rival.since_ms,
                impact="tasks may run twice, and writes may go to two copies of the data",
                hint=f"this alarm ends a day after the last backup of {rival.name}, which was at "
                f"{format_rfc3339(rival.backup_ms)[:19]}Z",
                headline=headline,
            )


def _describe_rival(rival: RivalCluster) -> str:
    if rival.is_disk_copy:
        return f"cluster {rival.name} runs on another copy of this cluster's disk"
    if rival.is_replacement:
        return f"cluster {rival.name} was rebuilt from this cluster's backup, to replace it"
    return f"cluster {rival.name}, which this cluster replaces, is running again"


def evaluate_restore_alarms(state: State) -> Iterator[Alarm]:
    """Yield an alarm while a restore pauses the cluster. A drill is meant to stay paused."""
    restore = state.restore
    if restore is None or restore.finished_ms or state.drill:
        return
    paused = "alarms, log exports, certificate renewal and git sources are paused"
    yield make_alarm(
        AlarmKind.RESTORE,
        "cluster",
        "failed",
        f"the rebuild of {restore.cluster} is in progress: scheduled tasks, {paused} until it ends"
        if restore.is_rebuild
        else f"the restore of {restore.cluster} is not finished: {paused} until you run: "
        "mill restore --finish",
        since_ms=restore.loaded_ms,
        impact="nobody is notified of failures",
        hint="it finishes by itself; repeat the command to follow it"
        if restore.is_rebuild
        else "finish it if this cluster replaces the original, but not on a test copy",
        command="" if restore.is_rebuild else "mill restore --finish",
    )
