"""Alarms about tasks whose last run failed, or that missed their schedule. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Task, TaskRun
from reconciler.fsm.unknown_runs import blocks_deploys
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.util.clock import format_rfc3339
from reconciler.util.containment import contain

_OVERLAP_SUFFIXES = (" was still running", " may still have been running", " still ran")
"""Stored reasons for a run that was skipped because of overlap; 0.5.0 wrote the last."""


def evaluate_task_alarms(state: State) -> Iterator[Alarm]:
    """Yield alarms for tasks whose last run failed or that missed a scheduled start."""
    runs: dict[str, list[TaskRun]] = {}
    for run in sorted(state.runs.values(), key=lambda run: (run.scheduled_ms, run.id)):
        runs.setdefault(run.name, []).append(run)
    for name in sorted(runs):
        with contain("task", name):
            yield from _unknown_run_alarms(state, runs[name])
    for name, task in sorted(state.tasks.items()):
        with contain("task", name):
            if task.owner in state.preview_sources:
                continue
            if failed := _find_failure(state, task, runs.get(name, [])):
                node = f" ({failed.node})" if "its node" in failed.reason else ""
                yield Alarm(
                    kind=AlarmKind.TASK,
                    subject=name,
                    severity="failed",
                    since_ms=failed.ended_ms,
                    failed_ms=failed.ended_ms,
                    summary=f"task {name} failed: {failed.reason}{node}",
                    status_lines=(
                        f"task {name} failed at {format_rfc3339(failed.ended_ms)}: {failed.reason}",
                    ),
                    hint="check its logs, then run it again",
                    command=f"mill logs {failed.id}",
                    log_source=failed.id,
                )
            elif suspect := _find_survived_oom(task, runs.get(name, [])):
                spec = state.task_specs.get(suspect.spec_hash)
                task_limit = spec.memory_limit_attribute if spec else "memory"
                yield make_alarm(
                    AlarmKind.TASK,
                    name,
                    "failed",
                    f"task {name} {suspect.reason}",
                    since_ms=suspect.ended_ms,
                    command=f"mill logs {suspect.id}",
                    log_source=suspect.id,
                    hint=f"check its result, raise its `{task_limit}`, and run it again",
                )
            if _has_missed_schedule(state, task, runs.get(name, [])):
                yield make_alarm(
                    AlarmKind.SCHEDULE,
                    name,
                    "failed",
                    f"task {name} was not started when it was due: "
                    f"{format_stored_reason_for_display(task.missed_reason)}",
                    since_ms=task.missed_ms,
                    failed_ms=task.missed_ms,
                    hint="run it manually if it is still needed",
                    command=f"mill run {name}",
                )


def _unknown_run_alarms(state: State, runs: list[TaskRun]) -> Iterator[Alarm]:
    """Yield an alarm for each unknown run that deploys or a schedule have to wait for.

    The alarm names no cause, because an alarm with a cause is shown without its command.
    """
    for run in runs:
        task = state.tasks.get(run.name)
        deploy = state.deploys.get(run.deploy)
        owner = task.owner if task else deploy.origin.source if deploy else ""
        if not (run.is_unknown and blocks_deploys(state, run) and (task or run.deploy)):
            continue
        if owner not in state.preview_sources:
            summary = f"run {run.id} of task {run.name} {run.reason}"
            yield Alarm(
                kind=AlarmKind.TASK,
                subject=run.name,
                part=run.id,
                severity="failed",
                since_ms=run.ended_ms,
                summary=summary,
                status_lines=(
                    f"{summary}; if it may run again, give it up with: mill kill {run.id}",
                ),
                hint=f"it may still be running, so the task waits until {run.node} reports. If "
                "the machine is off and the task may run again, give up the run",
                command=f"mill kill {run.id}",
            )


def _find_failure(state: State, task: Task, runs: list[TaskRun]) -> TaskRun | None:
    """Return the task's newest failed run that should raise an alarm, or None.

    Manual runs are ignored, as are runs of other versions, and those whose failure has rolled a
    deploy back: that deploy or its source has the alarm. A retry clears the failure only by
    succeeding.
    """
    for run in reversed(runs):
        if run.has_succeeded or (run.is_unknown and blocks_deploys(state, run)):
            return None
        if run.node_fault and not runs[-1].has_ended:
            continue  # it never started, and another run has taken its place
        if (
            run.status in ("failed", "lost")
            and run.cause != "manual"
            and _is_current_version(task, run)
            and not ((deploy := state.deploys.get(run.deploy)) and not deploy.committed)
        ):
            return run
    return None


def _find_survived_oom(task: Task, runs: list[TaskRun]) -> TaskRun | None:
    """Return the last successful run, if the kernel killed one of its processes for memory."""
    run = next((run for run in reversed(runs) if run.has_succeeded), None)
    if run is None or "out of memory" not in run.reason or run.cause == "manual":
        return None
    # A task that runs before its deploy's commit ends earlier than `task.at_ms`.
    return run if (run.spec_hash, run.digest) == (task.spec_hash, task.digest) else None


def _is_current_version(task: Task, run: TaskRun) -> bool:
    """Return whether `run` ran the version of the task that is deployed now."""
    return (run.spec_hash, run.digest) == (
        task.spec_hash,
        task.digest,
    ) and run.ended_ms >= task.at_ms


def _has_missed_schedule(state: State, task: Task, runs: list[TaskRun]) -> bool:
    """Return whether a task missed its last scheduled start, and no later run has made up
    for it.
    """
    spec = state.task_specs.get(task.spec_hash)
    if spec is None or not spec.schedule or not 0 < task.last_due_ms <= task.missed_ms:
        return False
    if spec.overlap == "skip" and task.missed_reason.endswith(_OVERLAP_SUFFIXES):
        return False  # as configured; a run that hangs fails at its timeout
    return not any(
        run.scheduled_ms > task.missed_ms or (run.has_succeeded and run.ended_ms >= task.missed_ms)
        for run in runs
    )
