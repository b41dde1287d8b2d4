"""Choose which alarms to send to a receiver, and format the notification. Pure."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.alarms.alarm import SEVERITY_RANK, Alarm, group_by_root_cause
from reconciler.alarms.incident_memory import INCIDENT_WINDOW_MS
from reconciler.alarms.rollback_announcements import RollbackAnnouncement
from reconciler.fsm.state_records import SentNotification
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.language.spec import AlarmSpec
from reconciler.util.clock import format_rfc3339

WEBHOOK_LEVELS: dict[str, str] = {"now": "critical", "failed": "error", "soon": "warning"}
"""The `level` of each severity in webhooks."""


RESOLVE_DELAY_S, MAX_RESOLVE_DELAY_S = 300.0, 3_600.0
"""How long an alarm must be absent to count as resolved. Doubles with each recurrence."""
RECURRENCE_WINDOW_MS = 24 * 3_600_000
"""An alarm that fires again within a day of being resolved counts as a recurrence."""
MIN_RECOVERY_S = 60.0
"""Limits the notifications about a flapping alarm. From its third outage, an outage is announced
only if it, or the recovery before it, has lasted this long.
"""
AFTERMATH_MS = 20_000
"""A failure that is counted this soon after its cause has ended may have happened before that."""
MAX_CAUSES, MAX_SYMPTOMS = 10, 5
"""Limits for one notification; further causes and symptoms are only counted."""
MAX_RESOLVED = 100
"""Resolved alarms in one message. The rest follow in the next, so that none is left open."""
MAX_FIELD_CHARS = 300
_MACHINE_KINDS = {kind.value for kind in AlarmKind if get_alarm_traits(kind).in_doctor}
_CONTROL_CHARS_RE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2066-\u2069\ufeff]+"
)


class RootCauseAlarmGroup(msgspec.Struct, frozen=True):
    """A root-cause alarm with the alarms that it caused."""

    root: Alarm
    symptoms: tuple[Alarm, ...] = ()
    last_change: str = ""


class AlarmNotification(msgspec.Struct, frozen=True, kw_only=True):
    """One message to a receiver about new and resolved alarms.

    `began`: the new alarms. `over`: the resolved alarms. `more`: the number of omitted new alarms.
    """

    cluster: str
    began: tuple[RootCauseAlarmGroup, ...] = ()
    over: tuple[SentNotification, ...] = ()
    more: int = 0
    told: tuple[SentNotification, ...] = ()
    """The records of this notification to write to the Raft log after it is delivered."""
    occurrence: tuple[int, ...] = ()
    """Times that distinguish this message from others about the same alarms. Unlike the times in
    `told`, they do not change between retries."""

    @property
    def id(self) -> str:
        """Identify the message: receivers drop a second one with the same id as a duplicate."""
        record_keys = [
            (record.to, record.alarm, record.severity, record.times, bool(record.resolved_ms))
            for record in self.told
        ]
        return hashlib.sha256(
            repr((self.cluster, record_keys, self.occurrence)).encode()
        ).hexdigest()[:24]


class ObservedOutage(NamedTuple):
    """A period in which an alarm affected users, after `recovery_s` in which it did not."""

    start_s: float
    start_ms: int
    recovery_s: float = math.inf
    end_s: float | None = None


class AlarmFirstAndLastSeen(msgspec.Struct):
    """When this leader first and last observed an alarm, by the monotonic clock.

    `first_ms` is `first_s` by the wall clock. `outage` is the last period in which the alarm may
    have affected users.
    """

    first_s: float
    last_s: float
    first_ms: int = 0
    outage: ObservedOutage | None = None
    alarm: Alarm | None = None
    """The alarm as it last was. It has had that severity since `severity_s`."""
    severity_s: float = -math.inf
    explained_s: float = -math.inf
    explained_ms: int = 0
    """When it last was planned, or a symptom of the alarm `explained_by`."""
    explained_by: str = ""
    absent_s: float = 0.0
    """How long it has been absent since then, or since `first_s`."""
    is_absent: bool = False

    def observe(self, alarm: Alarm | None, now_s: float, now_ms: int, root: str = "") -> None:
        """Record the alarm as it is now, or None if it is absent. `root` is its root cause."""
        if alarm is not None and self.alarm is None and now_s - self.first_s < AFTERMATH_MS / 1000:
            self.first_s = self.last_s = now_s  # A new leader has only now received the report.
        outage = self.outage
        if alarm is not None and _may_affect_users(alarm):
            if outage is None and self.first_s == now_s:
                # The outage may have begun under an earlier leader. Only these kinds of alarm have
                # a stable start time that shows this.
                is_dated = alarm.kind in (AlarmKind.ERRORS, AlarmKind.NODE)
                self.outage = ObservedOutage(now_s, alarm.since_ms if is_dated else 0)
            elif outage is None or outage.end_s is not None:
                recovery_s = now_s - (outage.end_s if outage and outage.end_s else self.first_s)
                self.outage = ObservedOutage(now_s, now_ms, recovery_s)
        elif outage is not None and outage.end_s is None:
            self.outage = outage._replace(end_s=now_s)
        if alarm is not None:
            # A node that is down again so soon was silent for much of the time in between.
            is_flapping = alarm.kind == AlarmKind.NODE and now_s - self.last_s < MIN_RECOVERY_S
            if self.is_absent and not is_flapping:
                self.absent_s += now_s - self.last_s
            if self.alarm is None or self.alarm.severity != alarm.severity:
                self.severity_s = now_s
            if alarm.cause or alarm.is_planned:
                self.explained_s, self.explained_ms, self.explained_by = now_s, now_ms, root
                self.absent_s = 0.0
            self.alarm, self.last_s = alarm, now_s
        self.is_absent = alarm is None


def build_due_notification(
    receiver: str,
    spec: AlarmSpec,
    cluster: str,
    active_alarms: Iterable[Alarm],
    sent_records: Mapping[str, SentNotification],
    observations: Mapping[str, AlarmFirstAndLastSeen],
    silenced: Iterable[str],
    now_ms: int,
    now_s: float,
    notify_delay_s: float,
    resolve_delay_s: float = RESOLVE_DELAY_S,
    rollbacks: Iterable[RollbackAnnouncement] = (),
) -> AlarmNotification | None:
    """Return the notification of new and resolved alarms that should be sent to `receiver` now, or
    None.

    An alarm is included only after `notify_delay_s` as a root cause, so that its symptoms can be
    reported in the same notification. Each of `rollbacks` is included once, in place of its alarm.
    """
    active_alarms, silences = list(active_alarms), frozenset(silenced)
    active_ids = {record.id for record in active_alarms}
    previous_records = {
        record.alarm: record for record in sent_records.values() if record.to == receiver
    }
    unannounced = [
        item
        for item in rollbacks
        if item.id not in previous_records
        and (
            _is_subscribed(item.alarm, spec)
            or (item.is_automatic and AlarmKind.DEPLOY in spec.only)
        )
        and not is_alarm_silenced(item.alarm, silences)
    ]
    due = [item for item in unannounced if now_ms - item.alarm.since_ms >= 1000 * notify_delay_s]
    due = due[:MAX_CAUSES]
    firing = [RootCauseAlarmGroup(item.alarm) for item in due]
    occurrence = [item.alarm.since_ms for item in due]
    records = [
        record
        for item in due
        for record in _record_announcement(receiver, item, active_alarms, now_ms)
    ]
    for group in group_by_root_cause(active_alarms):
        root = group[0]
        previous = previous_records.get(root.id)
        if (
            not any(_is_subscribed(a, spec) for a in group if a is root or a.severity == "now")
            or any(item.alarm.id == root.id for item in unannounced)
            or is_alarm_silenced(root, silences)
            or root.id == f"message:{receiver}"
            or not _has_lasted(group, observations[root.id], now_s, notify_delay_s)
            or _only_outlasts_failure(group, observations[root.id], previous_records, active_ids)
            or _repeats_machine_fault(group, observations, previous_records, now_s, notify_delay_s)
        ):
            continue
        is_new_outage = previous is not None and _is_new_outage(
            root, previous, observations[root.id].outage, now_s, notify_delay_s
        )
        # The stored severity is a plain string, but always one of the three severities.
        if (
            previous
            and not previous.resolved_ms
            and not is_new_outage
            and (
                SEVERITY_RANK[root.severity] >= SEVERITY_RANK[previous.severity]  # type: ignore[index]
                or now_s - observations[root.id].severity_s < notify_delay_s
            )
        ):
            continue
        is_recurrence = is_new_outage or (
            previous is not None
            and bool(previous.resolved_ms)
            and now_ms - previous.resolved_ms < RECURRENCE_WINDOW_MS
        )
        firing.append(RootCauseAlarmGroup(root, tuple(group[1:])))
        onset_ms = root.since_ms or observations[root.id].first_ms
        occurrence.append(previous.resolved_ms or previous.at_ms if previous else onset_ms)
        records.append(
            SentNotification(
                to=receiver,
                alarm=root.id,
                severity=root.severity,
                what=sanitize_to_single_line(root.what),
                at_ms=now_ms,
                since_ms=root.since_ms or now_ms,
                times=previous.times + is_recurrence if previous else 1,
            )
        )
    resolved = [
        record
        for name, record in sorted(previous_records.items())
        if not record.resolved_ms
        and name not in active_ids
        and _is_resolved(record, observations, now_s, resolve_delay_s)
    ]
    if not firing and not resolved:
        return None
    resolved_records = [replace(record, resolved_ms=now_ms) for record in resolved[:MAX_RESOLVED]]
    occurrence += [record.at_ms for record in resolved_records]
    return AlarmNotification(
        cluster=cluster,
        began=tuple(firing[:MAX_CAUSES]),
        over=tuple(resolved_records),
        more=max(0, len(firing) - MAX_CAUSES),
        told=(*records, *resolved_records),
        occurrence=tuple(occurrence),
    )


def _has_lasted(
    group: Sequence[Alarm], seen: AlarmFirstAndLastSeen, now_s: float, delay_s: float
) -> bool:
    """Return True if the group's first alarm has been a root cause for `delay_s` in all.

    The gaps of a flapping cause count too while requests fail, because it keeps the alarm about
    those requests from being sent.
    """
    has_errors = any(alarm.kind == AlarmKind.ERRORS and alarm.failed_ms for alarm in group[1:])
    absent_s = 0.0 if has_errors else seen.absent_s
    return now_s - max(seen.first_s, seen.explained_s) - absent_s >= delay_s


def _only_outlasts_failure(
    group: Sequence[Alarm],
    seen: AlarmFirstAndLastSeen,
    records: Mapping[str, SentNotification],
    active_ids: set[str],
) -> bool:
    """Return True if the group is recovering, or nothing has failed since its cause ended."""
    times_ms = [alarm.failed_ms for alarm in group if alarm.failed_ms is not None]
    if len(times_ms) < len(group):
        return False
    is_in_past_incident = any(
        name not in active_ids and _was_machine_failing(record, max(times_ms))
        for name, record in records.items()
    )
    if is_in_past_incident:
        if max(times_ms) < seen.first_ms - AFTERMATH_MS:
            return True  # Only an earlier leader knew its cause.
    elif group[0].kind not in (AlarmKind.ERRORS, AlarmKind.RESTARTS, AlarmKind.SOURCE):
        # Work that was not done is worth a message, unless its cause has had one.
        cause = records.get(seen.explained_by)
        if cause is None or 0 < cause.resolved_ms < seen.explained_ms:
            return False
    return max(times_ms) <= seen.explained_ms + AFTERMATH_MS


def _was_machine_failing(record: SentNotification, at_ms: int) -> bool:
    """Return True if a notification was about a machine's failure that may include `at_ms`."""
    return (
        record.alarm.partition(":")[0] in _MACHINE_KINDS
        and record.severity != "soon"
        and record.since_ms - INCIDENT_WINDOW_MS <= at_ms <= (record.resolved_ms or math.inf)
    )


