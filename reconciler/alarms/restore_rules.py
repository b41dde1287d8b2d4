"""Derive the alarm about an unfinished restore of the cluster. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind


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
        who="nobody is notified of failures",
        hint="it finishes by itself; repeat the command to follow it"
        if restore.is_rebuild
        else "finish it if this cluster replaces the original, but not on a test copy",
        line="" if restore.is_rebuild else "mill restore --finish",
    )
