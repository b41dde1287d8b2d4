"""Handlers for tasks and their runs, and for exec sessions in containers."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator, Coroutine
from typing import Any, assert_never

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Send

from reconciler.api.server import responses
from reconciler.api.server.auth import check_token_has_permission
from reconciler.api.server.endpoint_definitions import (
    Endpoint,
    InvalidQueryError,
    QueryParam,
    RequestContext,
    ServerContext,
    find_idempotent_request_result,
    idempotent_request_id,
    read_idempotency_key,
)
from reconciler.api.server.scope import (
    check_host_access_allowed,
    check_services_in_token_scope,
    reject_service_scoped_token,
)
from reconciler.api.types.rows import TaskList, TaskResponse, TaskRow, TaskRunResponse, TaskRunRow
from reconciler.errors import Conflict, MillError, NotFound, Unavailable, printable
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.executor.rpc.exec_session_frames import (
    EXIT_CONNECTION_LOST,
    ExitFrame,
    encode_control_frame,
)
from reconciler.executor.rpc.messages import (
    AttachRequest,
    CopyInRequest,
    CopyOutRequest,
    ExecRequest,
    ExecSessionRequest,
    PortForwardRequest,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply_tasks import latest_run_per_workload
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, Task, TaskRun
from reconciler.versioned_structs import DataFormatRequirement, min_data_format_version_for

MAX_LISTED_RUNS = 200
"""How many of the newest runs a list contains."""
MAX_WAIT_S = 60.0


async def list_tasks(ctx: RequestContext) -> Response:
    """List the tasks, sorted by name and each with its last run, and the recent runs,
    newest first.
    """
    state = await ctx.read_cluster_state()
    last = {run.name: run for run in latest_run_per_workload(state)}
    runs = sorted(state.runs.values(), key=_newest_first_key)
    return responses.json_response(
        TaskList(
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            tasks=tuple(
                build_task_row(state, state.tasks[name], last.get(name))
                for name in sorted(state.tasks)
            ),
            runs=tuple(build_task_run_row(run) for run in runs[:MAX_LISTED_RUNS]),
        )
    )


async def show_task_or_run(ctx: RequestContext) -> Response:
    """Return a task with its runs, or a single run, optionally after waiting for it to finish."""
    state = await ctx.read_cluster_state()
    name = ctx.path_param("id")
    task = state.tasks.get(name)
    if task is not None:
        runs = sorted(
            (run for run in state.runs.values() if run.name == name), key=_newest_first_key
        )
        row = build_task_row(state, task, runs[0] if runs else None)
        return responses.json_response(
            TaskResponse(
                **msgspec.structs.asdict(row),
                index=state.index,
                stale=responses.stale_read_response_field(ctx),
                runs=tuple(map(build_task_run_row, runs)),
            )
        )
    run = state.runs.get(name)
    if run is not None and ctx.get_int_query_param("wait", 0) and not run.has_ended:
        timeout_s = min(MAX_WAIT_S, ctx.get_int_query_param("wait", 0) / 1000)
        run = await _task_operations(ctx).wait_for_run(name, timeout_s)
    if run is None:
        raise NotFound(f"task or run {name[:64]} not found", hint="list them with: mill tasks")
    return _run_response(ctx, run)


async def start_task_run(ctx: RequestContext) -> Response:
    """Validate and start a run of a task or command."""
    body = ctx.decode_body(StartTaskRunRequest)
    if body.image:
        reject_service_scoped_token(ctx, "run arbitrary images")
    check_services_in_token_scope(ctx, filter(None, (body.task, body.service)))
    if ctx.token is not None and (body.image or body.command or body.env):
        check_token_has_permission("exec", ctx.token)
    if body.command or body.env:  # an unmodified task was authorized when it was deployed
        task = ctx.local_cluster_state.tasks.get(body.task)
        check_host_access_allowed(
            ctx,
            ctx.local_cluster_state.task_specs[task.spec_hash]
            if task
            else ctx.local_cluster_state.live_spec(body.service or body.task),
            body.task or body.service,
        )
    key, request_id = (
        read_idempotency_key(ctx) or ctx.server_dependencies.random_bytes(16).hex(),
        idempotent_request_id(ctx),
    )
    find_idempotent_request_result(
        ctx, request_id
    )  # only rejects a reused key; the run is deduplicated by name
    run = await _task_operations(ctx).start_on_demand_run(
        body, ctx.token_id, f"{ctx.token_id} {key}", request_id
    )
    return _run_response(ctx, run, 201)


async def stop_task_run(ctx: RequestContext) -> Response:
    """Stop a running task or one-off command.

    A service's allocation cannot be stopped this way, as it would only be replaced.
    """
    name = ctx.path_param("id")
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
    check_services_in_token_scope(ctx, (run.name,))
    actor = ctx.token.name or ctx.token_id if ctx.token else "a user"
    return _run_response(ctx, await _task_operations(ctx).stop(run.id, actor))


def build_task_row(state: State, task: Task, last: TaskRun | None) -> TaskRow:
    """Build the API description of a task, with its schedule and last run."""
    spec = state.task_specs[task.spec_hash]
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
        next_due=responses.format_optional_timestamp(task.next_due_ms),
        last=build_task_run_row(last) if last else None,
        missed=task.missed,
        missed_at=responses.format_optional_timestamp(task.missed_ms),
        missed_reason=format_stored_reason_for_display(task.missed_reason),
    )


def build_task_run_row(run: TaskRun) -> TaskRunRow:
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
        logs=run.logs,
        piped=run.piped,
    )


def _run_response(ctx: RequestContext, run: TaskRun, status: int = 200) -> Response:
    row = build_task_run_row(run)
    return responses.json_response(
        TaskRunResponse(**msgspec.structs.asdict(row), index=ctx.local_cluster_state.index), status
    )


def _newest_first_key(run: TaskRun) -> tuple[int, str]:
    return -run.scheduled_ms, run.id


def _task_operations(ctx: RequestContext) -> TaskOperations:
    deploys = ctx.server_dependencies.deploys
    return TaskOperations(deploys.ledger, deploys.admission)


# -- exec sessions ---------------------------------------------------------------------------------


EXEC_PATH = "/v1/exec/{alloc}"
MAX_EVENT_COMMAND_CHARS = 300
"""The length to which a command is truncated in the exec event."""
MAX_TERMINAL_SIZE = 1_000
"""The limit on a terminal's columns and rows."""
WS_CLOSE_GOING_AWAY, WS_CLOSE_POLICY_VIOLATION = 1001, 1008


