"""Decide which notification is due for a receiver. Pure.

There is one rule: a failure is sent unless an unresolved notification has named the thing that
fails, with at least that severity. A guessed cause changes only the wording of a message.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

import msgspec
from msgspec.structs import replace

from reconciler.alarms.alarm import (
    SEVERITY_RANK,
    Alarm,
    Severity,
    find_root_cause,
    group_by_root_cause,
)
from reconciler.alarms.incident_memory import INCIDENT_WINDOW_MS
from reconciler.alarms.notifications import (
    AlarmNotification,
    RootCauseAlarmGroup,
    sanitize_to_single_line,
)
from reconciler.alarms.rollback_announcements import RollbackAnnouncement
from reconciler.fsm.state_records import SentNotification
from reconciler.language.alarm_kinds import RELEASE_KIND, AlarmKind, get_alarm_traits
from reconciler.language.spec import AlarmSpec

RESOLVE_DELAY_S = 300.0
"""How long an alarm must be absent to count as resolved. Doubles with each recurrence."""
MAX_RESOLVE_DELAY_S = 3_600.0
RECURRENCE_WINDOW_MS = 24 * 3_600_000
"""An alarm that fires again within a day of being resolved counts as a recurrence."""
MIN_RECOVERY_MS = 60_000
"""A shorter recovery is part of a crash loop, or of an alarm that flaps."""
AFTERMATH_MS = 20_000
"""How late a failure may be counted, or be reported to a new leader."""
MAX_CAUSES = 10
"""Further causes in one notification are only counted."""
MAX_RESOLVED = 100
"""Resolved alarms in one message. The rest follow in the next, so that none is left open."""
_SERVICE_KINDS = ("service", "errors", "restarts", "oom", "processes", "room")


class _Observation(msgspec.Struct):
    """This leader's history of one alarm. Times in seconds are by the monotonic clock.

    `unreported_s`: for how long in all it has needed a message. `reported_ms`: when a notification
    last covered its past failures. `caused_ms`: when it last had a cause.
    """

    first_ms: int
    last_s: float
    reported_ms: int = 0
    unreported_s: float = 0.0
    caused_ms: int = 0


class _Outage(msgspec.Struct):
    """The last period in which a topic may have affected users. A time of 0 is not known."""

    start_s: float
    start_ms: int
    previous_end_ms: int
    end_ms: int = 0


class ReceiverTracker(msgspec.Struct):
    """Follows the alarms for one receiver, from the time at which this node became the leader."""

    receiver: str
    delay_s: float
    resolve_delay_s: float = RESOLVE_DELAY_S
    _started_ms: int = 0
    _now_ms: int = 0
    _now_s: float = 0.0
    _alarms: dict[str, Alarm] = {}
    _records: dict[str, SentNotification] = {}
    _open_records: dict[str, list[SentNotification]] = {}
    """The unresolved records by topic, newest first."""
    _observations: dict[str, _Observation] = {}
    _outages: dict[str, _Outage] = {}

    def observe(
        self, alarms: Iterable[Alarm], sent: Iterable[SentNotification], now_ms: int, now_s: float
    ) -> None:
        """Take in the active alarms and the sent notifications, and update their histories."""
        if now_ms < self._now_ms:
            self._move_times_back(self._now_ms - now_ms + round(1000 * (now_s - self._now_s)))
        earlier = self._alarms
        self._alarms = {alarm.id: alarm for alarm in alarms}
        self._records = {record.alarm: record for record in sent if record.to == self.receiver}
        self._started_ms = self._started_ms or now_ms
        self._now_ms = now_ms
        self._now_s = now_s
        for name, alarm in self._alarms.items():
            seen = self._observations.setdefault(name, _Observation(now_ms, now_s))
            # A node that is down again so soon was silent for much of the time in between.
            is_flapping = alarm.kind == "node" and 1000 * (now_s - seen.last_s) < MIN_RECOVERY_MS
            if name in earlier or is_flapping:
                seen.unreported_s += now_s - seen.last_s
            seen.last_s = now_s
            seen.caused_ms = now_ms if alarm.cause else seen.caused_ms
        outages = {_get_topic(a.id): a for a in self._alarms.values() if self._is_outage(a)}
        for topic, alarm in outages.items():
            last = self._outages.get(topic)
            if last is None or last.end_ms:
                report_delay_ms = AFTERMATH_MS if get_alarm_traits(alarm.kind).in_doctor else 0
                start_ms = now_ms if last or now_ms - self._started_ms > report_delay_ms else 0
                self._outages[topic] = _Outage(now_s, start_ms, last.end_ms if last else 0)
        for topic in self._outages.keys() - outages.keys():
            self._outages[topic].end_ms = self._outages[topic].end_ms or now_ms
        self._open_records = {}
        for record in sorted(self._records.values(), key=lambda record: -record.at_ms):
            if not record.resolved_ms:
                self._open_records.setdefault(_get_topic(record.alarm), []).append(record)
                seen = self._observations.setdefault(record.alarm, _Observation(now_ms, now_s))
                if _get_topic(record.alarm) in outages:  # It may go on under another name.
                    seen.last_s = now_s
        self._observations = {
            name: seen
            for name, seen in self._observations.items()
            if now_s - seen.last_s <= self.resolve_delay_s or _get_topic(name) in self._open_records
        }

    def _move_times_back(self, shift_ms: int) -> None:
        """Shift the remembered times after the clock was set back, to match the stored records."""
        for history in (self, *self._observations.values(), *self._outages.values()):
            for field in history.__struct_fields__:
                if field.endswith("_ms") and (time_ms := getattr(history, field)):
                    setattr(history, field, time_ms - shift_ms)

    def build_due_notification(
        self,
        spec: AlarmSpec,
        cluster: str,
        silences: frozenset[str],
        announcements: Iterable[RollbackAnnouncement] = (),
    ) -> AlarmNotification | None:
        """Return the notification that should be sent after the last `observe`, or None.

        Each of `announcements` is included once, in place of its alarm.
        """
        pending = [
            item
            for item in announcements
            if item.id not in self._records
            and (
                _is_subscribed(item.alarm, spec)
                or (item.is_automatic and "deploy" in spec.only)
                or (item.undoes_release and RELEASE_KIND in spec.only)
            )
            and not is_alarm_silenced(item.alarm, silences)
        ]
        muted = silences | {f"message:{self.receiver}", *(item.alarm.id for item in pending)}
        effects = self._choose_alarms(spec, muted)
        records = [self._record(self._alarms[name], alarms) for name, alarms in effects.items()]
        occurrence = [self._identify_occurrence(name) for name in effects]
        groups = [self._describe(group) for group in group_by_root_cause(chain(*effects.values()))]
        due_ms = self._now_ms - 1000 * self.delay_s
        due = [item for item in pending if item.alarm.since_ms <= due_ms]
        for item in reversed(due[:MAX_CAUSES]):
            groups.insert(0, RootCauseAlarmGroup(item.alarm))
            occurrence.append(item.alarm.since_ms)
            record = self._record(item.alarm, [item.alarm])
            records.append(replace(record, alarm=item.id, resolved_ms=self._now_ms))
            if item.alarm.id in self._alarms:  # Only its end is still to be sent.
                records.append(replace(record, times=1))
        resolved = sorted(self._iter_resolved(), key=lambda item: item.alarm)[:MAX_RESOLVED]
        if not groups and not resolved:
            return None
        return AlarmNotification(
            cluster=cluster,
            began=tuple(groups[:MAX_CAUSES]),
            over=tuple(resolved),
            more=max(0, len(groups) - MAX_CAUSES),
            affected=tuple(sorted({name for item in records for name in item.affected or ()})),
            told=(*records, *resolved),
            occurrence=(*occurrence, *(item.at_ms for item in resolved)),
        )

    def _choose_alarms(self, spec: AlarmSpec, silences: frozenset[str]) -> dict[str, list[Alarm]]:
        """Return the alarms to send, by the id of their origin.

        A message waits for one failure to last. It then includes the rest of that incident, the
        failures that are nearly due, and the failed tasks, for which waiting changes nothing.
        """
        unreported = []
        due_roots = set()
        for alarm in self._alarms.values():
            seen = self._observations[alarm.id]
            if not self._is_wanted(alarm, spec, silences):
                seen.unreported_s = 0.0
            elif self._is_reported(alarm):
                seen.unreported_s = 0.0
                seen.reported_ms = self._now_ms if alarm.failed_ms else 0
            elif not self._has_ended(alarm, seen):
                root = find_root_cause(alarm, self._alarms).id
                # A cause that has just ended may take its effect with it, or may return.
                uncaused_s = abs(self._now_ms - seen.caused_ms) / 1000
                is_settled = alarm.cause or uncaused_s >= self.delay_s
                if is_settled and seen.unreported_s >= self.delay_s:
                    due_roots.add(root)
                is_nearly_due = is_settled and seen.unreported_s >= self.delay_s / 2
                unreported.append((alarm, root, is_nearly_due or alarm.kind == AlarmKind.TASK))
        effects: dict[str, list[Alarm]] = {
            self._find_origin(alarm).id: []
            for alarm, root, can_join in unreported
            if due_roots and (root in due_roots or can_join)
        }
        for alarm in self._alarms.values():
            effects.get(self._find_origin(alarm).id, []).append(alarm)
        return effects

    def _is_wanted(self, alarm: Alarm, spec: AlarmSpec, silences: frozenset[str]) -> bool:
        """Return True if the receiver subscribes to a failure that is not silenced or planned."""
        origin = self._find_origin(alarm)
        if is_alarm_silenced(alarm, silences) or is_alarm_silenced(origin, silences):
            return False
        if any(item.is_planned for item in self._list_faults_under(alarm)):
            return False
        is_wanted_outage = _get_rank(alarm) == 0 and _is_subscribed(alarm, spec)
        return is_wanted_outage or _is_subscribed(origin, spec)

    def _is_reported(self, alarm: Alarm) -> bool:
        """Return True if an unresolved notification has named the failure, with its severity."""
        topic = _get_topic(alarm.id)
        own_records = self._list_open_records(alarm, alarm)
        if own_records and not self._is_new_outage(alarm, own_records[0]):
            return True
        faults = [item for item in self._list_faults_under(alarm) if _get_topic(item.id) != topic]
        outage = self._outages.get(topic)
        recovered_ms = 0
        # Nothing recovers for good while a node or a service that it needs is down.
        can_recover = not any(fault.kind in ("node", "service") for fault in faults)
        if can_recover and outage and outage.start_ms - outage.previous_end_ms >= MIN_RECOVERY_MS:
            recovered_ms = outage.previous_end_ms
        records = (record for fault in faults for record in self._list_open_records(fault, alarm))
        if any(_has_named(record, alarm) and recovered_ms <= record.at_ms for record in records):
            return True
        # A record of 0.13.0 or earlier stands for all that its root cause was thought to explain.
        root_records = self._list_open_records(find_root_cause(alarm, self._alarms), alarm)
        is_inherited = not own_records and self._observations[alarm.id].first_ms == self._started_ms
        return is_inherited and any(record.affected is None for record in root_records)

    def _list_open_records(self, fault: Alarm, alarm: Alarm) -> list[SentNotification]:
        """Return the unresolved records about `fault` that are at least as severe as `alarm`."""
        severities = list(SEVERITY_RANK)[: _get_rank(alarm) + 1]
        records = self._open_records.get(_get_topic(fault.id), ())
        return [
            record
            for record in records
            if record.severity in severities and (fault.is_unreachable or not record.is_unreachable)
        ]

    def _is_outage(self, alarm: Alarm) -> bool:
        """Return True for an outage, or a machine's failure, which may break its ingress unseen."""
        if alarm.failed_ms is not None and self._now_ms - alarm.failed_ms > MIN_RECOVERY_MS:
            return False
        return _get_rank(alarm) <= (1 if get_alarm_traits(alarm.kind).in_doctor else 0)

    def _is_new_outage(self, alarm: Alarm, record: SentNotification) -> bool:
        """Return True if users are affected again, before the last outage was resolved."""
        topic = _get_topic(alarm.id)
        if not self._is_outage(alarm) or alarm.cause == topic:
            return False
        if alarm.kind == AlarmKind.ERRORS and alarm.id == record.alarm:
            # It cannot flap, because it ends on evidence.
            return record.at_ms < alarm.since_ms <= self._now_ms
        outage = self._outages[topic]
        is_dated = alarm.kind == AlarmKind.NODE or alarm.healthy_ms > record.at_ms
        start_ms = outage.start_ms or (alarm.since_ms if is_dated else 0)
        if alarm.is_crashing and start_ms - alarm.healthy_ms < MIN_RECOVERY_MS:
            return False
        # From the third outage, it or the recovery before it must be long. The delay counts too.
        is_repeat = record.times > 1 and start_ms - outage.previous_end_ms < MIN_RECOVERY_MS
        wait_s = MIN_RECOVERY_MS / 1000 - self.delay_s if is_repeat else 0
        return record.at_ms < start_ms <= self._now_ms and self._now_s - outage.start_s > wait_s

    def _has_ended(self, alarm: Alarm, seen: _Observation) -> bool:
        """Return True if an alarm only outlasts a failure that needs no message any more."""
        if (failed_ms := alarm.failed_ms) is None:
            return False
        is_aftermath = alarm.kind in (AlarmKind.ERRORS, AlarmKind.RESTARTS) and not alarm.cause
        if failed_ms <= max(seen.reported_ms, seen.caused_ms if is_aftermath else 0) + AFTERMATH_MS:
            return True
        # The last leader would have sent it, if it had not been part of a reported incident.
        return failed_ms < self._started_ms - 1000 * self.delay_s and any(
            item.since_ms - INCIDENT_WINDOW_MS <= failed_ms <= (item.resolved_ms or failed_ms)
            for item in self._records.values()
            if _has_named(item, alarm)
        )

    def _find_origin(self, alarm: Alarm) -> Alarm:
        """Follow the alarm's causes for as long as they are known, and not guessed."""
        while alarm.cause in alarm.follows and alarm.cause in self._alarms:
            alarm = self._alarms[alarm.cause]
        return alarm

    def _list_faults_under(self, alarm: Alarm) -> list[Alarm]:
        """Return the alarm, and those that it is known to follow from, directly or not."""
        names = [alarm.id]
        for name in names:
            names += sorted((self._alarms[name].follows & self._alarms.keys()).difference(names))
        return [self._alarms[name] for name in names]

    def _describe(self, group: list[Alarm]) -> RootCauseAlarmGroup:
        """Give a group's first alarm its worst severity, and name a cause that is not sent."""
        first = replace(group[0], severity=_find_worst_severity(group))
        if first.cause:
            guess = f"it may follow from: {find_root_cause(first, self._alarms).summary}"
            first = replace(first, hint="; ".join(filter(None, (first.hint, guess))))
        return RootCauseAlarmGroup(first, tuple(group[1:]))

    def _record(self, origin: Alarm, effects: list[Alarm]) -> SentNotification:
        affected = {name for alarm in effects for name in alarm.affects}
        affected |= {alarm.subject for alarm in effects if _needs_naming(alarm)}
        severity = _find_worst_severity(effects)
        times = 1
        if previous := self._records.get(origin.id):
            is_recent = self._now_ms - previous.resolved_ms < RECURRENCE_WINDOW_MS
            is_recurrence = is_recent if previous.resolved_ms else previous.severity == severity
            times = previous.times + is_recurrence
        return SentNotification(
            to=self.receiver,
            alarm=origin.id,
            severity=severity,
            what=sanitize_to_single_line(origin.summary),
            at_ms=self._now_ms,
            since_ms=origin.since_ms or self._now_ms,
            times=times,
            affected=tuple(sorted(affected)),
            is_unreachable=origin.is_unreachable,
        )

    def _identify_occurrence(self, name: str) -> int:
        if previous := self._records.get(name):
            return previous.resolved_ms or previous.at_ms
        return self._alarms[name].since_ms or self._observations[name].first_ms

    def _iter_resolved(self) -> Iterator[SentNotification]:
        for record in chain(*self._open_records.values()):
            delay_s = self.resolve_delay_s * 2 ** min(record.times - 1, 10)
            delay_s = min(delay_s, max(self.resolve_delay_s, MAX_RESOLVE_DELAY_S))
            absent_s = self._now_s - self._observations[record.alarm].last_s
            if record.alarm not in self._alarms and absent_s >= delay_s:
                yield replace(record, resolved_ms=self._now_ms)