def _repeats_machine_fault(
    group: Sequence[Alarm],
    observations: Mapping[str, AlarmFirstAndLastSeen],
    records: Mapping[str, SentNotification],
    now_s: float,
    delay_s: float,
) -> bool:
    """Return True if another alarm about the same fault was sent, with at least this severity.

    A failing disk raises several alarms on one node, and a name server the same alarm on several
    nodes, each after its own delay.
    """
    root = group[0]
    if root.kind == AlarmKind.NODE or not get_alarm_traits(root.kind).in_doctor:
        return False
    for name, record in records.items():
        seen = observations.get(name)
        if name == root.id or record.resolved_ms or seen is None or seen.alarm is None:
            continue
        other = seen.alarm
        is_same_node = (
            other.subject == root.subject and other.scope and (root.scope or other in group)
        )
        is_same_check = root.scope and root.part and root.part == other.part
        if (
            (is_same_node or is_same_check)
            and record.severity in (root.severity, "now")
            and now_s - seen.last_s <= delay_s
            and observations[root.id].severity_s - seen.severity_s <= INCIDENT_WINDOW_MS / 1000
        ):
            return True
    return False


def _may_affect_users(alarm: Alarm) -> bool:
    """Return True for an outage, or a machine's failure, which may break its ingress unnoticed."""
    return alarm.severity == "now" or (
        alarm.severity == "failed" and get_alarm_traits(alarm.kind).in_doctor
    )


