"""Tests of rendering deploy events as a transcript, and a plan as text."""

from __future__ import annotations

import unicodedata
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.api.deploy_progress_text import DeployProgressFormatter
from reconciler.api.sse import DeployEvent, ProgressEventData
from reconciler.api.types.plans import DeployPlanResponse
from reconciler.cli.commands.deploy import open_deploy_progress_display
from reconciler.cli.output import format_plan
from reconciler.cli.settings import CliSettings
from reconciler.cli.terminal_summary import TranscriptSummary
from reconciler.fsm.state_records import FieldChange
from reconciler.plan.plan_json import Placement, ServicePlan

DIGEST = "sha256:" + "ab" * 32


def build_event(kind: str = "progress", **fields: Any) -> DeployEvent:
    return DeployEvent(
        1, kind, msgspec.convert(fields, ProgressEventData), msgspec.json.encode(fields).decode()
    )


def render_transcript(*events: DeployEvent, actions: dict[str, str] | None = None) -> list[str]:
    transcript = DeployProgressFormatter()
    transcript.actions = actions or {}
    return [line for deploy_event in events for line in transcript.format_event(deploy_event)]


def test_terminal_keeps_the_output_of_only_the_build_that_failed() -> None:
    transcript = DeployProgressFormatter()
    summary = TranscriptSummary()
    events = (
        build_event(phase="build_output", service="api", message="COPY . ."),
        build_event(phase="build_output", service="web", message="no such module"),
        build_event(phase="built", service="api", elapsed=1.0),
        build_event("failed", service="web", reason="exit code 1", logs=["no such module"]),
    )
    lines = [
        line
        for e in events
        for line in summary.select_lines(e, transcript.format_event(e), creates=False)
    ]
    assert lines[:3] == ["  api: built (1.0s)", "    no such module", "  web: failed: exit code 1"]
    assert summary.take_unfinished_build_lines() == []


def test_terminal_shows_a_running_builds_last_line_and_all_lines_if_it_breaks_off(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "80")
    transcript = DeployProgressFormatter()
    with open_deploy_progress_display(CliSettings(), transcript) as draw:
        for message in ("COPY . .", "RUN make"):
            event = build_event(phase="build_output", service="web", message=message)
            draw(event, transcript.format_event(event))
    output = capsys.readouterr().out
    assert "web: RUN make" in output
    assert output.endswith("    COPY . .\n    RUN make\n")


def test_first_deploy_transcript_matches_the_documented_format() -> None:
    assert render_transcript(
        build_event(phase="started", deploy="d-12", services=2),
        build_event(phase="pulling"),
        build_event(phase="scheduled", service="web", alloc="web-aaaaaa", node="node-2"),
        build_event(phase="scheduled", service="web", alloc="web-bbbbbb", node="node-3"),
        build_event(phase="scheduled", service="api", alloc="api-cccccc", node="node-1"),
        build_event(phase="pulling", image="r/web:v1", node="node-2", bytes=10, total=100),
        build_event(phase="pulled", image="r/web:v1", node="node-2", cached=False),
        build_event(phase="pulled"),
        build_event(phase="starting", service="web", alloc="web-aaaaaa", node="node-2"),
        build_event(phase="healthy", service="web", alloc="web-aaaaaa", node="node-2", elapsed=1.0),
        build_event(phase="healthy", service="web", alloc="web-bbbbbb", node="node-3", elapsed=2.0),
        build_event(phase="healthy", service="web", elapsed=2.0),
        build_event(phase="healthy", service="api", alloc="api-cccccc", node="node-1", elapsed=1.2),
        build_event(phase="healthy", service="api", elapsed=1.2),
        build_event(phase="routed"),
        build_event("done", elapsed=4.8, success=True, outcome="deployed", changed=2),
    ) == [
        "  pulling images...",
        "  web: scheduled on node-2",
        "  web: scheduled on node-3",
        "  api: scheduled on node-1",
        "  web: healthy (2.0s)",
        "  api: healthy (1.2s)",
        "  deployed (4.8s)",
    ]


