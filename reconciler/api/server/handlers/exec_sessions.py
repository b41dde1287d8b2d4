"""The handler for exec sessions, and the relay of their WebSocket frames."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import AsyncIterator, Coroutine
from typing import Any, assert_never

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Send

from reconciler.api.calls import exec_sessions as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.call_permissions import check_may_enter_container
from reconciler.api.server.endpoint_definitions import (
    InvalidQueryError,
    RequestContext,
    ServerContext,
)
from reconciler.api.server.views.secret_masks import build_secret_mask
from reconciler.errors import Conflict, MillError, NotFound, Unavailable, printable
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
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, TaskRun
from reconciler.util.secret_masking import SecretMask, mask_nothing

MAX_EVENT_COMMAND_CHARS = 300
"""The length to which a command is truncated in the exec event."""
WS_CLOSE_GOING_AWAY = 1001
WS_CLOSE_POLICY_VIOLATION = 1008


class ExecTarget(msgspec.Struct, frozen=True):
    """The node that runs an exec session's container. `agent` is that node's RPC address."""

    node: str
    agent: str


async def authorize_exec(ctx: RequestContext, call: calls.OpenExecSession) -> Response:
    """Authorize an exec session on the leader, record it, and return the container's node.

    Any node accepts the websocket and makes this an ordinary API request. Frames then pass directly
    between that node and the container's, so the session survives a leader change.
    """
    exec_request = parse_exec_request(call.alloc, ctx.query)
    container = _find_exec_container(ctx.local_cluster_state, exec_request)
    check_may_enter_container(ctx, container)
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
            command=describe_exec_request(exec_request, build_secret_mask(ctx, container)),
        )
    )
    return responses.json_response(ExecTarget(container.node, node.agent))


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
        case None, names if names.isdisjoint({"path", "attach", "inherit_owner"}):
            fields = {"alloc": alloc, "type": "exec", "command": (), **options}
        case ("in" | "out") as direction, names if names == {"path"}:
            fields = {"alloc": alloc, "type": f"copy_{direction}", **options}
        case "in", names if names == {"path", "inherit_owner"}:
            fields = {"alloc": alloc, "type": "copy_in", **options}
        case _:
            raise InvalidQueryError(
                "invalid query: `copy` and `path` must be used together, and neither "
                "they nor `attach` can be combined with other parameters",
                hint="to copy files, send only these two, such as ?copy=in&path=/etc/app; "
                "`inherit_owner` may be added to copy=in",
            )
    exec_request: ExecSessionRequest = msgspec.convert(fields, ExecSessionRequest)
    return exec_request


def describe_exec_request(exec_request: ExecSessionRequest, mask: SecretMask = mask_nothing) -> str:
    """Describe an exec request for the event and the audit log. The session's input is never
    included.
    """
    match exec_request:
        case ExecRequest():
            text = shlex.join(map(mask, exec_request.command)) or "a shell"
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
    assert peers is not None, "a node that authorizes exec sessions has a peer client"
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


CALLS = bind(calls.OpenExecSession.handled_by(authorize_exec))
(EXEC_ENDPOINT,) = CALLS
