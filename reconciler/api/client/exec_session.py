"""The client side of `/v1/exec`: a websocket to a command that runs in a container."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any
from urllib.parse import urlencode

import httpx
import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException

from reconciler.api.address import QueryParams
from reconciler.api.types.answers import Problem
from reconciler.errors import Malformed, MillError
from reconciler.executor.rpc.exec_session_frames import MAX_FRAME_BYTES, decode_frame
from reconciler.versioned_structs import DECODE_ERRORS

OPEN_TIMEOUT_S = 20.0
"""The same timeout as for a read, because the leader must first record the session."""
CLOSE_TIMEOUT_S = 2.0
IDLE_TIMEOUT_S = 50.0
"""After three missed pings, the peer is considered dead."""
MAX_QUERY_BYTES = 60_000
"""A node accepts at most 64 KiB for the request line and headers."""
MAX_QUEUED_FRAMES = 16
"""Frames that are received but not yet consumed: at most 1 MiB."""


class ExecClientSession:
    """An open exec websocket that sends and receives frames
    (`reconciler/executor/rpc/exec_session_frames.py`).
    """

    def __init__(self, socket: _ActivityTrackingConnection) -> None:
        self._socket = socket

    async def send(self, frame: bytes) -> bool:
        """Send a frame, waiting while the peer is not reading. Return False if the session is
        closed.
        """
        try:
            await self._socket.send(frame)
        except ConnectionClosed:
            return False
        return True

    async def receive(self) -> tuple[int, Any] | None:
        """Return the next decoded frame, or None if the session has ended or the connection is
        lost.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    data = await self._socket.recv()
                return decode_frame(data if isinstance(data, bytes) else data.encode())
            except ConnectionClosed:
                return None
            except TimeoutError:
                if loop.time() - self._socket.last_received_at > IDLE_TIMEOUT_S:
                    return None


class _ActivityTrackingConnection(ClientConnection):
    """A websocket connection that records when it last received anything, including pings."""

    last_received_at = 0.0

    def process_event(self, event: Any) -> None:
        """Record the time, then handle the event as usual."""
        self.last_received_at = self.loop.time()
        super().process_event(event)


@asynccontextmanager
async def connect_exec_session(
    base: str, path: str, params: QueryParams, headers: dict[str, str], tls: ssl.SSLContext | None
) -> AsyncIterator[ExecClientSession]:
    """Open an exec session through one address.

    Raises HandshakeRejectedError, or one of httpx's connection errors.
    """
    secure = base.startswith("https:")
    url = base.replace("http", "ws", 1) + path + "?" + _encode_query(params)
    connecting = connect(
        url,
        ssl=(tls or ssl.create_default_context()) if secure else None,
        proxy=None,
        additional_headers=headers,
        compression=None,
        user_agent_header=None,
        open_timeout=OPEN_TIMEOUT_S,
        close_timeout=CLOSE_TIMEOUT_S,
        ping_interval=None,
        max_size=MAX_FRAME_BYTES,
        max_queue=MAX_QUEUED_FRAMES,
        create_connection=_ActivityTrackingConnection,
    )
    try:
        socket = await connecting
    except InvalidStatus as refused:
        raise HandshakeRejectedError(
            refused.response.status_code, bytes(refused.response.body or b"")
        ) from None
    except TimeoutError as error:
        raise httpx.ConnectTimeout("timed out") from error
    except (OSError, WebSocketException) as error:
        raise httpx.ConnectError(str(error)) from error
    assert isinstance(socket, _ActivityTrackingConnection)
    try:
        yield ExecClientSession(socket)
    finally:
        await socket.close()


def _encode_query(params: QueryParams) -> str:
    try:
        query = urlencode(params)
    except UnicodeEncodeError as error:
        raise Malformed(
            "an argument of the command is not valid UTF-8", hint="pass such data on standard input"
        ) from error
    if len(query) > MAX_QUERY_BYTES:
        raise Malformed(
            f"the command exceeds the limit of {MAX_QUERY_BYTES // 1000} KB",
            hint="pass it on standard input: mill exec SERVICE -- sh < SCRIPT",
        )
    return query


class HandshakeRejectedError(MillError):
    """The server rejected the websocket handshake. `problem` is None if the server is not a mill
    node.
    """

    problem_type = "declined"

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"the node responded with HTTP {status}")
        self.status = status
        self.problem: Problem | None = None
        with suppress(*DECODE_ERRORS):
            self.problem = msgspec.json.decode(body, type=Problem)