def test_build_output_is_printed_only_once() -> None:
    assert render_transcript(
        build_event(phase="building", service="web", node="node-2"),
        build_event(phase="build_output", service="web", message="STEP 1/2: FROM a"),
        build_event(phase="build_output", service="web", message="make: no rule"),
        build_event(phase="rolling_back", reason="cannot be built: RUN make: exit status 2"),
        build_event(
            "failed",
            elapsed=1.0,
            outcome="rolled_back",
            service="web",
            reason="cannot be built: RUN make: exit status 2",
            logs=("STEP 1/2: FROM a", "make: no rule", "Error: it ended"),
        ),
    ) == [
        "  web: building on node-2...",
        "    STEP 1/2: FROM a",
        "    make: no rule",
        "  web: failed: cannot be built: RUN make: exit status 2",
        "    Error: it ended",
        "  rolling back...",
        "  rolled back (1.0s): nothing changed",
    ]


def test_build_time_before_the_deploy_counts_toward_its_duration() -> None:
    """Builds run in parallel, so the longest counts.

    A build during the deploy is already included.
    """
    built = [
        build_event(phase="built", service="web", elapsed=4.1),
        build_event(phase="built", service="api", elapsed=2.0),
    ]
    started, done = (
        build_event(phase="started", deploy="d-12"),
        build_event("done", elapsed=5.0, changed=2),
    )
    assert render_transcript(*built, started, done)[-1] == "  deployed (9.1s)"
    assert (
        render_transcript(*built, started, build_failed_event())[-1]
        == "  rolled back (10.2s): nothing changed"
    )
    assert render_transcript(started, *built, done)[-1] == "  deployed (5.0s)"


def test_update_names_each_old_instance_and_a_removed_service_once() -> None:
    assert render_transcript(
        build_event(phase="stopped", service="web", alloc="web-aaaaaa", node="node-1"),
        build_event(phase="stopped", service="old", alloc="old-aaaaaa", node="node-1"),
        build_event(phase="stopped", service="web", alloc="web-bbbbbb", node="node-2"),
        build_event(phase="stopped", service="old", alloc="old-bbbbbb", node="node-2"),
        build_event("done", elapsed=1.0, success=True, outcome="deployed", changed=3),
        actions={"web": "update", "old": "remove", "idle": "remove"},
    ) == [
        "  web: old instance stopped",
        "  web: old instance stopped",
        "  idle: removed",
        "  old: removed",
        "  deployed (1.0s)",
    ]


def test_deploy_without_changes_prints_no_changes() -> None:
    assert render_transcript(build_event("done", elapsed=0.0, success=True, changed=0)) == [
        "  no changes"
    ]


def test_warnings_are_printed_in_stream_order() -> None:
    assert render_transcript(
        build_event(phase="pulling"), build_event(phase="warning", message="node-3 is silent")
    ) == ["  pulling images...", "  warning: node-3 is silent"]


def build_failed_event(outcome: str = "rolled_back", **fields: Any) -> DeployEvent:
    return build_event(
        "failed", elapsed=6.1, success=False, outcome=outcome, reason="exited with code 3", **fields
    )


def test_failure_names_the_service_before_the_rollback() -> None:
    assert render_transcript(
        build_event(phase="rolling_back", reason="exited with code 3"),
        build_failed_event(service="web", alloc="web-aaaaaa", node="node-1", logs=["one", "\ttwo"]),
    ) == [
        "  web: failed: exited with code 3",
        "    one",
        "            two",
        "  rolling back...",
        "  rolled back (6.1s): nothing changed",
    ]


def test_rollback_after_replacing_instances_reports_restored_revisions() -> None:
    lines = render_transcript(
        build_event(phase="stopped", service="web", alloc="web-aaaaaa", node="node-1"),
        build_event(phase="rolling_back", reason="exited with code 3"),
        build_failed_event(service="web"),
        actions={"web": "update"},
    )
    assert lines[-1] == "  rolled back (6.1s): previous revisions restored"


