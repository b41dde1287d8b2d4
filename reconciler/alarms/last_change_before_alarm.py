"""Find the last change to the cluster before an alarm started, which is the first thing
to suspect.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.notifications import AlarmNotification
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import get_alarm_traits
from reconciler.plan.missing_containers import SHUTDOWN_REASON
from reconciler.plan.releases.change_history import (
    ClusterChange,
    find_last_change_before_alarm,
    list_cluster_changes,
)
from reconciler.util.clock import format_rfc3339

MAX_ANNOTATED_ALARMS = 50
"""Bounds the work in a large outage: only the first alarms get a last change."""


def find_last_change_before_each_alarm(
    state: State, alarms: Sequence[Alarm]
) -> dict[str, ClusterChange]:
    """Map each alarm's id to the last cluster change, such as a deploy, before the alarm started.

    Warnings, and alarms that another alarm or a planned reboot caused, are left out.
    """
    causes = [
        alarm
        for alarm in alarms
        if alarm.since_ms
        and not alarm.cause
        and alarm.severity != "soon"
        and SHUTDOWN_REASON not in alarm.summary
        and not get_alarm_traits(alarm.kind).names_change
    ][:MAX_ANNOTATED_ALARMS]
    changes = list_cluster_changes(state) if causes else []
    return {
        alarm.id: change for alarm in causes if (change := _find_last_change(state, changes, alarm))
    }


def _find_last_change(
    state: State, changes: Sequence[ClusterChange], alarm: Alarm
) -> ClusterChange | None:
    if get_alarm_traits(alarm.kind).is_node_failure:
        changes = [
            change
            for change in changes
            if (change.kind, change.subject) == ("drain", alarm.subject)
        ]
    return find_last_change_before_alarm(state, changes, alarm.since_ms, alarm.subject)


def add_last_changes_to_notification(state: State, message: AlarmNotification) -> AlarmNotification:
    """Return a copy of the notification in which each new alarm names the last cluster change
    before it.
    """
    changes = find_last_change_before_each_alarm(state, [cause.root for cause in message.began])
    return replace(
        message,
        began=tuple(
            replace(cause, last_change=_describe_change(changes[cause.root.id]))
            if cause.root.id in changes
            else cause
            for cause in message.began
        ),
    )


def _describe_change(change: ClusterChange) -> str:
    at = format_rfc3339(change.at_ms)[:16].replace("T", " ")
    return f"{change.summary} ({f'{change.by}, ' if change.by else ''}{at} UTC)"
