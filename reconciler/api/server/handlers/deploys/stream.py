"""Respond to a call that starts a deploy, and stream a deploy's events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing

from starlette.responses import Response

from reconciler.api.calls.deploys import DeployCall
from reconciler.api.server import responses
from reconciler.api.server.deploy_events import (
    DEPLOY_HEADER,
    encode_deploy_event,
    follow_deploy_with_progress,
)
from reconciler.api.server.endpoint_definitions import RequestContext, cancel_on_disconnect
from reconciler.api.server.error_responses import error_to_problem_details
from reconciler.api.server.frame_batching import batch_frames
from reconciler.api.server.hidden_values import hide_values
from reconciler.api.sse import cancel_and_wait, encode_sse_event
from reconciler.api.types.rows import DetachedDeployResponse, QueuedDeployRejectedEvent
from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.admission.predeploy_builds import ProgressCallback
from reconciler.executor.requests import PreDeployBuildFailedError, PreDeployMessage
from reconciler.fsm.events import BuildOutputEvent, DeployFailedEvent, Event
from reconciler.plan.access.log_access import LogAccess


async def start_and_respond(
    ctx: RequestContext, call: DeployCall, start: Callable[[ProgressCallback], Awaitable[str]]
) -> Response:
    """Start a deploy and return the response.

    With `wait`, a queued deploy streams its queue status immediately. A client that disconnects
    leaves the queue.
    """
    steps = _iter_queue_updates(start)
    step = await cancel_on_disconnect(ctx.request, anext(steps))
    if not isinstance(step, str) and call.wait and not call.detach:
        return responses.event_stream_response(
            ctx,
            stream_queued_deploy(ctx, step, steps, lambda _name: True),  # the caller's own deploy
            release=steps.aclose,
        )
    while not isinstance(step, str):
        step = await cancel_on_disconnect(ctx.request, anext(steps))
    await steps.aclose()
    return await _started_deploy_response(ctx, call, step)


async def _iter_queue_updates(
    start: Callable[[ProgressCallback], Awaitable[str]],
) -> AsyncGenerator[PreDeployMessage | str]:
    """Start a deploy, yield its status updates while it is queued, and finally yield its ID."""
    updates: asyncio.Queue[PreDeployMessage | None] = asyncio.Queue()
    starting = asyncio.ensure_future(start(updates.put_nowait))
    starting.add_done_callback(lambda _: updates.put_nowait(None))
    try:
        while (update := await updates.get()) is not None:
            yield update
        yield starting.result()
    finally:
        await cancel_and_wait(starting)


async def stream_queued_deploy(
    ctx: RequestContext,
    first: PreDeployMessage | None,
    steps: AsyncGenerator[PreDeployMessage | str],
    can_read_output: Callable[[str], bool],
) -> AsyncGenerator[bytes]:
    """Stream queue and build progress, followed by the deploy's events or the reason why it did not
    start. `can_read_output` selects the workloads whose builds' output is shown.
    """
    if first is not None:
        yield encode_sse_event("progress", first)
    deploy_id = ""
    try:
        async for step in steps:
            if isinstance(step, str):
                deploy_id = step
            elif not isinstance(step, BuildOutputEvent) or can_read_output(step.service):
                yield encode_sse_event("progress", step)
    except Unavailable:  # no longer the leader: the client retries
        return
    except PreDeployBuildFailedError as error:
        failure = error.failure
        yield encode_sse_event(
            "failed",
            Event(
                0,
                0,
                "",
                DeployFailedEvent(
                    0.0,
                    "cancelled" if failure.cancelled else "rolled_back",
                    failure.service,
                    failure.alloc,
                    failure.node,
                    failure.reason,
                    failure.logs if can_read_output(failure.service) else (),
                ),
            ).to_wire_format(),
        )
        return
    except MillError as error:
        yield encode_sse_event(
            "failed",
            QueuedDeployRejectedEvent(reason=error.what, problem=error_to_problem_details(error)),
        )
        return
    async with aclosing(stream_deploy_events(ctx, deploy_id, 0)) as frames:
        async for chunk in frames:
            yield chunk


async def _started_deploy_response(
    ctx: RequestContext, call: DeployCall, deploy_id: str
) -> Response:
    """Return the event stream of a started deploy or, with `detach`, a 202 with the
    stream's URL.
    """
    headers = {DEPLOY_HEADER: deploy_id}
    if call.detach:
        events = f"/v1/deploys/{deploy_id}/events"
        return responses.json_response(
            DetachedDeployResponse(
                index=ctx.local_cluster_state.index, id=deploy_id, events=events
            ),
            202,
            {**headers, "location": f"/v1/deploys/{deploy_id}"},
        )
    return responses.event_stream_response(ctx, stream_deploy_events(ctx, deploy_id, 0), headers)


def stream_deploy_events(ctx: RequestContext, deploy_id: str, after: int) -> AsyncGenerator[bytes]:
    """Return a deploy's events after log index `after`, encoded as server-sent events."""
    return batch_frames(_encode_deploy_events(ctx, deploy_id, after))


async def _encode_deploy_events(
    ctx: RequestContext, deploy_id: str, after: int
) -> AsyncGenerator[bytes]:
    access = LogAccess(ctx.local_cluster_state, ctx.token)
    deploy = ctx.local_cluster_state.deploys.get(deploy_id)
    async for item in follow_deploy_with_progress(ctx.server_dependencies, deploy_id, after):
        if isinstance(item, Event):
            yield encode_deploy_event(hide_values(access, item))
        elif not isinstance(item, BuildOutputEvent) or access.can_read_in_deploy(
            item.service, deploy
        ):
            yield encode_sse_event("progress", item)
