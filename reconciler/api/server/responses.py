"""Build API responses: JSON from structs, and event streams that end when the
client disconnects.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from functools import partial

import msgspec
from msgspec import UNSET, UnsetType
from starlette.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

from reconciler.api.server.auth import wait_until_token_invalid
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.sse import add_keepalive_comments, encode_sse_event
from reconciler.errors import MillError, Unavailable
from reconciler.executor.requests import BackupJobProgress, NodeDrainProgress, VolumeMoveProgress
from reconciler.util.clock import format_rfc3339 as format_rfc3339  # noqa: PLC0414  # re-exported

EVENT_STREAM_MEDIA_TYPE = "text/event-stream"
_STREAM_HEADERS = {
    "content-type": EVENT_STREAM_MEDIA_TYPE,
    "cache-control": "no-store",
    "x-accel-buffering": "no",  # otherwise an nginx proxy would buffer the events
}


def json_response(
    body: msgspec.Struct, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Return a struct as a JSON response that must not be cached, since the cluster state can
    change at any time.
    """
    return Response(
        msgspec.json.encode(body),
        status,
        {"cache-control": "no-store", **(headers or {})},
        media_type="application/json",
    )


def stale_read_response_field(ctx: RequestContext) -> bool | UnsetType:
    """Return the value of a response's `stale` field: True for a stale read, otherwise UNSET."""
    return True if ctx.allows_stale_read else UNSET


def event_stream_response(
    ctx: RequestContext,
    frames: AsyncGenerator[bytes],
    headers: Mapping[str, str] | None = None,
    release: Callable[[], Awaitable[None]] | None = None,
) -> Response:
    """Return a server-sent event stream with keep-alive comments.

    It ends when the server stops or the client's token becomes invalid. `release` is called when it
    ends.
    """
    server_context = ctx.server_context
    token_invalidated = (
        partial(
            wait_until_token_invalid, server_context.backend, ctx.token, "", ctx.request.headers
        )
        if ctx.token
        else None
    )
    return ClosingStreamingResponse(
        add_keepalive_comments(
            frames, server_context.closing, server_context.heartbeat_s, token_invalidated
        ),
        200,
        {**_STREAM_HEADERS, **(headers or {})},
        release,
    )


def job_progress_stream_response[StepT: (NodeDrainProgress, VolumeMoveProgress, BackupJobProgress)](
    ctx: RequestContext, steps: AsyncIterator[StepT], first: StepT | None = None
) -> Response:
    """Return an event stream of a job's progress steps.

    `first` is a step that the caller has already awaited, so that validation errors precede the
    stream.
    """
    return event_stream_response(ctx, encode_progress_events(steps, first))


async def encode_progress_events[StepT: (NodeDrainProgress, VolumeMoveProgress, BackupJobProgress)](
    steps: AsyncIterator[StepT], first: StepT | None
) -> AsyncGenerator[bytes]:
    """Encode the progress steps of a drain, volume move or backup job as server-sent events.

    Unless it is interrupted, the stream ends with one `done` or `failed` event.
    """
    last = first
    try:
        if first is not None:
            yield _encode_step(first)
        with contextlib.suppress(Unavailable):  # no longer the leader: the client retries
            async for last in steps:
                yield _encode_step(last)
    except MillError as error:
        failure: dict[str, object] = {"success": False, "reason": error.what}
        if isinstance(last, NodeDrainProgress) and last.left >= 0:
            failure["left"] = last.left
        yield encode_sse_event("failed", failure)
    finally:
        if isinstance(steps, AsyncGenerator):
            with contextlib.suppress(MillError):
                await steps.aclose()


def _encode_step(step: NodeDrainProgress | VolumeMoveProgress | BackupJobProgress) -> bytes:
    fields: dict[str, object] = msgspec.to_builtins(step)
    if step.phase in ("done", "failed"):
        del fields["phase"]
        return encode_sse_event(step.phase, {"success": step.phase == "done", **fields})
    return encode_sse_event("progress", fields)


def format_optional_timestamp(ms: int | None) -> str | None:
    """Format a time as RFC 3339, or return None for 0, which records use for "never"."""
    return format_rfc3339(ms) if ms else None


class ClosingStreamingResponse(StreamingResponse):
    """A streaming response that releases its resources promptly, however it ends.

    `release` is called even if the client disconnects before the first chunk.
    """

    body_iterator: AsyncGenerator[bytes]

    def __init__(
        self,
        frames: AsyncGenerator[bytes],
        status: int,
        headers: Mapping[str, str],
        release: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(frames, status, headers)
        self._release = release

    async def to_head_response(self) -> Response:
        """Close the stream and return a response with only its status and headers, for a HEAD
        request.
        """
        await self._close()
        return Response(None, self.status_code, dict(self.headers))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the stream until it ends or the client disconnects.

        This replaces Starlette's version, whose cancel scope would also cancel every await in the
        cleanup.
        """
        sending = asyncio.create_task(self.stream_response(send))
        disconnected = asyncio.create_task(self.listen_for_disconnect(receive))
        try:
            await asyncio.wait({sending, disconnected}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            sending.cancel()
            disconnected.cancel()
            await asyncio.wait({sending, disconnected})
        if not sending.cancelled():
            sending.result()

    async def stream_response(self, send: Send) -> None:
        """Send the whole stream, then close the generator and release its resources."""
        try:
            await super().stream_response(send)
        finally:
            await self._close()

    async def _close(self) -> None:
        await self.body_iterator.aclose()
        if self._release is not None:
            await self._release()
