"""Alarms about drains, deploys and runs that neither finish nor fail. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.backups.migrations import describe_wait_of_deploy
from reconciler.plan.drain import describe_cancelled_moves
from reconciler.plan.releases.running_deploys import describe_activity

STALL_THRESHOLD_MS = 30 * 60_000
"""Long enough for a slow image pull or a volume move."""


def evaluate_stalled_operation_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for each drain, deploy or task run that is overdue by at least
    `STALL_THRESHOLD_MS`.
    """
    cutoff_ms = now_ms - STALL_THRESHOLD_MS
    yield from _stalled_drain_alarms(state, cutoff_ms)
    yield from _stalled_deploy_alarms(state, cutoff_ms)
    yield from _stalled_run_alarms(state, cutoff_ms)


def _stalled_drain_alarms(state: State, cutoff_ms: int) -> Iterator[Alarm]:
    for name, node in sorted(state.nodes.items()):
        cancels = describe_cancelled_moves(state, name) if node.draining else ""
        if node.status != "draining" or (node.since_ms > cutoff_ms and not cancels):
            continue
        remaining = sorted({alloc.service for alloc in state.active_allocs_on_node(name)})
        if remaining or cancels:
            cause = cancels or f"it still runs {format_name_list(remaining)}"
            summary = f"the drain of {name} has not finished: {cause}"
            remedy = "repeat the drain" if cancels else "add capacity"
            yield Alarm(
                kind=AlarmKind.NODE,
                subject=name,
                part="drain",
                severity="soon",
                summary=summary,
                status_lines=(summary,),
                since_ms=node.since_ms,
                command=f"mill drain {name}",
                hint=f"{remedy}, or cancel the drain with mill undrain {name}",
            )


def _stalled_deploy_alarms(state: State, cutoff_ms: int) -> Iterator[Alarm]:
    """Yield alarms for overdue deploys, except those that wait for a task, which has its own
    timeout.
    """
    for deploy in state.running_deploys():
        if max(deploy.deadline_ms, deploy.watch_until_ms) <= cutoff_ms and not any(
            run.deploy == deploy.id and (not run.has_ended or run.ended_ms > cutoff_ms)
            for run in state.runs.values()
        ):
            problem = f" is still {deploy.outcome.replace('_', ' ')} long after its deadline"
            if wait := describe_wait_of_deploy(state, deploy.id):
                problem = f": {wait}"
            elif deploy.waiting_since_ms and deploy.outcome == "running":
                problem = f" is still {describe_activity(state, deploy)}"
            yield make_alarm(
                AlarmKind.DEPLOY,
                deploy.id,
                "failed",
                f"{deploy.id}{problem}",
                since_ms=deploy.deadline_ms,
                command=f"mill deploy-show {deploy.id}",
            )


def _stalled_run_alarms(state: State, cutoff_ms: int) -> Iterator[Alarm]:
    """Yield alarms for stuck runs, which make their schedule skip every later run."""
    for run in state.runs.values():
        task = state.tasks.get(run.name)
        spec = state.task_specs.get(run.spec_hash)
        if (
            run.has_ended
            or run.cause == "manual"
            or spec is None
            or (task is not None and task.owner in state.preview_sources)
        ):
            continue
        due_ms = run.started_ms + spec.timeout_ms if run.started_ms else run.scheduled_ms
        if due_ms <= cutoff_ms:
            problem = "has not stopped after its timeout" if run.started_ms else "has not started"
            summary = f"run {run.id} of task {run.name} {problem} on {run.node}"
            yield Alarm(
                kind=AlarmKind.TASK,
                subject=run.name,
                part="stuck",
                severity="failed",
                summary=summary,
                status_lines=(summary,),
                since_ms=due_ms,
                hint=f"run mill doctor on {run.node}",
            )
