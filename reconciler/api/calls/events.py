"""The API calls for cluster events."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import MAX_INDEX, CallOrStream, Query, Route
from reconciler.api.types.rows import EventList

MAX_EVENT_LIMIT = 10_000


class ListEvents(CallOrStream[EventList], frozen=True):
    """List cluster events, oldest first, or stream them with `follow`, resuming after
    Last-Event-ID.
    """

    route = Route(
        "GET",
        "/v1/events",
        role="read",
        served_by="here",
        streams="EventRow",
        allows_local_stale=True,
    )
    follow: Annotated[bool, Query("Keep streaming new events")] = False
    after: Annotated[int | None, Query("Only events after this log index", maximum=MAX_INDEX)] = (
        None
    )
    deploy: Annotated[str, Query("Only events of this deploy")] = ""
    limit: Annotated[
        int | None,
        Query(
            "Maximum number of events: the newest, or the oldest if `after` is set",
            minimum=1,
            maximum=MAX_EVENT_LIMIT,
        ),
    ] = None
