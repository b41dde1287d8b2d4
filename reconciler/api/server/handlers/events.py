"""The handler for cluster events, as a list or a live stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from itertools import islice

from starlette.responses import Response

from reconciler.api.calls import events as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.deploy_events import parse_last_event_id
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.hidden_values import hide_values
from reconciler.api.sse import encode_sse_event
from reconciler.api.types.rows import EventList, EventRow
from reconciler.errors import NotFound
from reconciler.fsm.apply_cluster import MIN_RETAINED_EVENTS
from reconciler.fsm.events import Event
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import StateHistory
from reconciler.plan.access.log_access import LogAccess

DEFAULT_EVENT_LIMIT = 1_000
MAX_REPLAYS_PER_PAGE = 20
"""How many past states may be replayed for one page. Most entries produce an event, so two or three
suffice.
"""


def build_event_row(event: Event) -> EventRow:
    """Convert an event to a row of `/v1/events`."""
    return EventRow(
        index=event.index,
        at=responses.format_rfc3339(event.at_ms),
        event=event.kind,
        deploy=event.deploy,
        data=event.to_wire_format(),
    )


async def list_cluster_events(ctx: RequestContext, call: calls.ListEvents) -> EventList | Response:
    """List cluster events with a consistent read or, with `follow`, stream them from this node's
    state.
    """
    limit = call.limit or DEFAULT_EVENT_LIMIT
    deploy = call.deploy
    after = -1 if call.after is None else call.after
    if call.follow:
        resumed = parse_last_event_id(ctx)
        first = resumed if resumed is not None else after
        if first < 0:
            first = _index_before_newest(ctx.local_cluster_state, limit)
        return responses.event_stream_response(ctx, _stream_cluster_events(ctx, first, deploy))
    state = await ctx.read_cluster_state()
    if deploy:  # deploy events are retained longer than other events
        deploy_events = [
            event for event in state.deploy_events.get(deploy, ()) if event.index > after
        ]
        events = deploy_events[:limit] if after >= 0 else deploy_events[-limit:]
    else:
        after = after if after >= 0 else _index_before_newest(state, limit)
        events = await _read_events_with_history(
            ctx.server_dependencies.history, state, after, limit
        )
    access = LogAccess(state, ctx.token)
    rows = tuple(build_event_row(hide_values(access, event)) for event in events)
    return EventList(index=state.index, events=rows, stale=responses.stale_read_response_field(ctx))


async def _read_events_with_history(
    history: StateHistory, state: State, after: int, limit: int
) -> list[Event]:
    """Return the oldest `limit` events after an index.

    Events that were trimmed from the state are read from past states, as far back as the log
    reaches.
    """
    events: list[Event] = []
    replays = 0
    while _are_events_trimmed(state, after) and len(events) < limit:
        # An entry emits at most one event and a state retains this many, so this step skips none.
        upto = min(after + MIN_RETAINED_EVENTS, state.index)
        try:
            past = await history.state_at(upto)
        except NotFound:
            break
        events += islice(past.events_after(after), limit - len(events))
        after = upto
        replays = replays + 1
        if events and replays >= MAX_REPLAYS_PER_PAGE:
            return events  # a short page; the client continues after its last event
    return events + list(islice(state.events_after(after), limit - len(events)))


def _are_events_trimmed(state: State, after: int) -> bool:
    """Return True if events after this index may have been trimmed from the state."""
    total = sum(map(len, state.events))
    return total >= MIN_RETAINED_EVENTS and state.events[0][0].index > after + 1


async def _stream_cluster_events(
    ctx: RequestContext, after: int, deploy: str
) -> AsyncGenerator[bytes]:
    ledger = ctx.server_dependencies.ledger
    state = ledger.state
    while True:
        access = LogAccess(state, ctx.token)
        for event in state.events_after(after):
            after = event.index
            if deploy in ("", event.deploy):
                row = build_event_row(hide_values(access, event))
                yield encode_sse_event(event.kind, row, event.index)
        state = await ledger.wait_for_change(state)


def _index_before_newest(state: State, limit: int) -> int:
    """Return the log index just before the newest `limit` events."""
    remaining = limit
    for chunk in reversed(state.events):
        if len(chunk) > remaining:
            return chunk[len(chunk) - remaining - 1].index
        remaining -= len(chunk)
    return 0


CALLS = bind(calls.ListEvents.handled_by(list_cluster_events))