def _get_rank(alarm: Alarm) -> int:
    return SEVERITY_RANK[alarm.own_severity or alarm.severity]


def _find_worst_severity(alarms: Iterable[Alarm]) -> Severity:
    return list(SEVERITY_RANK)[min(map(_get_rank, alarms))]


def _get_topic(alarm_id: str) -> str:
    """Return the thing that an alarm is about. The ways in which a service fails share one topic,
    as do those of a task.
    """
    kind, _, subject = alarm_id.partition(":")
    if kind in _SERVICE_KINDS:
        return f"{AlarmKind.SERVICE}:{subject}"
    return f"{AlarmKind.TASK}:{subject}" if kind == AlarmKind.SCHEDULE else alarm_id


def _needs_naming(alarm: Alarm) -> bool:
    """Return True for an alarm about a service, a task, or a host that its visitors cannot use."""
    if alarm.kind == AlarmKind.CERTIFICATE:
        return _get_rank(alarm) == 0
    return get_alarm_traits(alarm.kind).has_workload_subject


def _has_named(record: SentNotification, alarm: Alarm) -> bool:
    return record.affected is None or not _needs_naming(alarm) or alarm.subject in record.affected


def is_alarm_silenced(alarm: Alarm, silences: frozenset[str]) -> bool:
    """Return whether an operator has muted the alarm by its id, its kind or its subject."""
    return not silences.isdisjoint((alarm.id, alarm.kind, alarm.subject))


def _is_subscribed(alarm: Alarm, spec: AlarmSpec) -> bool:
    notifies = get_alarm_traits(alarm.kind).notifies
    if not spec.only:
        return notifies
    return alarm.kind in spec.only or (alarm.severity in spec.only and notifies)
