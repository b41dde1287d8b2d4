"""The witness's invariant W7 rejects each kind of wrong notification."""

from __future__ import annotations

import pytest

from tests.witness.notification_check import Incident, judge_notifications
from tests.witness.record import Notification, Record, Request


def message(at: float, name: str, what: str = "", hint: str = "") -> Notification:
    root = {"id": name, "kind": name.partition(":")[0], "what": what, "hint": hint}
    return Notification(at, what, {name}, [root])


CAUSE = message(40, "node:node-2")


@pytest.mark.parametrize(
    ("messages", "flaw"),
    [
        ([CAUSE], ""),
        ([CAUSE, message(300, "source:app", "abc was rolled back")], ""),
        ([CAUSE, message(150, "errors:web")], ""),
        ([CAUSE, message(300, "errors:web")], "came after the recovery"),
        ([CAUSE, message(150, "errors:web", hint="roll it back")], "suggests a rollback"),
        ([CAUSE, message(60, "edge:node-2")], "repeats the incident"),
        ([message(40, "errors:web")], "does not name the cause"),
    ],
)
def test_last_notification_is_judged(messages: list[Notification], flaw: str) -> None:
    record = Record([Request("db", 1, "", 145, 146, 500, {})], messages)
    *_, (_, found) = judge_notifications(record, Incident(0, 100, ("node-2",)))
    assert found == flaw
