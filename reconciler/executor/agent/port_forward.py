"""The agent's end of `mill forward`: one TCP connection to a port of a container.

The connection is made inside the container's network namespace, so it also reaches a port that is
bound to localhost. Each direction holds one chunk at a time: a slow reader slows its sender.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from reconciler.errors import MillError
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import find_running_pid
from reconciler.executor.rpc.exec_session_frames import (
    EXIT_CONNECTION_LOST,
    FORWARD_CHUNK_BYTES,
    MAX_FORWARDED_CONNECTIONS,
    STDIN,
    STDOUT,
    EofFrame,
    ExitFrame,
    decode_frame,
    encode_control_frame,
    encode_frame,
)
from reconciler.executor.rpc.messages import PortForwardRequest
from reconciler.net.netns import run_in_namespace

CONNECT_TIMEOUT_S = 10.0
"""The connection is local, so it only times out if the server's listen backlog is full."""
_SIOCGIFADDR = 0x8915

SendFrame = Callable[[bytes], Awaitable[object]]
_SocketAndAddress = tuple[socket.socket, str]


class PortForwarder:
    """Serves a node's forwarded connections, which do not count towards its exec session limit."""

    def __init__(self, client: ContainerdClient) -> None:
        self._client = client
        self._connection_count = 0

    async def serve(
        self, request: PortForwardRequest, frames: AsyncIterator[bytes], send: SendFrame
    ) -> None:
        """Connect to the requested container port when the client's first frame arrives, and relay
        data until both directions have closed.
        """
        if self._connection_count >= MAX_FORWARDED_CONNECTIONS:
            await send(
                encode_control_frame(
                    ExitFrame(
                        EXIT_CONNECTION_LOST,
                        (
                            f"the node of {request.alloc} has reached its limit of "
                            f"{MAX_FORWARDED_CONNECTIONS} forwarded connections: close one and try "
                            "again"
                        ),
                    )
                )
            )
            return
        self._connection_count += 1
        try:
            # A client that only checks its permission sends no frame, and must not use up a
            # server that accepts a single connection, such as a debugger.
            first = await anext(frames, None)
            if first is not None:
                with await self._connect(request) as connection:
                    await _relay(request, connection, _prepend(first, frames), send)
        except MillError as error:
            await send(encode_control_frame(ExitFrame(EXIT_CONNECTION_LOST, str(error))))
        finally:
            self._connection_count -= 1

    async def _connect(self, request: PortForwardRequest) -> socket.socket:
        """Connect to the first of the container's addresses that accepts. Raises MillError."""
        not_running = MillError(f"{request.alloc} is not running")
        pid = await find_running_pid(self._client, request.alloc)
        if pid is None:
            raise not_running
        candidates = await asyncio.to_thread(
            run_in_namespace, Path(f"/proc/{pid}/ns/net"), _create_sockets
        )
        try:
            # If the container has exited, the pid may belong to a process of the host by now.
            if await find_running_pid(self._client, request.alloc) != pid:
                raise not_running
            causes = []
            for candidate, address in candidates:
                try:
                    async with asyncio.timeout(CONNECT_TIMEOUT_S):
                        await asyncio.get_running_loop().sock_connect(
                            candidate, (address, request.port)
                        )
                except OSError as error:
                    causes.append(_describe_os_error(error))
                else:
                    candidates.remove((candidate, address))
                    return candidate
            raise MillError(
                f"cannot connect to port {request.port} of {request.alloc}: "
                f"{causes[0] if causes else 'cannot create a socket'}; check that the "
                "service listens on that port"
            )
        finally:
            for candidate, _ in candidates:
                candidate.close()


def _create_sockets() -> list[_SocketAndAddress]:
    """Create a socket for each address of the current network namespace, loopback first."""
    candidates = []
    for family, address in _list_local_addresses():
        with contextlib.suppress(OSError):  # the kernel may lack IPv6
            candidate = socket.socket(family, socket.SOCK_STREAM)
            candidate.setblocking(False)
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            candidates.append((candidate, address))
    return candidates


def _list_local_addresses() -> list[tuple[socket.AddressFamily, str]]:
    addresses = [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as query:
        for _, name in socket.if_nameindex():
            if name != "lo":
                with contextlib.suppress(OSError):  # the interface has no IPv4 address
                    ifreq = fcntl.ioctl(query, _SIOCGIFADDR, struct.pack("40s", name.encode()))
                    addresses.append((socket.AF_INET, socket.inet_ntoa(ifreq[20:24])))
    return addresses


async def _relay(
    request: PortForwardRequest,
    connection: socket.socket,
    frames: AsyncIterator[bytes],
    send: SendFrame,
) -> None:
    """Copy both directions, then send the exit frame unless the client has disconnected."""
    loop = asyncio.get_running_loop()
    input_closed = asyncio.Event()

    async def upload() -> None:
        """Copy the client's data to the container until the client disconnects, which may be long
        after its `eof` frame.
        """
        async for data in frames:
            channel, payload = decode_frame(data)
            if input_closed.is_set():
                continue
            try:
                if isinstance(payload, EofFrame):
                    input_closed.set()
                    connection.shutdown(socket.SHUT_WR)
                elif channel == STDIN and isinstance(payload, bytes):
                    await loop.sock_sendall(connection, payload)
            except OSError:
                input_closed.set()  # the server has closed; its response is still delivered

    async def download() -> ExitFrame:
        try:
            while chunk := await loop.sock_recv(connection, FORWARD_CHUNK_BYTES):
                await send(encode_frame(STDOUT, chunk))
        except OSError as error:
            return ExitFrame(
                EXIT_CONNECTION_LOST,
                f"connection to port {request.port} of {request.alloc} lost: "
                f"{_describe_os_error(error)}",
            )
        await send(encode_control_frame(EofFrame()))
        await input_closed.wait()
        return ExitFrame(0)

    uploading = asyncio.create_task(upload())
    downloading = asyncio.create_task(download())
    try:
        await asyncio.wait({uploading, downloading}, return_when=asyncio.FIRST_COMPLETED)
        if downloading.done():
            await send(encode_control_frame(downloading.result()))
        else:
            uploading.result()
    finally:
        if not input_closed.is_set():  # reset, or a truncated upload would look complete
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        uploading.cancel()
        downloading.cancel()
        await asyncio.gather(uploading, downloading, return_exceptions=True)


async def _prepend(first: bytes, frames: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield first
    async for data in frames:
        yield data


def _describe_os_error(error: OSError) -> str:
    return os.strerror(error.errno).lower() if error.errno else "timed out"
