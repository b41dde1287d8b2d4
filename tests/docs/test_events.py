"""The manual lists exactly the events, deploy phases and leader loops that the code defines."""

from __future__ import annotations

import re
from typing import get_args

from reconciler.api.deploy_progress_text import DeployProgressFormatter
from reconciler.api.sse import DeployEvent, ProgressEventData
from reconciler.fsm import events
from reconciler.fsm.events import NOTES
from reconciler.fsm.state_records import ImmutableRecord
from tests.docs.pages import ROOT

PHASES = {
    str(kind.__struct_config__.tag): kind
    for kind in get_args(events.Data)
    if kind not in (events.ClusterEventData, events.DeploySucceededEvent, events.DeployFailedEvent)
}
SILENT_PHASES = {"started", "pulled", "starting", "routed", "rolling_back"}
"""Phases without a transcript line, because the next phase or the final result covers them."""
_LOOP_NAME_RE = re.compile(r'SupervisedLoop\(\s*"([\w ]+)"')
_EVENT_KIND_RE = re.compile(r'ClusterEventData\(\s*kind=(f?)"([^"]+)"')


def test_manual_lists_every_event_kind_with_its_description() -> None:
    page = (ROOT / "docs/reference/api.md").read_text()
    table = page.partition("## Cluster events")[2].partition("\n## ")[0]
    rows = dict(re.findall(r"^\| `(\w+)` \| (.+) \|$", table, re.MULTILINE))
    del rows["kind"]
    assert rows == NOTES, "the table in docs/reference/api.md and NOTES in fsm/events.py differ"


def test_every_emitted_event_kind_is_listed() -> None:
    emitted = [
        match
        for file in (ROOT / "reconciler").rglob("*.py")
        for match in _EVENT_KIND_RE.findall(file.read_text())
    ]
    assert len(emitted) > 10
    for is_prefix, kind in emitted:
        word = kind.partition("{")[0]
        assert any(
            listed_kind.startswith(word) if is_prefix else listed_kind == word
            for listed_kind in NOTES
        ), f"{kind} is not in NOTES of fsm/events.py"


def test_every_listed_event_kind_is_emitted() -> None:
    code = "".join(file.read_text() for file in (ROOT / "reconciler/fsm").glob("apply_*.py"))
    for kind in NOTES:
        assert f'"{kind}"' in code or f'f"{kind.partition("_")[0]}_{{' in code, (
            f"no command in fsm/apply_*.py emits {kind}"
        )


def test_every_event_class_is_in_the_union_and_is_used() -> None:
    code = "".join(file.read_text() for file in (ROOT / "reconciler").rglob("*.py"))
    constructed = set(re.findall(r"[ .(]([A-Z]\w+)\((?!Record)", code))
    for name, kind in vars(events).items():
        if (
            isinstance(kind, type)
            and issubclass(kind, ImmutableRecord)
            and kind.__struct_config__.tag_field == "phase"
        ):
            assert kind in get_args(events.Data), f"{name} is not in Data of fsm/events.py"
            assert name in constructed, f"nothing emits {name}"


def test_every_deploy_phase_is_in_manual_stream_and_transcript() -> None:
    page = (ROOT / "docs/reference/api.md").read_text()
    table = page.partition("## Deploy event stream")[2].partition("\n## ")[0]
    documented = {
        name
        for row in re.findall(r"^\| (`.+?) \|", table, re.MULTILINE)
        for name in re.findall(r"`(\w+)`", row)
    } - {"phase"}
    assert documented == set(PHASES), (
        "the phases in docs/reference/api.md and Data in fsm/events.py differ"
    )
    for phase, kind in PHASES.items():
        assert set(kind.__struct_fields__) <= set(ProgressEventData.__struct_fields__), (
            f"Step in api/sse.py lacks a field of {phase}"
        )
        lines = DeployProgressFormatter().format_event(
            DeployEvent(None, "progress", ProgressEventData(phase=phase), "")
        )
        assert bool(lines) is (phase not in SILENT_PHASES), (
            f"{phase} needs either a line in api/deploy_progress_text.py or a place in "
            "SILENT_PHASES"
        )


def test_manual_lists_every_leader_loop() -> None:
    code = [
        (ROOT / "reconciler" / file).read_text()
        for file in ("executor/leader/control_loops.py", "node/leadership.py")
    ]
    loops = {name for text in code for name in _LOOP_NAME_RE.findall(text)}
    page = (ROOT / "docs/internals/architecture.md").read_text()
    table = page.partition("## The leader's loops")[2].partition("\n## ")[0]
    assert set(re.findall(r"^\| ([\w ]+) \|", table, re.MULTILINE)) - {"loop"} == loops, (
        "the loops in docs/internals/architecture.md and those that the leader starts differ"
    )
