"""Send an HTTP request from the leader straight to a container.

It comes from Envoy's address, and not from the source address of health checks.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable

import h11

from reconciler.errors import MillError
from reconciler.net.netns import create_socket_in_namespace
from reconciler.plan.route_requests import RouteRequest, RouteResponse

RequestRoute = Callable[[str, RouteRequest, float], Awaitable[RouteResponse]]
"""Sends a request to the container with an address, and waits for at most some seconds."""

READ_BYTES = 64 * 1024
MAX_REDIRECTS = 5
"""A longer chain is probably a loop, in which the app waits for a cookie."""
MAX_PATH_CHARS = 80


async def fetch_response(
    netns_path: str, address: str, port: int, request: h11.Request, max_body_bytes: int
) -> tuple[h11.Response, bytes]:
    """Send a request on a new connection, and return the response and the start of its body.

    `netns_path` is the network namespace that can reach all allocations; "" is the caller's own.
    Only the body of a success is read, up to about `max_body_bytes` or the connection's failure.
    Raises MillError if this node cannot create the socket, and OSError or `h11.ProtocolError` if no
    response arrives. There is no timeout.
    """
    loop = asyncio.get_running_loop()
    connection = h11.Connection(h11.CLIENT)
    with (
        await asyncio.to_thread(
            create_socket_in_namespace, netns_path, socket.AF_INET, socket.SOCK_STREAM
        )
        if netns_path
        else socket.socket()
    ) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, (address, port))
        await loop.sock_sendall(sock, connection.send(request) or b"")

        async def receive_event() -> object:
            while (event := connection.next_event()) is h11.NEED_DATA:
                connection.receive_data(await loop.sock_recv(sock, READ_BYTES))
            return event

        # h11 raises an error if the connection ends before the response.
        while not isinstance(response := await receive_event(), h11.Response):
            pass
        body = b""
        with contextlib.suppress(OSError, h11.ProtocolError):
            while response.status_code < 300 and len(body) < max_body_bytes:
                if not isinstance(event := await receive_event(), h11.Data):
                    break
                body += event.data
        return response, body


async def skip_route_request(_address: str, _request: RouteRequest, _s: float) -> RouteResponse:
    """Send nothing, for a leader whose containers are simulated."""
    return RouteResponse("unsent")


async def request_route(
    netns_path: str, address: str, request: RouteRequest, timeout_s: float
) -> RouteResponse:
    """Send a GET request to a container, follow its redirects, and classify the last response."""
    place = ""
    try:
        async with asyncio.timeout(timeout_s):
            for _ in range(MAX_REDIRECTS + 1):
                headers = [(key.encode(), value.encode()) for key, value in request.headers.items()]
                get = h11.Request(method="GET", target=request.path, headers=headers)
                response, _body = await fetch_response(netns_path, address, request.port, get, 0)
                status = response.status_code
                location = dict(response.headers).get(b"location", b"").decode(errors="replace")
                if not (status // 100 == 3 and location and (target := request.follow(location))):
                    break
                request = target
                place = f" at {request.path.partition('?')[0][:MAX_PATH_CHARS]}"
    except ConnectionError, h11.RemoteProtocolError:
        return RouteResponse("failed", f"no HTTP response{place}")
    except TimeoutError:
        return RouteResponse("silent", f"no response in time{place}")
    except MillError, OSError, h11.LocalProtocolError:
        return RouteResponse("unsent")
    return RouteResponse("passed" if status < 500 else "failed", f"HTTP {status}{place}", status)