def _is_new_outage(
    alarm: Alarm,
    previous: SentNotification,
    outage: ObservedOutage | None,
    now_s: float,
    notify_delay_s: float,
) -> bool:
    """Return True if users are affected again, before the end of the last outage was announced.

    The `errors` alarm cannot flap, because it ends only on evidence.
    """
    return (
        outage is not None
        and _may_affect_users(alarm)
        and not previous.resolved_ms
        and outage.start_ms > previous.at_ms
        and now_s - outage.start_s >= notify_delay_s
        and (
            previous.times == 1
            or max(outage.recovery_s, now_s - outage.start_s) >= MIN_RECOVERY_S
            or alarm.kind == AlarmKind.ERRORS
        )
    )


def _record_announcement(
    receiver: str, rollback: RollbackAnnouncement, active_alarms: Sequence[Alarm], now_ms: int
) -> list[SentNotification]:
    """Return the record of a rollback's announcement, which gets no later message. If its alarm is
    active, also return a record for that, so that only the alarm's end is sent.
    """
    alarm = rollback.alarm
    record = SentNotification(
        to=receiver,
        alarm=alarm.id,
        severity=alarm.severity,
        what=sanitize_to_single_line(alarm.what),
        at_ms=now_ms,
        since_ms=alarm.since_ms,
    )
    is_active = any(active.id == alarm.id for active in active_alarms)
    return [
        replace(record, alarm=rollback.id, resolved_ms=now_ms),
        *([record] if is_active else []),
    ]


