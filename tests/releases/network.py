"""HTTP without sockets: requests of every httpx client go to handlers in this process."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator, Awaitable, Callable
from urllib.parse import unquote

import httpx
from starlette.types import ASGIApp, Message

from tests.releases.event_loop import StoryEventLoop

Server = Callable[[httpx.Request], Awaitable[httpx.Response]]


class MemoryNetwork:
    """The servers that accept requests, by port. All other ports refuse the connection."""

    def __init__(self) -> None:
        self.servers: dict[int | None, Server] = {}
        self.is_blocked: Callable[[int | None], bool] = lambda _port: False

    def create_transport(self, *_: object, **__: object) -> httpx.AsyncBaseTransport:
        """Return a replacement for `httpx.AsyncHTTPTransport`."""
        return httpx.MockTransport(self.send)

    async def open_connection(self, _host: str, port: int, **_: object) -> tuple[None, io.BytesIO]:
        """Replace `asyncio.open_connection` for a client that sends nothing."""
        if port not in self.servers or self.is_blocked(port):
            raise ConnectionRefusedError
        return None, io.BytesIO()

    async def send(self, request: httpx.Request) -> httpx.Response:
        server = self.servers.get(request.url.port)
        if server is None or self.is_blocked(request.url.port):
            raise httpx.ConnectError("Connection refused", request=request)
        return await server(request)


async def call_asgi_app(
    app: ASGIApp, loop: StoryEventLoop, process: object, request: httpx.Request
) -> httpx.Response:
    """Handle a request in a task of `process`, and return the response with its body streaming.

    httpx's own ASGI transport waits for the whole body, so it cannot follow a deploy's events.
    """
    path, _, query = request.extensions.get("target", request.url.raw_path).partition(b"?")
    scope = {
        "type": "http",
        "asgi": {"version": "3.0"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": "http",
        "path": unquote(path.decode()),
        "raw_path": path,
        "root_path": "",
        "query_string": query,
        "headers": [(name.lower(), value) for name, value in request.headers.raw],
        "client": ("127.0.0.1", 50_000),
        "server": (request.url.host, request.url.port),
    }
    exchange = _Exchange(await request.aread())
    task = loop.start_in(process, app(scope, exchange.receive, exchange.messages.put))
    task.add_done_callback(lambda _: exchange.messages.put_nowait(None))
    start = await exchange.next_message()
    return httpx.Response(start["status"], headers=start["headers"], stream=exchange)


class _Exchange(httpx.AsyncByteStream):
    def __init__(self, body: bytes) -> None:
        self.messages: asyncio.Queue[Message | None] = asyncio.Queue()
        self._body: bytes | None = body
        self._closed = asyncio.Event()

    async def receive(self) -> Message:
        if self._body is not None:
            body, self._body = self._body, None
            return {"type": "http.request", "body": body}
        await self._closed.wait()
        return {"type": "http.disconnect"}

    async def next_message(self) -> Message:
        message = await self.messages.get()
        if message is None:
            raise httpx.ReadError("Connection reset by peer")
        return message

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while True:
            message = await self.next_message()
            yield message.get("body", b"")
            if not message.get("more_body"):
                return

    async def aclose(self) -> None:
        self._closed.set()
