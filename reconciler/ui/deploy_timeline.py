"""The timeline of a deploy, built from its events."""

from __future__ import annotations

from typing import Literal

import msgspec

from reconciler.api.decoding import convert_response
from reconciler.api.types.progress import ProgressEventData
from reconciler.api.types.rows import DeployRecord, EventRow
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import DeployView
from reconciler.ui.formatting import format_time_span, seconds_between

ALLOCATION_PHASES = (
    ("scheduled", "Scheduled"),
    ("pulled", "Pulled"),
    ("starting", "Started"),
    ("healthy", "Healthy"),
    ("routed", "Routed"),
)
"""The phases of an allocation, labelled as in `mill deploy`."""
TIMELINE_SCALES_S = (10, 20, 30, 60, 120, 300, 600, 1800, 3600)
"""Fixed timeline lengths for a running deploy, so that the bars do not shrink with each update."""
TICK_INTERVALS_S = (0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 3600)
MAX_TICKS = 8


Span = tuple[float, float]
"""The start and length of a bar, in percent of the timeline."""
StepState = Literal["done", "now", "failed", "next"]


class TimelineRow(msgspec.Struct, frozen=True, kw_only=True):
    """The bars of a new allocation or a task run. `took` is the time that it needed to start."""

    name: str
    node: str
    is_task: bool
    pull: Span
    wait: Span
    start: Span
    took: str
    state: Literal["ready", "busy", "failed"]


class TimelineStep(msgspec.Struct, frozen=True, kw_only=True):
    """A phase that `count` of `total` allocations have passed, the last of them after `at`."""

    name: str
    state: StepState
    count: int
    total: int
    at: str