def is_alarm_silenced(alarm: Alarm, silences: frozenset[str]) -> bool:
    """Return whether an operator has muted the alarm by its id, its kind or its subject."""
    return not silences.isdisjoint((alarm.id, alarm.kind, alarm.subject))


def _is_subscribed(root: Alarm, spec: AlarmSpec) -> bool:
    if not spec.only:
        return get_alarm_traits(root.kind).notifies
    return root.kind in spec.only or (
        root.severity in spec.only and get_alarm_traits(root.kind).notifies
    )


def _is_resolved(
    record: SentNotification,
    observations: Mapping[str, AlarmFirstAndLastSeen],
    now_s: float,
    resolve_delay_s: float,
) -> bool:
    observation = observations.get(record.alarm)
    return observation is None or now_s - observation.last_s >= min(
        resolve_delay_s * 2 ** min(record.times - 1, 10), max(resolve_delay_s, MAX_RESOLVE_DELAY_S)
    )


def sanitize_to_single_line(text: str, max_chars: int = MAX_FIELD_CHARS) -> str:
    """Reduce untrusted text to one line without control characters, and truncate it."""
    single_line = " ".join(_CONTROL_CHARS_RE.sub(" ", text).split())
    return single_line if len(single_line) <= max_chars else f"{single_line[: max_chars - 1]}…"


