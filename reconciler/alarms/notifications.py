"""The notification, and its formats: a title, plain text and a webhook's JSON. Pure."""

from __future__ import annotations

import hashlib
import re

import msgspec

from reconciler.alarms.alarm import Alarm, format_name_list
from reconciler.fsm.state_records import SentNotification
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.util.clock import format_rfc3339

WEBHOOK_LEVELS: dict[str, str] = {"now": "critical", "failed": "error", "soon": "warning"}
"""The `level` of each severity in webhooks."""
MAX_SYMPTOMS = 5
"""Further symptoms of one cause are only counted."""
MAX_FIELD_CHARS = 300
_CONTROL_CHARS_RE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2066-\u2069\ufeff]+"
)


class RootCauseAlarmGroup(msgspec.Struct, frozen=True):
    """A root-cause alarm with the alarms that it caused."""

    root: Alarm
    symptoms: tuple[Alarm, ...] = ()
    last_change: str = ""


class ReleaseAnnouncement(msgspec.Struct, frozen=True, kw_only=True):
    """A commit or hotfix that went live. A webhook receives these fields."""

    source: str
    deploy: str
    commit: str
    hotfix: bool
    subject: str
    author: str
    rolled_back: bool
    commits: int | msgspec.UnsetType = msgspec.UNSET
    """How many commits the release adds, if they could be counted."""


class AlarmNotification(msgspec.Struct, frozen=True, kw_only=True):
    """One message to a receiver about new and resolved alarms, or else about a `release`.

    `began`: the new alarms. `over`: the resolved alarms. `more`: the number of omitted new alarms.
    `affected`: the services, tasks and hosts that fail, or that run or depend on what fails.
    """

    cluster: str
    began: tuple[RootCauseAlarmGroup, ...] = ()
    over: tuple[SentNotification, ...] = ()
    release: ReleaseAnnouncement | None = None
    more: int = 0
    affected: tuple[str, ...] = ()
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


def sanitize_to_single_line(text: str, max_chars: int = MAX_FIELD_CHARS) -> str:
    """Reduce untrusted text to one line without control characters, and truncate it."""
    single_line = " ".join(_CONTROL_CHARS_RE.sub(" ", text).split())
    return single_line if len(single_line) <= max_chars else f"{single_line[: max_chars - 1]}…"


def _describe_past(record: SentNotification) -> str:
    """Return a resolved alarm's text. Nobody must take that of an approval for a new request."""
    if record.alarm.startswith(f"{AlarmKind.APPROVAL}:"):
        return record.what.replace(" is waiting for ", " is no longer waiting for ", 1)
    return record.what


def _summarize_group(group: RootCauseAlarmGroup, max_chars: int) -> str:
    """Summarize an alarm group by its root cause.

    If the cause is a fault of a running machine, a workload's failure is named first, because the
    two may be unrelated.
    """
    root = group.root
    summary = sanitize_to_single_line(root.summary, max_chars)
    failures = [item for item in group.symptoms if get_alarm_traits(item.kind).has_workload_subject]
    if failures and root.scope and root.kind != AlarmKind.NODE:
        return f"{sanitize_to_single_line(failures[0].summary, 100)}; also {summary}"
    return summary


def format_notification_title(message: AlarmNotification, max_chars: int = 150) -> str:
    """Return a one-line title that names the notification's release or most severe alarm."""
    if release := message.release:
        name = f"hotfix {release.deploy}" if release.hotfix else release.commit[:7]
        by = f" by {release.author}" if release.author else ""
        summary = f'{release.source}: {name} "{release.subject}"{by} went live'
        if release.commits and release.commits > 1:
            summary += f" ({release.commits} commits)"
        return f"{message.cluster}: {sanitize_to_single_line(summary)}"
    if message.began:
        summary = _summarize_group(message.began[0], max_chars)
    else:
        summary = f"resolved: {sanitize_to_single_line(_describe_past(message.over[0]), max_chars)}"
    count = len(message.began or message.over) + message.more - 1
    return f"{message.cluster}: {summary}" + (f" (and {count} more)" if count else "")


def format_notification_body(
    message: AlarmNotification, max_chars: int, *, follows_title: bool = False
) -> str:
    """Format the notification as plain text of at most `max_chars` characters.

    Alarm groups that do not fit are omitted and counted in a last line. With `follows_title`, the
    text does not repeat the title.
    """
    if release := message.release:
        undone = "it has been rolled back since\n" if release.rolled_back else ""
        return f"{undone}details: mill deploy-show {release.deploy}"
    sections = ["\n".join(_format_alarm_group(cause)) for cause in message.began]
    if len(message.affected) > 1:
        names = format_name_list(list(message.affected), len(message.affected))
        sections.insert(1, f"may affect: {sanitize_to_single_line(names, max_chars // 3)}")
    sections += [f"resolved: {_describe_past(item)}" for item in message.over]
    if follows_title:
        since_ms = message.began[0].root.since_ms if message.began else message.over[0].since_ms
        start = [f"began: {_format_minute(since_ms)}"] if since_ms else []
        sections[0] = "\n".join(start + sections[0].split("\n")[1:]) or "details: mill alarms"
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


def _format_minute(time_ms: int) -> str:
    return f"{format_rfc3339(time_ms)[:16].replace('T', ' ')} UTC"


def _format_alarm_group(group: RootCauseAlarmGroup) -> list[str]:
    root = group.root
    lines = [sanitize_to_single_line(root.summary)]
    if root.since_ms:
        lines[0] += f" (since {_format_minute(root.since_ms)})"
    if root.impact:
        lines.append(f"impact: {sanitize_to_single_line(root.impact)}")
    for symptom in group.symptoms[:MAX_SYMPTOMS]:
        lines.append(f"effect: {sanitize_to_single_line(symptom.summary)}")
    if len(group.symptoms) > MAX_SYMPTOMS:
        lines.append(f"and {len(group.symptoms) - MAX_SYMPTOMS} more effects")
    if group.last_change:
        lines.append(f"last change: {sanitize_to_single_line(group.last_change)}")
    if advice := [sanitize_to_single_line(text) for text in (root.hint, root.command) if text]:
        lines.append(f"fix: {'; command: '.join(advice)}")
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
            "what": sanitize_to_single_line(alarm.summary),
            "who": sanitize_to_single_line(alarm.impact),
            "hint": sanitize_to_single_line(alarm.hint),
            "line": sanitize_to_single_line(alarm.command),
        }

    severities: set[str] = {cause.root.severity for cause in message.began} or {
        resolved.severity for resolved in message.over
    }
    return {
        "id": message.id,
        "cluster": message.cluster,
        "title": format_notification_title(message),
        "status": "firing" if message.began else "resolved",
        "level": next(
            (level for severity, level in WEBHOOK_LEVELS.items() if severity in severities), "info"
        ),
        "began": [
            {
                **encode_alarm(cause.root),
                "so": [encode_alarm(alarm) for alarm in cause.symptoms[:MAX_SYMPTOMS]],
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
        "affected": list(message.affected),
        **({"release": msgspec.to_builtins(message.release)} if message.release else {}),
    }
