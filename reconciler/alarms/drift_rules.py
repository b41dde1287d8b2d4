"""Derive the alarm about settings that differ from the applied cluster file. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.executor.leader.cluster_settings import find_drift
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind


def evaluate_drift_alarm(state: State) -> Iterator[Alarm]:
    """Yield an alarm that names each changed setting, and the user who changed it."""
    drift = find_drift(state)
    if not drift or state.cluster_file is None:
        return
    whole_blocks = tuple(f"{change.setting}." for change in drift if not change.attribute)
    users = state.cluster_file.changed_by
    names = [
        change.setting + (f" (by {users[change.setting]})" if users.get(change.setting) else "")
        for change in drift
        if not change.setting.startswith(whole_blocks)
    ]
    yield make_alarm(
        AlarmKind.DRIFT,
        "cluster",
        "soon",
        f"settings differ from the applied cluster file: {format_name_list(names)}",
        hint="copy the change into the file and apply it, or undo it with: mill cluster apply "
        "--overwrite",
        command="mill cluster export",
    )