class ExecTarget(msgspec.Struct, frozen=True):
    """The node that runs an exec session's container. `agent` is that node's RPC address."""

    node: str
    agent: str


async def authorize_exec(ctx: RequestContext) -> Response:
    """Authorize an exec session on the leader, record it, and return the container's node.

    Any node accepts the websocket and makes this an ordinary API request. Frames then pass directly
    between that node and the container's, so the session survives a leader change.
    """
    exec_request = parse_exec_request(ctx.path_param("alloc"), ctx.query)
    container = _find_exec_container(ctx.local_cluster_state, exec_request)
    check_services_in_token_scope(ctx, (container.service,))
    _check_host_access(ctx, container)
    if isinstance(exec_request, PortForwardRequest):
        check_all_nodes_support_format(
            DataFormatRequirement(
                min_data_format_version_for(exec_request).format, "port forwarding"
            ),
            ctx.local_cluster_state,
        )
    node = ctx.local_cluster_state.nodes.get(container.node)
    if node is None or node.status == "down":
        raise Unavailable(
            f"{exec_request.alloc} is on {container.node}, which is down",
            hint="check the node with: mill nodes",
        )
    by = (ctx.token.name or ctx.token.id) if ctx.token else ""
    await ctx.server_dependencies.ledger.propose_command(
        c.RecordExec(
            container=exec_request.alloc,
            node=container.node,
            by=by,
            command=describe_exec_request(exec_request),
        )
    )
    return responses.json_response(ExecTarget(container.node, node.agent))


def _check_host_access(ctx: RequestContext, container: Allocation | TaskRun) -> None:
    state = ctx.local_cluster_state
    spec = (
        state.task_specs.get(container.spec_hash)
        if isinstance(container, TaskRun)
        else state.spec_of_alloc(container)
    )
    check_host_access_allowed(ctx, spec, container.id)


