"""The witness's invariants W7 and W8 reject each kind of wrong or missing notification."""

from __future__ import annotations

import pytest

from tests.witness.notification_check import Incident, judge_notifications
from tests.witness.record import Notification, Record, Request, Run
from tests.witness.silence_check import find_unnamed_failures


def message(at: float, name: str, what: str = "", **fields: str) -> Notification:
    kind, _, subject = name.partition(":")
    root = {"id": name, "kind": kind, "subject": subject, "what": what, "so": []}
    root |= {"severity": "failed", "hint": "", "who": ""} | fields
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
        ([CAUSE, message(60, "edge:node-2", severity="now")], ""),
        ([CAUSE, message(60, "edge:node-3")], ""),
        ([CAUSE, message(60, "disk:node-2")], ""),
        ([CAUSE, message(50, "service:web"), message(60, "restarts:web")], "repeats the incident"),
        ([CAUSE, message(95, "node:node-2")], ""),
        ([message(40, "errors:web")], "does not name the cause"),
    ],
)
def test_last_notification_is_judged(messages: list[Notification], flaw: str) -> None:
    record = Record([Request("db", 1, "", 145, 146, 500, {})], messages)
    record.resolutions.append((90, "node:node-2"))
    *_, (_, found) = judge_notifications(record, Incident(0, 100, ("node-2",)))
    assert found == flaw


def record_outage(failing: dict[str, range], messages: list[Notification]) -> Record:
    """Return a record of 400 s. `failing` gives the seconds in which each kind of check fails."""
    requests = [
        Request(kind, 1, "", at, at, 503 if at in failing.get(kind, ()) else 200, {})
        for kind in ("small", "db", "files")
        for at in range(400)
    ]
    gap = failing.get("worker", range(400, 400))
    runs = {"a": Run("worker", "a", "", 0, gap.start), "b": Run("worker", "b", "", gap.stop, 400)}
    return Record(requests, messages, runs)


SIDE = message(50, "service:files", "files is down")
BOTH = {"files": range(10, 400), "small": range(200, 400)}


@pytest.mark.parametrize(
    ("failing", "messages", "unnamed"),
    [
        (BOTH, [SIDE], ["web"]),
        (BOTH, [SIDE, message(250, "service:web")], []),
        (BOTH, [SIDE, message(330, "service:web")], ["web"]),
        (BOTH, [message(50, "node:node-2", who="files, web")], []),
        (BOTH, [message(50, "node:node-2", "no webhook for files")], ["web"]),
        ({"small": range(200, 300)}, [], []),
        ({"db": range(10, 400)}, [message(50, "service:db")], []),
        ({"worker": range(100, 300)}, [], ["worker"]),
    ],
)
def test_service_that_fails_for_two_minutes_must_be_named(
    failing: dict[str, range], messages: list[Notification], unnamed: list[str]
) -> None:
    violations = find_unnamed_failures(record_outage(failing, messages), 0, 400)
    assert [text.split()[0] for text in violations] == unnamed


def test_resolved_notification_does_not_cover_the_next_outage() -> None:
    record = record_outage({"files": range(200, 400)}, [SIDE])
    assert not list(find_unnamed_failures(record, 0, 400))
    record.resolutions.append((100, "service:files"))
    assert list(find_unnamed_failures(record, 0, 400))
