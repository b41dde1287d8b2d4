"""The `Alarm` value, and grouping alarms by root cause. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal

import msgspec

from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits

Severity = Literal["now", "failed", "soon"]
SEVERITY_RANK: dict[Severity, int] = {"now": 0, "failed": 1, "soon": 2}
FaultScope = Literal["", "node", "traffic"]
"""The workloads that a machine's fault can break: none, those on its node, or also any other that
receives or sends requests."""


class Alarm(msgspec.Struct, frozen=True, kw_only=True):
    """A problem in the cluster that needs an operator's attention.

    `severity`: clients are affected `now`, something has `failed`, or it will fail `soon`.
    `cause`: the id of the alarm that caused this one. `command`: the suggested command.
    `status_lines`: the alarm's lines in `mill status`, empty if another alarm's line covers it.
    `part`: distinguishes alarms of the same kind and subject. `headline`: the effect on users in a
    few words, if the first clause of `summary` does not give it.
    """

    kind: AlarmKind
    subject: str
    severity: Severity
    summary: str
    status_lines: tuple[str, ...]
    since_ms: int = 0
    cause: str = ""
    impact: str = ""
    hint: str = ""
    command: str = ""
    part: str = ""
    headline: str = ""
    scope: FaultScope = ""
    log_source: str = ""
    """The service, allocation or run whose log is the evidence. Only the API reads that log."""
    failed_ms: int | None = None
    """For an alarm that outlasts its failure: the time of the last failure, or 0 if the newest
    evidence shows none."""
    is_planned: bool = False
    """The outage is the expected pause of a move or a drain."""
    is_unreachable: bool = False
    """For a source: its repository cannot be read, which says nothing about its commits."""
    healthy_ms: int = 0
    """For a service that is down: when a replica last became healthy."""
    is_serving: bool = False
    """For a service without a healthy replica: it still responds."""
    is_crashing: bool = False
    """A replica that had been restarted has exited again."""
    follows: frozenset[str] = frozenset()
    """The ids of the faults that it is known to rest on. Any other `cause` is a guess."""
    affects: frozenset[str] = frozenset()
    """The services and tasks that run on the failed thing, or declare a dependency on it."""
    stopped_dependencies: tuple[str, ...] = ()
    """The services that its workload needs, and that a user has scaled to zero."""
    own_severity: Severity | None = None
    """Set for a root cause, whose `severity` is that of its worst symptom."""

    @property
    def id(self) -> str:
        """Return an id that is stable while the alarm is active, and when it recurs."""
        return f"{self.kind}:{self.subject}" + (f":{self.part}" if self.part else "")


def make_alarm(
    kind: AlarmKind,
    subject: str,
    severity: Severity,
    summary: str,
    *,
    since_ms: int = 0,
    cause: str = "",
    impact: str = "",
    hint: str = "",
    command: str = "",
    headline: str = "",
    scope: FaultScope = "",
    log_source: str = "",
    failed_ms: int | None = None,
) -> Alarm:
    """Create an alarm whose summary is also its only line in `mill status`."""
    return Alarm(
        kind=kind,
        subject=subject,
        severity=severity,
        summary=summary,
        status_lines=(summary,),
        since_ms=since_ms,
        cause=cause,
        impact=impact,
        hint=hint,
        command=command,
        headline=headline,
        scope=scope,
        log_source=log_source,
        failed_ms=failed_ms,
    )


def format_name_list(names: list[str], max_names: int = 3) -> str:
    """Join names as `a, b and c`, or as `a, b, c and 2 more` beyond `max_names`."""
    omitted = len(names) - max_names
    if omitted > 0:
        return f"{', '.join(names[:max_names])} and {omitted} more"
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1] if names else "")))


def find_root_cause(alarm: Alarm, alarms_by_id: Mapping[str, Alarm]) -> Alarm:
    """Follow the alarm's chain of causes and return the alarm at its start."""
    visited = {alarm.id}
    while (cause := alarms_by_id.get(alarm.cause)) is not None and cause.id not in visited:
        visited.add(cause.id)
        alarm = cause
    return alarm


def group_by_root_cause(alarms: Iterable[Alarm]) -> list[list[Alarm]]:
    """Group alarms by root cause, with the root first in each group.

    Groups are sorted by severity. Faults of machines come first, because they may explain the
    others, and then the oldest.
    """
    alarms_by_id = {alarm.id: alarm for alarm in alarms}
    groups: dict[str, list[Alarm]] = {}
    for alarm in alarms_by_id.values():
        groups.setdefault(find_root_cause(alarm, alarms_by_id).id, []).append(alarm)
    for root, group in groups.items():
        group.sort(key=lambda alarm: (alarm.id != root, *_severity_sort_key(alarm)))
    return sorted(groups.values(), key=lambda group: _severity_sort_key(group[0]))


def _severity_sort_key(alarm: Alarm) -> tuple[int, bool, bool, int, str]:
    rank = SEVERITY_RANK[alarm.severity]
    is_machine_fault = get_alarm_traits(alarm.kind).in_doctor
    return rank, not is_machine_fault, not alarm.since_ms, alarm.since_ms, alarm.id
