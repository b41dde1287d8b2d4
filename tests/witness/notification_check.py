"""W7: an incident's first notification names its cause. Another is sent only for something that no
unresolved one has named, for a worse severity, or to announce a rollback.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.witness.record import Notification, Record

RECENT_S = 15
"""A symptom continues if a request that was sent this recently has failed."""
SEVERITIES = ("soon", "failed", "now")
SEPARATE_KINDS = ("disk", "backup", "restore", "volume", "source", "deploy", "expiry", "message")
"""Each of these alarms is sent by itself, even if its subject has been named."""


class Incident(NamedTuple):
    """`names` are the words that name the cause; without any, nothing is worth a notification."""

    started_at: float
    removed_at: float
    names: tuple[str, ...]


def judge_notifications(record: Record, incident: Incident) -> Iterator[tuple[Notification, str]]:
    """Yield each notification about new alarms, with what is wrong with it, or ""."""
    earlier: list[Notification] = []
    for message in list(record.notifications):
        if message.received_at > incident.started_at:
            roots = [root for root in message.roots if not _announces_rollback(root)]
            yield message, _find_flaw(record, incident, message, earlier) if roots else ""
            if roots:
                earlier.append(message)


def _announces_rollback(alarm: dict[str, Any]) -> bool:
    return alarm["kind"] in ("source", "deploy") and "rolled back" in alarm["what"]


def _was_resolved(record: Record, alarm_id: str, start: float, end: float) -> bool:
    return any(start < at <= end and name == alarm_id for at, name in record.resolutions)


def _covers(old: dict[str, Any], new: dict[str, Any]) -> bool:
    """Return whether an alarm adds nothing to one that has been sent."""
    if new["kind"] == "majority":  # it follows from a fault of a node
        return True
    key = "id" if new["kind"] in SEPARATE_KINDS else "subject"
    is_worse = SEVERITIES.index(new["severity"]) > SEVERITIES.index(old["severity"])
    return old[key] == new[key] and not is_worse


def _find_flaw(
    record: Record, incident: Incident, message: Notification, earlier: list[Notification]
) -> str:
    if not incident.names:
        return "is needless"
    texts = {f"{root['id']} {root['what']}": root["hint"] for root in message.roots}
    causes = [text for text in texts if any(name in text for name in incident.names)]
    if any("roll it back" in hint for text, hint in texts.items() if text not in causes):
        return "suggests a rollback"
    if not earlier:
        return "" if causes else "does not name the cause"
    told = [
        alarm
        for sent in earlier
        for root in sent.roots
        if not _was_resolved(record, root["id"], sent.received_at, message.received_at)
        for alarm in (root, *root["so"])
    ]
    if all(any(_covers(old, new) for old in told) for new in message.alarms):
        return "repeats the incident"
    recent = record.list_requests(message.received_at - RECENT_S, message.received_at)
    if message.received_at > incident.removed_at and not any(r.failed for r in recent):
        return "came after the recovery"
    return ""