def parse_exec_request(alloc: str, query: dict[str, object]) -> ExecSessionRequest:
    """Convert query parameters to an exec request.

    Raises a 422 error for an invalid combination.
    """
    options = {
        name: value for name, value in query.items() if name != "copy" and value is not False
    }
    if options == {"attach": True}:
        return AttachRequest(alloc=alloc)
    if "port" in options:
        if len(options) > 1 or "copy" in query:
            raise InvalidQueryError(
                "invalid query: `port` cannot be combined with other parameters",
                hint="to forward a port, send only that parameter, such as ?port=5432",
            )
        return msgspec.convert({"alloc": alloc, **options}, PortForwardRequest)
    match query.get("copy"), options.keys():
        case None, names if names.isdisjoint({"path", "attach"}):
            fields = {"alloc": alloc, "type": "exec", "command": (), **options}
        case ("in" | "out") as direction, names if names == {"path"}:
            fields = {"alloc": alloc, "type": f"copy_{direction}", **options}
        case _:
            raise InvalidQueryError(
                "invalid query: `copy` and `path` must be used together, and neither "
                "they nor `attach` can be combined with other parameters",
                hint="to copy files, send only these two, such as ?copy=in&path=/etc/app",
            )
    exec_request: ExecSessionRequest = msgspec.convert(fields, ExecSessionRequest)
    return exec_request


def describe_exec_request(exec_request: ExecSessionRequest) -> str:
    """Describe an exec request for the event and the audit log. The session's input is never
    included.
    """
    match exec_request:
        case ExecRequest():
            text = shlex.join(exec_request.command) or "a shell"
        case CopyInRequest():
            text = f"copies files to {exec_request.path}"
        case CopyOutRequest():
            text = f"copies files from {exec_request.path}"
        case AttachRequest():
            text = "attaches to it"
        case PortForwardRequest():
            text = f"forwards port {exec_request.port}"
        case _:
            assert_never(exec_request)
    text = printable(text)
    return (
        text if len(text) <= MAX_EVENT_COMMAND_CHARS else text[: MAX_EVENT_COMMAND_CHARS - 1] + "…"
    )


def _find_exec_container(state: State, exec_request: ExecSessionRequest) -> Allocation | TaskRun:
    """Return the running allocation or run that an exec request names. An attach may also name a
    finished run.
    """
    name = exec_request.alloc
    container = state.allocations.get(name) or state.runs.get(name)
    if container is None:
        hint = (
            "pass one of its allocations, or use mill exec"
            if name in state.services
            else "list them with: mill ps"
        )
        raise NotFound(f"service or allocation {name} not found", hint=hint)
    if isinstance(exec_request, AttachRequest):
        if not (isinstance(container, TaskRun) and (container.terminal or container.piped)):
            raise Conflict(
                f"cannot attach to {name}: it was started without a terminal",
                hint=f"open a shell with: mill exec {name}",
            )
    elif container.status in ENDED_STATUSES:
        raise Conflict(f"{name} is no longer running", hint=f"show its logs with: mill logs {name}")
    return container


async def relay_exec_websocket(
    server_context: ServerContext,
    target: ExecTarget,
    exec_request: ExecSessionRequest,
    receive: Receive,
    send: Send,
    token_invalidated: Coroutine[Any, Any, str],
) -> None:
    """Accept the websocket and relay an exec session until it ends with an exit frame.

    `token_invalidated` completes if the caller's token is revoked or expires, which ends the
    session.
    """
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    server_context.exec_sessions.add(finished)
    try:
        await _run_exec_session(
            server_context, target, exec_request, receive, send, token_invalidated
        )
    finally:
        server_context.exec_sessions.discard(finished)
        finished.set_result(None)


