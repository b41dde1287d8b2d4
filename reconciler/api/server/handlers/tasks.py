"""Handlers for tasks and their runs."""

from __future__ import annotations

import msgspec
from msgspec import UNSET

from reconciler.api.calls import task_runs as task_run_calls
from reconciler.api.calls import tasks as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import (
    RequestContext,
    find_idempotent_request_result,
    idempotent_request_id,
    parse_bounded_duration_ms,
    read_idempotency_key,
)
from reconciler.api.server.project_filter import make_project_filter
from reconciler.api.types.rows import (
    SchedulePauseRow,
    TaskList,
    TaskResponse,
    TaskRow,
    TaskRunResponse,
    TaskRunRow,
)
from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.fsm.apply_tasks import latest_run_per_workload, runs_of_workload
from reconciler.fsm.commands import SetTaskSchedulePause
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Task, TaskRun
from reconciler.fsm.unknown_runs import may_be_running
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.backups.migrations import describe_run_wait_for_dump
from reconciler.util.containment import map_contained

MAX_LISTED_RUNS = 200
"""How many of the newest runs a list contains."""
MAX_OVERLAP_WARNINGS = 3
MAX_WAIT_S = 60.0
MAX_REASON_CHARS = 200


async def list_tasks(ctx: RequestContext, call: calls.ListTasks) -> TaskList:
    """List the tasks, sorted by name and each with its last run, and the recent runs,
    newest first.
    """
    state = await ctx.read_cluster_state()
    is_listed = make_project_filter(state, call.project)
    access = LogAccess(state, ctx.token)
    last = {run.name: run for run in latest_run_per_workload(state)}
    runs = sorted(
        (run for run in state.runs.values() if is_listed(run.name)), key=_newest_first_key
    )
    return TaskList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        tasks=map_contained(
            "task",
            (name for name in sorted(state.tasks) if is_listed(name)),
            lambda name: build_task_row(state, access, state.tasks[name], last.get(name)),
        ),
        runs=tuple(build_task_run_row(run, access) for run in runs[:MAX_LISTED_RUNS]),
    )


async def show_task_or_run(
    ctx: RequestContext, call: calls.ShowTaskOrRun
) -> TaskResponse | TaskRunResponse:
    """Return a task with its runs, or a single run, optionally after waiting for it to finish."""
    state = await ctx.read_cluster_state()
    name = call.id
    task = state.tasks.get(name)
    if task is not None:
        return _task_response(ctx, state, task)
    run = state.runs.get(name)
    wait_ms = parse_bounded_duration_ms(call.wait)
    if run is not None and wait_ms and not run.has_ended:
        timeout_s = min(MAX_WAIT_S, wait_ms / 1000)
        run = await _task_operations(ctx).wait_for_run(name, timeout_s)
    if run is None:
        raise NotFound(f"task or run {name[:64]} not found", hint="list them with: mill tasks")
    return _run_response(ctx, run)


async def set_schedule_pause(
    ctx: RequestContext, call: calls.PauseTaskSchedule | calls.ResumeTaskSchedule
) -> TaskResponse:
    """Pause or resume a task's schedule. Like a rollback, this needs no admin."""
    state = ctx.local_cluster_state
    is_paused = isinstance(call, calls.PauseTaskSchedule)
    reason = call.reason if isinstance(call, calls.PauseTaskSchedule) else ""
    task = state.tasks.get(call.id)
    if task is None:
        raise NotFound(f"task {call.id[:64]} not found", hint="list them with: mill tasks")
    if is_paused and not state.task_specs[task.spec_hash].schedule:
        raise Conflict(
            f"cannot pause {task.name}: it has no schedule",
            hint=f"to stop a run, find it with: mill tasks {task.name}",
        )
    if len(reason) > MAX_REASON_CHARS or not reason.isprintable():
        raise Unprocessable(
            f"cannot pause {task.name}: the reason is too long, or contains control characters",
            hint=f"write one line of at most {MAX_REASON_CHARS} characters",
        )
    await ctx.server_dependencies.ledger.propose_command(
        SetTaskSchedulePause(
            task.name, is_paused, ctx.caller_name, reason, ctx.lacks_reason(reason)
        )
    )
    state = ctx.local_cluster_state
    return _task_response(ctx, state, state.tasks.get(task.name, task))


async def start_task_run(ctx: RequestContext, call: task_run_calls.StartTaskRun) -> TaskRunResponse:
    """Validate and start a run of a task or command."""
    body = call.body
    key = read_idempotency_key(ctx) or ctx.server_dependencies.random_bytes(16).hex()
    request_id = idempotent_request_id(ctx)
    # Only rejects a reused key; the run is deduplicated by name.
    find_idempotent_request_result(ctx, request_id)
    deploys = ctx.server_dependencies.deploys
    operations = TaskOperations(deploys.ledger, deploys.admission, deploys.agents())
    before = ctx.local_cluster_state  # Another run may end while this one starts.
    run = await operations.start_on_demand_run(
        body, ctx.token_id, f"{ctx.token_id} {key}", request_id
    )
    warnings = _list_overlap_warnings(ctx.local_cluster_state, run)
    warnings = warnings or _list_overlap_warnings(before, run)
    return msgspec.structs.replace(_run_response(ctx, run), warnings=warnings or UNSET)


