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


async def send_request(netns_path: str, address: str, port: int, request: h11.Request) -> int:
    """Send a request on a new connection, and return the status of its response.

    `netns_path` is the network namespace that can reach all allocations; "" is the caller's own.
    Raises MillError if this node cannot create the socket, and OSError or `h11.ProtocolError` if no
    response arrives. There is no timeout.
    """
    return (await fetch_response(netns_path, address, port, request, 0))[0]


async def fetch_response(
    netns_path: str, address: str, port: int, request: h11.Request, max_body_bytes: int
) -> tuple[int, bytes]:
    """Send a request as `send_request` does, and return the status and the start of the body.

    Only the body of a success is read, up to about `max_body_bytes` or the connection's failure.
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
        return response.status_code, body


async def skip_route_request(_address: str, _request: RouteRequest, _s: float) -> RouteResponse:
    """Send nothing, for a leader whose containers are simulated."""
    return RouteResponse("unsent")


async def request_route(
    netns_path: str, address: str, request: RouteRequest, timeout_s: float
) -> RouteResponse:
    """Send a GET request to a container, and classify the response. A redirect is not followed."""
    try:
        headers = [(name.encode(), value.encode()) for name, value in request.headers.items()]
        get = h11.Request(method="GET", target=request.path, headers=headers)
        async with asyncio.timeout(timeout_s):
            status = await send_request(netns_path, address, request.port, get)
    except ConnectionError, h11.RemoteProtocolError:
        return RouteResponse("failed", "no HTTP response")
    except TimeoutError:
        return RouteResponse("silent", "no response in time")
    except MillError, OSError, h11.LocalProtocolError:
        return RouteResponse("unsent")
    return RouteResponse("passed" if status < 500 else "failed", f"HTTP {status}")