async def _run_exec_session(
    server_context: ServerContext,
    target: ExecTarget,
    exec_request: ExecSessionRequest,
    receive: Receive,
    send: Send,
    token_invalidated: Coroutine[Any, Any, str],
) -> None:
    ended = asyncio.ensure_future(token_invalidated)
    await send({"type": "websocket.accept"})
    relaying = asyncio.ensure_future(
        _relay_frames(server_context, target, exec_request, receive, send)
    )
    closing = asyncio.ensure_future(server_context.closing.wait())
    try:
        await asyncio.wait({relaying, closing, ended}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        interrupted = not relaying.done()
        token_error = ended.result() if ended.done() else ""
        for task in (relaying, closing, ended):
            task.cancel()
        await asyncio.gather(relaying, closing, ended, return_exceptions=True)
    with contextlib.suppress(OSError):  # uvicorn raises this if the client has disconnected
        if interrupted:
            reason = (
                token_error
                or f"the session was relayed by {server_context.backend.node}, which is shutting "
                "down"
            )
            await send(
                {
                    "type": "websocket.send",
                    "bytes": encode_control_frame(ExitFrame(EXIT_CONNECTION_LOST, reason)),
                }
            )
        await send(
            {
                "type": "websocket.close",
                "code": 1000
                if not interrupted
                else WS_CLOSE_POLICY_VIOLATION
                if token_error
                else WS_CLOSE_GOING_AWAY,
            }
        )
    if not interrupted:
        relaying.result()


async def _relay_frames(
    server_context: ServerContext,
    target: ExecTarget,
    exec_request: ExecSessionRequest,
    receive: Receive,
    send: Send,
) -> None:
    async def client_frames() -> AsyncIterator[bytes]:
        while (message := await receive())["type"] == "websocket.receive":
            yield message.get("bytes") or message["text"].encode()

    peers = server_context.backend.peers
    assert peers is not None, "else nobody is admitted"
    with contextlib.suppress(OSError):  # the client has disconnected
        try:
            async with contextlib.aclosing(
                peers.open_exec_session(target.node, target.agent, exec_request, client_frames())
            ) as frames:
                async for frame in frames:
                    await send({"type": "websocket.send", "bytes": frame})
        except MillError as error:
            await send(
                {
                    "type": "websocket.send",
                    "bytes": encode_control_frame(ExitFrame(EXIT_CONNECTION_LOST, str(error))),
                }
            )


EXEC_ENDPOINT = Endpoint(
    "GET",
    EXEC_PATH,
    authorize_exec,
    "Run a command in a container, copy files or forward a port, over a WebSocket",
    role="deploy",
    right="exec",
    served_by="lead",
    checks_service_scope=True,
    status=101,
    error_statuses=(409, 426),
    query=(
        QueryParam("command", "Program and arguments, one parameter each (default: sh)", "list"),
        QueryParam("terminal", "Allocate a terminal", "flag"),
        QueryParam("columns", "Terminal width", "integer", minimum=1, maximum=MAX_TERMINAL_SIZE),
        QueryParam("rows", "Terminal height", "integer", minimum=1, maximum=MAX_TERMINAL_SIZE),
        QueryParam("env", "NAME=VALUE, added to the container's environment", "list"),
        QueryParam("user", "User to run as, by name or UID"),
        QueryParam("workdir", "Working directory"),
        QueryParam(
            "attach", "Attach to a run that was started with a terminal or piped input", "flag"
        ),
        QueryParam("copy", "Copy a tar archive into or out of the container", values=("in", "out")),
        QueryParam("path", "Path in the container to copy to or from"),
        QueryParam(
            "port", "TCP port of the container to connect to", "integer", minimum=1, maximum=65_535
        ),
    ),
)


CALLS = (
    EXEC_ENDPOINT,
    Endpoint(
        "GET",
        "/v1/tasks",
        list_tasks,
        "List tasks with their schedules and runs",
        role="read",
        served_by="read",
        response_type=TaskList,
    ),
    Endpoint(
        "POST",
        "/v1/tasks/spawn",
        start_task_run,
        "Run a task, or a command in a service's image or any other image",
        role="deploy",
        served_by="lead",
        status=201,
        response_type=TaskRunResponse,
        body_type=StartTaskRunRequest,
        checks_service_scope=True,
    ),
    Endpoint(
        "GET",
        "/v1/tasks/{id}",
        show_task_or_run,
        "Get a task with its runs, or a run by its ID",
        role="read",
        served_by="read",
        response_type=TaskResponse,
        query=(QueryParam("wait", "Wait up to this long for the run to finish", "duration"),),
    ),
    Endpoint(
        "DELETE",
        "/v1/tasks/{id}",
        stop_task_run,
        "Stop a run",
        role="deploy",
        served_by="lead",
        response_type=TaskRunResponse,
        checks_service_scope=True,
    ),
)
