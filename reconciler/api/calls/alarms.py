"""The API calls for alarms."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.alarms import (
    AlarmHistory,
    AlarmList,
    SilenceAlarmRequest,
    SilenceAlarmResponse,
    TestNotificationResponse,
)


class ListAlarms(Call[AlarmList], frozen=True):
    """List active alarms, each root cause followed by its effects."""

    route = Route("GET", "/v1/alarms", role="read")


class ListAlarmHistory(Call[AlarmHistory], frozen=True):
    """List when production had outages and failures."""

    route = Route("GET", "/v1/alarm-history", role="read")


class SilenceAlarm(Call[SilenceAlarmResponse], frozen=True):
    """Silence an alarm."""

    route = Route("PUT", "/v1/alarms/{name}/silence", role="deploy")
    name: str
    body: SilenceAlarmRequest


class SendTestNotification(Call[TestNotificationResponse], frozen=True):
    """Send a test notification."""

    route = Route("POST", "/v1/alarms/{name}/test", role="deploy")
    name: str