def format_notification_title(message: AlarmNotification) -> str:
    """Return a one-line title that names the notification's most severe alarm."""
    if message.began:
        count = len(message.began) + message.more - 1
        summary = sanitize_to_single_line(message.began[0].root.what, 150)
        return f"{message.cluster}: {summary}" + (f" (and {count} more)" if count else "")
    count = len(message.over) - 1
    return f"{message.cluster}: resolved: {sanitize_to_single_line(message.over[0].what, 150)}" + (
        f" (and {count} more)" if count else ""
    )


def format_notification_body(message: AlarmNotification, max_chars: int) -> str:
    """Format the notification as plain text of at most `max_chars` characters.

    Alarm groups that do not fit are omitted and counted in a last line.
    """
    sections = ["\n".join(_format_alarm_group(cause)) for cause in message.began]
    sections += [f"resolved: {item.what}" for item in message.over]
    included: list[str] = []
    for index, section in enumerate(sections):
        omitted = len(sections) - index + message.more
        available_chars = max_chars - sum(len(item) + 2 for item in included) - 60
        if len(section) > available_chars:
            if not included:
                included.append(section[:available_chars])
                omitted -= 1
            return "\n\n".join(
                [*included, f"and {omitted} more: mill alarms"] if omitted else included
            )
        included.append(section)
    if message.more:
        included.append(f"and {message.more} more: mill alarms")
    return "\n\n".join(included)


def _format_alarm_group(group: RootCauseAlarmGroup) -> list[str]:
    root = group.root
    since = (
        f" (since {format_rfc3339(root.since_ms)[:16].replace('T', ' ')} UTC)"
        if root.since_ms
        else ""
    )
    lines = [sanitize_to_single_line(root.what) + since]
    if root.who:
        lines.append(f"impact: {sanitize_to_single_line(root.who)}")
    lines += [
        f"effect: {sanitize_to_single_line(symptom.what)}"
        for symptom in group.symptoms[:MAX_SYMPTOMS]
    ]
    if len(group.symptoms) > MAX_SYMPTOMS:
        lines.append(f"and {len(group.symptoms) - MAX_SYMPTOMS} more effects")
    if group.last_change:
        lines.append(f"last change: {sanitize_to_single_line(group.last_change)}")
    if root.hint or root.line:
        lines.append(
            "fix: "
            + "; command: ".join(
                filter(
                    None, (sanitize_to_single_line(root.hint), sanitize_to_single_line(root.line))
                )
            )
        )
    return lines


def build_webhook_payload(message: AlarmNotification) -> dict[str, object]:
    """Return the notification as the JSON object that a webhook receives."""

    def encode_alarm(alarm: Alarm) -> dict[str, object]:
        return {
            "id": alarm.id,
            "kind": alarm.kind,
            "subject": alarm.subject,
            "severity": alarm.severity,
            "cause": alarm.cause,
            "status": "firing",
            "level": WEBHOOK_LEVELS[alarm.severity],
            "since": format_rfc3339(alarm.since_ms) if alarm.since_ms else None,
            "what": sanitize_to_single_line(alarm.what),
            "who": sanitize_to_single_line(alarm.who),
            "hint": sanitize_to_single_line(alarm.hint),
            "line": sanitize_to_single_line(alarm.line),
        }

    def encode_symptoms(alarms: Sequence[Alarm]) -> list[dict[str, object]]:
        return [encode_alarm(alarm) for alarm in alarms[:MAX_SYMPTOMS]]

    severities: set[str] = {cause.root.severity for cause in message.began} or {
        resolved.severity for resolved in message.over
    }
    return {
        "id": message.id,
        "cluster": message.cluster,
        "title": format_notification_title(message),
        "status": "firing" if message.began else "resolved",
        "level": next(
            level for severity, level in WEBHOOK_LEVELS.items() if severity in severities
        ),
        "began": [
            {
                **encode_alarm(cause.root),
                "so": encode_symptoms(cause.symptoms),
                "last_change": sanitize_to_single_line(cause.last_change),
            }
            for cause in message.began
        ],
        "over": [
            {
                "id": resolved.alarm,
                "what": resolved.what,
                "since": format_rfc3339(resolved.since_ms),
                "status": "resolved",
                "level": WEBHOOK_LEVELS[resolved.severity],
            }
            for resolved in message.over
        ],
        "more": message.more,
    }
