"""Remember when alarms began and what caused them, which one evaluation cannot tell.

The memory is not in the log. To a new leader, all active alarms begin together.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from reconciler.alarms.alarm import Alarm

INCIDENT_WINDOW_MS = 120_000
"""A failure that begins longer than this after a fault is a new incident."""


class IncidentMemory(msgspec.Struct):
    """The start and the last known cause of each active alarm."""

    suspects: dict[str, str] = {}
    """By alarm id: the description of the last fault that explained it."""
    _now_ms: int = 0
    _started_ms: dict[tuple[str, str], int] = {}
    """By id and severity, because a warning that becomes a failure is a new fault."""
    _joined_ms: dict[tuple[str, str, str], int] = {}
    """When a fault last explained a subject's alarm of a severity."""

    def observe(self, alarms: Collection[Alarm], now_ms: int) -> None:
        """Record the start of new alarms, and forget those that have ended."""
        if abs(now_ms - self._now_ms) > INCIDENT_WINDOW_MS:  # another node has led meanwhile
            self._started_ms = {}
            self.suspects = {}
        self._now_ms = now_ms
        keys = [(alarm.id, alarm.severity) for alarm in alarms]
        self._started_ms = {key: self._started_ms.get(key, now_ms) for key in keys}
        self.suspects = {name: self.suspects[name] for name, _ in keys if name in self.suspects}
        self._joined_ms = {
            key: at_ms
            for key, at_ms in self._joined_ms.items()
            if now_ms - at_ms <= INCIDENT_WINDOW_MS
        }

    def suspect(self, alarm: Alarm, fault: Alarm) -> None:
        """Remember a fault as a possible cause, unless the alarm began long before it."""
        fault_ms = fault.since_ms or self._started_ms[fault.id, fault.severity]
        if not 0 < alarm.since_ms < fault_ms - INCIDENT_WINDOW_MS:
            self.suspects[alarm.id] = fault.summary

    def join_incident(self, alarm: Alarm, fault: Alarm) -> bool:
        """Count `alarm` as a symptom of `fault` and return True, unless it began long after it.

        A service that keeps failing in different ways, as in a crash loop, stays in its incident.
        """
        key = fault.id, alarm.subject, alarm.severity
        has_joined = key in self._joined_ms or (fault.id, alarm.subject, "now") in self._joined_ms
        fault_ms = self._started_ms[fault.id, fault.severity]
        is_late = self._started_ms[alarm.id, alarm.severity] - fault_ms > INCIDENT_WINDOW_MS
        if is_late and not has_joined:
            return False
        self._joined_ms[key] = self._now_ms
        return True
