"""W7: an incident sends one notification, which names its cause. After it, only its resolution, a
rollback's announcement, or a symptom that continues may be sent.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.witness.record import Notification, Record

RECENT_S = 15
"""A symptom continues if a request that was sent this recently has failed."""


class Incident(NamedTuple):
    """`names` are the words that name the cause; without any, nothing is worth a notification."""

    started_at: float
    removed_at: float
    names: tuple[str, ...]


def judge_notifications(record: Record, incident: Incident) -> Iterator[tuple[Notification, str]]:
    """Yield each notification about new alarms, with what is wrong with it, or ""."""
    announced: set[str] = set()
    for message in list(record.notifications):
        if message.received_at > incident.started_at:
            roots = [root for root in message.roots if not _announces_rollback(root)]
            yield message, _find_flaw(record, incident, message, announced) if roots else ""
            announced |= message.alarm_ids if roots else set()


def _announces_rollback(alarm: dict[str, Any]) -> bool:
    return alarm["kind"] in ("source", "deploy") and "rolled back" in alarm["what"]


def _find_flaw(
    record: Record, incident: Incident, message: Notification, announced: set[str]
) -> str:
    if not incident.names:
        return "is needless"
    texts = {f"{root['id']} {root['what']}": root["hint"] for root in message.roots}
    causes = [text for text in texts if any(name in text for name in incident.names)]
    if any("roll it back" in hint for text, hint in texts.items() if text not in causes):
        return "suggests a rollback"
    if not announced:
        return "" if causes else "does not name the cause"
    if all(
        ":node-" in name or name.startswith("majority:") for name in message.alarm_ids - announced
    ):
        return "repeats the incident"
    recent = record.list_requests(message.received_at - RECENT_S, message.received_at)
    if message.received_at > incident.removed_at and not any(r.failed for r in recent):
        return "came after the recovery"
    return ""
