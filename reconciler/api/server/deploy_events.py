"""Follow a deploy's events, for the API's streams and for the output of `git push`."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from operator import attrgetter

from msgspec.structs import replace

from reconciler.api.calls import MAX_INDEX
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.sse import encode_sse_event, interleave_streams
from reconciler.errors import Malformed, MillError
from reconciler.executor.leader.admission.deploy_operations import (
    PULL_REPEAT_INTERVAL_S,
    WATCH_PULLS_RPC,
    PullUpdate,
)
from reconciler.executor.wait_for_roll_forwards import wait_for_roll_forwards
from reconciler.fsm.events import (
    BuildOutputEvent,
    ClusterEventData,
    DeployFailedEvent,
    Event,
    ImagePulledEvent,
    ImagePullProgressEvent,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.roll_forwards import describe_roll_forwards

DEPLOY_HEADER = "mill-deploy"


async def follow_deploy_events(ledger: Ledger, deploy_id: str, after: int) -> AsyncGenerator[Event]:
    """Yield a deploy's events after log index `after`, as they occur, until the terminal one.

    Event streams are level-triggered: they send whatever is new in the latest state and wait for
    the next state, so a snapshot install or a slow reader loses nothing.
    """
    state = ledger.state
    while True:
        events = state.deploy_events.get(deploy_id, ())
        for event in events[bisect_right(events, after, key=attrgetter("index")) :]:
            after = event.index
            if isinstance(event.data, ClusterEventData):
                continue  # notes are not part of the deploy stream, only of `/v1/events`
            if isinstance(event.data, DeployFailedEvent):
                yield await _add_result_of_roll_forwards(ledger, event, event.data)
            else:
                yield event
        # The entry that finishes a deploy also emits its last event, so no event is missed.
        deploy = state.deploys.get(deploy_id)
        if deploy is None or deploy.is_finished:
            return
        state = await ledger.wait_for_change(state)


async def _add_result_of_roll_forwards(
    ledger: Ledger, event: Event, data: DeployFailedEvent
) -> Event:
    """Hold a failed deploy's last event back until it can say which versions run."""
    await wait_for_roll_forwards(ledger, event.deploy)
    deploy = ledger.state.deploys.get(event.deploy)
    texts = describe_roll_forwards(ledger.state, deploy) if deploy else []
    return replace(event, data=replace(data, message="; ".join(texts)))


async def follow_deploy_with_progress(
    backend: ApiServerDependencies, deploy_id: str, after: int
) -> AsyncGenerator[Event | BuildOutputEvent | PullUpdate]:
    """Yield a deploy's events from the Raft log, plus its build output and pull progress."""
    events: AsyncGenerator[Event | BuildOutputEvent] = follow_deploy_events(
        backend.ledger, deploy_id, after
    )
    if backend.build_lines:
        events = interleave_streams(events, backend.build_lines.follow(deploy_id))
    is_pulling = False  # byte counts are only valid from `pulling` to the last `pulled`
    for event in backend.ledger.state.deploy_events.get(deploy_id, ()):
        if event.index <= after:
            is_pulling = _is_pulling_after(event, is_pulling)
    async with aclosing(interleave_streams(events, _follow_pulls(backend, deploy_id))) as items:
        async for item in items:
            if isinstance(item, Event):
                is_pulling = _is_pulling_after(item, is_pulling)
                yield item
            elif is_pulling and isinstance(item, ImagePullProgressEvent):
                yield replace(item, total=max(item.total, 0))
            elif is_pulling or isinstance(item, BuildOutputEvent):
                yield item


async def _follow_pulls(
    backend: ApiServerDependencies, deploy_id: str
) -> AsyncGenerator[PullUpdate]:
    """Yield the progress of a deploy's pulls. A follower requests it from the current leader."""
    ledger = backend.ledger
    while (deploy := ledger.state.deploys.get(deploy_id)) and not deploy.pulls_done:
        if ledger.is_leader:
            async for update in backend.deploys.stream_image_pull_progress(deploy_id):
                yield update
        elif deploy.pulls_begun and backend.peers and ledger.leader:
            updates = backend.peers.call_streaming(ledger.leader, WATCH_PULLS_RPC, deploy_id)
            with suppress(MillError):  # the leader is gone
                async with aclosing(updates):
                    async for update in updates:
                        yield update
        await asyncio.sleep(PULL_REPEAT_INTERVAL_S)


def _is_pulling_after(event: Event, was_pulling: bool) -> bool:
    match event.data:
        case ImagePullProgressEvent():
            return True
        case ImagePulledEvent(image=""):
            return False
        case _:
            return was_pulling and event.kind == "progress"


def encode_deploy_event(event: Event) -> bytes:
    """Encode a deploy event as a server-sent event."""
    return encode_sse_event(event.kind, event.to_wire_format(), event.index)


def parse_last_event_id(ctx: RequestContext) -> int | None:
    """Return the log index in the `Last-Event-ID` header, or None if it is absent."""
    text = ctx.request.headers.get("last-event-id", "")
    if not text:
        return None
    if (
        not (text.isascii() and text.isdigit())
        or len(text) > len(str(MAX_INDEX))
        or int(text) > MAX_INDEX
    ):
        raise Malformed(
            f"invalid Last-Event-ID {text[:40]!r}: expected a log index",
            hint="send the ID of the last event received, or omit the header",
        )
    return int(text)