def _list_overlap_warnings(state: State, run: TaskRun) -> tuple[str, ...]:
    """Name the task's other runs in progress, since `overlap` holds back only scheduled ones."""
    if run.name not in state.tasks:
        return ()
    others = [
        other
        for other in sorted(runs_of_workload(state, run.name), key=_newest_first_key)
        if other.id != run.id and may_be_running(state, other)
    ]
    return tuple(
        f"run {other.id} of {run.name} {'may be' if other.is_unknown else 'is'} in progress too; "
        f"to stop the new run: mill kill {run.id}"
        for other in others[:MAX_OVERLAP_WARNINGS]
    )


async def stop_task_run(ctx: RequestContext, call: task_run_calls.StopTaskRun) -> TaskRunResponse:
    """Stop a running task or one-off command.

    A service's allocation cannot be stopped this way, as it would only be replaced.
    """
    name = call.id
    run = ctx.local_cluster_state.runs.get(name)
    if run is None:
        alloc = ctx.local_cluster_state.allocations.get(name)
        hint = (
            (
                f"it is an allocation of service {alloc.service}; use: mill restart "
                f"{alloc.service}, or mill scale {alloc.service}=N"
            )
            if alloc
            else ("list them with: mill tasks")
        )
        raise NotFound(f"run {name[:64]} not found", hint=hint)
    actor = ctx.token.name or ctx.token_id if ctx.token else "a user"
    return _run_response(ctx, await _task_operations(ctx).stop(run.id, actor))


def build_task_row(state: State, access: LogAccess, task: Task, last: TaskRun | None) -> TaskRow:
    """Build the API description of a task, with its schedule and last run."""
    spec = state.task_specs[task.spec_hash]
    pause = task.pause
    return TaskRow(
        name=task.name,
        image=spec.image,
        digest=task.digest,
        revision=task.revision,
        owner=task.owner,
        diverged=task.diverged,
        run=spec.run,
        schedule=spec.schedule,
        timezone=spec.timezone,
        environment=spec.environment.name if spec.environment else UNSET,
        next_due=responses.format_optional_timestamp(0 if pause else task.next_due_ms),
        paused=SchedulePauseRow(pause.by, responses.format_rfc3339(pause.at_ms), pause.reason)
        if pause
        else UNSET,
        last=build_task_run_row(last, access) if last else None,
        missed=task.missed,
        missed_at=responses.format_optional_timestamp(task.missed_ms),
        missed_reason=format_stored_reason_for_display(task.missed_reason),
    )


def build_task_run_row(run: TaskRun, access: LogAccess) -> TaskRunRow:
    """Build the API description of a task run, which includes the last log lines if it failed."""
    return TaskRunRow(
        id=run.id,
        name=run.name,
        status=run.status,
        node=run.node,
        address=run.address,
        cause=run.cause,
        image=run.image,
        command=run.command,
        exit_code=run.exit_code,
        reason=format_stored_reason_for_display(run.reason),
        deploy=run.deploy,
        due=responses.format_optional_timestamp(run.due_ms),
        started_at=responses.format_optional_timestamp(run.started_ms),
        ended_at=responses.format_optional_timestamp(run.ended_ms),
        logs=run.logs if run.logs and access.can_read_container(run) else (),
        piped=run.piped,
        unknown=run.is_unknown,
    )


def _task_response(ctx: RequestContext, state: State, task: Task) -> TaskResponse:
    runs = sorted(
        (run for run in state.runs.values() if run.name == task.name), key=_newest_first_key
    )
    access = LogAccess(state, ctx.token)
    return TaskResponse(
        **msgspec.structs.asdict(build_task_row(state, access, task, runs[0] if runs else None)),
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        runs=tuple(build_task_run_row(run, access) for run in runs),
    )


def _run_response(ctx: RequestContext, run: TaskRun) -> TaskRunResponse:
    row = build_task_run_row(run, LogAccess(ctx.local_cluster_state, ctx.token))
    if wait := describe_run_wait_for_dump(ctx.local_cluster_state, run):
        row = msgspec.structs.replace(row, reason=wait)
    return TaskRunResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index)


def _newest_first_key(run: TaskRun) -> tuple[int, str]:
    return -run.scheduled_ms, run.id


def _task_operations(ctx: RequestContext) -> TaskOperations:
    deploys = ctx.server_dependencies.deploys
    return TaskOperations(deploys.ledger, deploys.admission)


CALLS = bind(
    calls.ListTasks.handled_by(list_tasks),
    calls.ShowTaskOrRun.handled_by(show_task_or_run),
    calls.PauseTaskSchedule.handled_by(set_schedule_pause),
    calls.ResumeTaskSchedule.handled_by(set_schedule_pause),
    task_run_calls.StartTaskRun.handled_by(start_task_run),
    task_run_calls.StopTaskRun.handled_by(stop_task_run),
)
