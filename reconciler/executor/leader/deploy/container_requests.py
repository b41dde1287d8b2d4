"""Send an HTTP request from the leader straight to a container.

It comes from Envoy's address, and not from the source address of health checks.
"""

from __future__ import annotations

import asyncio
import socket

import h11

from reconciler.net.netns import create_socket_in_namespace

READ_BYTES = 64 * 1024


async def send_request(netns_path: str, address: str, port: int, request: h11.Request) -> int:
    """Send a request on a new connection, and return the status of its response.

    `netns_path` is the network namespace that can reach all allocations; "" is the caller's own.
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
        # h11 raises an error if the connection ends before the response.
        while not isinstance(event := connection.next_event(), h11.Response):
            if event is h11.NEED_DATA:
                connection.receive_data(await loop.sock_recv(sock, READ_BYTES))
        return event.status_code