class DeployTimeline(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy's progress. `switched` is the period after the traffic switch. `wait` is what a
    running deploy has announced that it waits for, such as a backup or a failing page.
    """

    rows: list[TimelineRow]
    steps: list[TimelineStep]
    failure_reason: str
    wait: str
    rollback_at: float | None
    switched: Span | None
    elapsed: Span
    ticks: list[tuple[str, float]]


class _ContainerPhases(msgspec.Struct, frozen=True, kw_only=True):
    """The seconds at which an allocation or run reached each phase. `order` is the sort key."""

    name: str
    node: str
    is_task: bool
    order: int
    times_s: dict[str, float]


def build_deploy_timeline(state: ClusterSnapshot, deploy: DeployView) -> DeployTimeline:
    if deploy.is_running:
        elapsed_s = seconds_between(deploy.started_at, state.now)
        total_s = next((scale for scale in TIMELINE_SCALES_S if scale > elapsed_s), elapsed_s)
    else:
        elapsed_s = total_s = max(deploy.record.elapsed, 0.1)
    containers, phase_times, failure_reason = _collect_phase_times(
        state.events, deploy.record, elapsed_s
    )
    is_rolling_back = "rolling_back" in phase_times
    live = deploy.is_running and not is_rolling_back
    end_s = phase_times.get("rolling_back", elapsed_s)

    def to_percent_span(start_s: float, end: float) -> Span:
        return round(100 * start_s / total_s, 2), round(
            max(0.0, 100 * (end - start_s) / total_s), 2
        )

    def build_row(container: _ContainerPhases) -> TimelineRow:
        times_s = container.times_s
        start = times_s.get("starting", end_s)
        end = times_s.get("healthy", end_s)
        pulled = min(start, phase_times.get("pulled", end_s))
        is_culprit = container.name == deploy.container and not deploy.is_reverted
        is_ready = "healthy" in times_s and not is_culprit
        return TimelineRow(
            name=container.name,
            node=container.node,
            is_task=container.is_task,
            pull=to_percent_span(times_s["scheduled"], pulled),
            wait=to_percent_span(pulled, start),
            start=to_percent_span(start, end),
            took=format_time_span(end - start),
            state="ready" if is_ready else "busy" if live else "failed",
        )

    allocations = [container for container in containers if not container.is_task]
    return DeployTimeline(
        rows=[build_row(container) for container in containers],
        steps=_summarize_phases(allocations, phase_times, live),
        failure_reason=failure_reason,
        wait=_find_wait(state.events, deploy) if live else "",
        rollback_at=to_percent_span(end_s, end_s)[0] if is_rolling_back else None,
        switched=to_percent_span(phase_times["routed"], elapsed_s)
        if "routed" in phase_times
        else None,
        elapsed=to_percent_span(0, elapsed_s),
        ticks=_timeline_ticks(total_s),
    )


def summarize_deploy_progress(timeline: DeployTimeline) -> str:
    """Summarize the timeline of a running deploy in a few words."""
    if timeline.rollback_at is not None:
        return "rolling back"
    if timeline.switched:
        return "traffic switched; stopping old containers"
    if timeline.wait:
        return timeline.wait
    step = next((phase for phase in timeline.steps if phase.state == "now"), timeline.steps[-1])
    if not step.total:
        return "no containers started yet"
    return f"{step.count} of {step.total} {step.name.lower()}"


def _find_wait(events: tuple[EventRow, ...], deploy: DeployView) -> str:
    """Return a deploy's last passing message, unless the service that it names, or else any
    container, has moved on.
    """
    message = ""
    for event in (item for item in events if item.deploy == deploy.id):
        data = convert_response(event.data, ProgressEventData)
        subject = message.partition(" ")[0]
        if data.phase == "warning":
            message = message if data.message in (deploy.record.warnings or ()) else data.message
        elif subject not in deploy.names or (data.service == subject and not data.alloc):
            message = ""
    return message


def _collect_phase_times(
    events: tuple[EventRow, ...], deploy: DeployRecord, elapsed_s: float
) -> tuple[list[_ContainerPhases], dict[str, float], str]:
    """Return the phases of a deploy's containers, its overall phases, and its failure reason.

    Tasks that run before the allocations come first, and those that run afterwards come last.
    """
    containers: dict[str, _ContainerPhases] = {}
    phase_times: dict[str, float] = {}
    failure_reason = deploy.reason
    for event in (item for item in events if item.deploy == deploy.id):
        data = convert_response(event.data, ProgressEventData)
        at = min(seconds_between(deploy.started_at, event.at), elapsed_s)
        name = data.alloc or data.run
        if data.phase == "scheduled":
            containers[name] = _ContainerPhases(
                name=name, node=data.node, is_task=False, order=1, times_s={}
            )
        if data.phase == "task":
            has_started = any("starting" in item.times_s for item in containers.values())
            run = containers.setdefault(
                name,
                _ContainerPhases(
                    name=name,
                    node=data.node,
                    is_task=True,
                    order=2 if has_started else 0,
                    times_s={"scheduled": at, "starting": at},
                ),
            )
            if data.elapsed is not None:
                run.times_s["healthy"] = at
        elif name in containers:
            containers[name].times_s.setdefault(data.phase, at)
        elif not data.image and not data.service:
            phase_times[data.phase], failure_reason = at, data.reason or failure_reason
    return sorted(containers.values(), key=lambda item: item.order), phase_times, failure_reason


def _summarize_phases(
    allocations: list[_ContainerPhases], phase_times: dict[str, float], live: bool
) -> list[TimelineStep]:
    steps: list[TimelineStep] = []
    for phase, label in ALLOCATION_PHASES:
        times_s = [alloc.times_s[phase] for alloc in allocations if phase in alloc.times_s]
        count = len(allocations) if phase in phase_times else len(times_s)
        at = phase_times.get(phase, max(times_s, default=0))
        state: StepState
        if allocations and count == len(allocations):
            state = "done"
        elif any(step.state != "done" for step in steps):
            state = "next"
        else:
            state = "now" if live else "failed"
        steps.append(
            TimelineStep(
                name=label,
                state=state,
                count=count,
                total=len(allocations),
                at=format_time_span(at) if at >= 0.1 else "",
            )
        )
    return steps


def _timeline_ticks(total_s: float) -> list[tuple[str, float]]:
    step = next((item for item in TICK_INTERVALS_S if total_s / item <= MAX_TICKS), total_s)
    times = [step * n for n in range(int(total_s / step) + 1)]
    return [
        (f"{at:g} s" if at < 100 else format_time_span(at), round(100 * at / total_s, 2))
        for at in times
    ]