def test_failure_without_a_service_has_no_service_prefix() -> None:
    assert render_transcript(build_failed_event())[0] == "  failed: exited with code 3"


def test_cancelled_deploy_and_failed_rollback_have_distinct_messages() -> None:
    assert render_transcript(build_failed_event("cancelled")) == [
        "  rolling back...",
        "  cancelled (6.1s): nothing changed",
    ]
    assert render_transcript(build_failed_event("rollback_failed"))[-1].startswith(
        "  rollback failed (6.1s): "
    )


def test_unknown_deploy_phase_prints_nothing() -> None:
    assert render_transcript(build_event(phase="baking", service="web")) == []


@pytest.mark.slow
@given(st.text(), st.sampled_from(["scheduled", "healthy", "stopped", "warning"]))
def test_no_control_character_reaches_a_line(text: str, phase: str) -> None:
    lines = render_transcript(
        build_event(phase=phase, service=text, node=text, message=text, elapsed=1.0),
        build_failed_event(service=text, logs=[text, text]),
    )
    for line in lines:
        assert not any(unicodedata.category(c) in ("Cc", "Cf") for c in line)


def build_service_plan(name: str, action: str, **fields: Any) -> ServicePlan:
    base: dict[str, Any] = {
        "name": name,
        "action": action,
        "changes": (),
        "strategy": "surge",
        "reason": "it fits",
        "image": f"r/{name}:v1@{DIGEST}",
        "placements": (),
    }
    return ServicePlan(**{**base, **fields})


def test_plan_lists_each_service_with_its_changes_and_placements() -> None:
    plan = DeployPlanResponse(
        index=3,
        warnings=("node-3 is down",),
        services=(
            build_service_plan("api", "create", placements=(Placement("node-1", False),)),
            build_service_plan(
                "web",
                "update",
                changes=(FieldChange("cpu", "0.25", "0.5"), FieldChange("env.A", "", "b")),
                placements=(Placement("node-1", True), Placement("node-2", False)),
            ),
            build_service_plan("old", "remove", strategy="", reason=""),
            build_service_plan("idle", "unchanged", strategy="", reason=""),
        ),
    )
    assert format_plan(plan) == [
        "  api: create (surge: it fits)",
        "    image: r/api:v1@sha256:abababababab…",
        "    on node-1",
        "  web: update (surge: it fits)",
        "    cpu: 0.25 → 0.5",
        "    env.A: (none) → b",
        "    on node-1 (stays)",
        "    on node-2",
        "  old: remove",
        "  idle: unchanged",
        "  warning: node-3 is down",
        "  plan: 1 to create, 1 to update, 1 to remove, 1 unchanged",
    ]


def test_plan_without_changes_prints_no_changes() -> None:
    plan = DeployPlanResponse(
        index=3, warnings=(), services=(build_service_plan("web", "unchanged"),)
    )
    assert format_plan(plan)[-1] == "  no changes"


def test_long_pull_gets_a_line_every_ten_seconds_except_on_a_terminal() -> None:
    transcript = DeployProgressFormatter(iter((0, 9, 10, 19, 20, 30)).__next__)
    lines = []
    for done_mb, total_mb in ((0, 0), (0, 0), (0, 0), (1, 4), (2, 4), (4, 4)):
        event = build_event(
            phase="pulling", image="a:v1", node="n", bytes=done_mb * 10**6, total=total_mb * 10**6
        )
        lines += transcript.format_event(event)
        assert TranscriptSummary().select_lines(event, lines, creates=True) == []
    assert lines == [
        "  pulling a:v1 on n: waiting for the image's manifest",
        "  pulling a:v1 on n: 2.0 of 4.0 MB",
        "  pulling a:v1 on n: 4.0 of 4.0 MB, unpacking",
    ]
