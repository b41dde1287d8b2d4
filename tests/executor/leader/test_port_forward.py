"""The agent's relay, with a real socket in place of the container's server."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator

import grpc
import pytest

from reconciler.executor.agent.port_forward import PortForwarder, _relay
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.generated import task_pb2, tasks_pb2
from reconciler.executor.rpc.exec_session_frames import (
    MAX_FORWARDED_CONNECTIONS,
    STDIN,
    STDOUT,
    EofFrame,
    ExitFrame,
    encode_control_frame,
    encode_frame,
)
from reconciler.executor.rpc.messages import PortForwardRequest

REQUEST = PortForwardRequest(alloc="db-1", port=5432)


async def test_upload_continues_after_the_server_half_closes() -> None:
    responses: asyncio.Queue[bytes] = asyncio.Queue()

    async def frames() -> AsyncIterator[bytes]:
        assert await responses.get() == encode_frame(STDOUT, b"greeting")
        assert await responses.get() == encode_control_frame(EofFrame())
        yield encode_frame(STDIN, b"late data")
        yield encode_control_frame(EofFrame())
        await asyncio.Future()

    connection, server = socket.socketpair()
    with connection, server:
        connection.setblocking(False)
        server.sendall(b"greeting")
        server.shutdown(socket.SHUT_WR)
        await _relay(REQUEST, connection, frames(), responses.put)
        assert (server.recv(100), server.recv(100)) == (b"late data", b"")
    assert responses.get_nowait() == encode_control_frame(ExitFrame(0))


async def test_server_sees_a_reset_if_the_client_disconnects_without_eof() -> None:
    async def frames() -> AsyncIterator[bytes]:
        yield encode_frame(STDIN, b"")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as connection:
            server, _ = listener.accept()
            connection.setblocking(False)
            await _relay(REQUEST, connection, frames(), asyncio.Queue[bytes]().put)
        with server, pytest.raises(ConnectionResetError):
            server.recv(100)


async def test_connections_over_the_limit_are_rejected_until_others_close() -> None:
    forwarder = PortForwarder(None)  # containerd is not needed before a client's first frame
    responses: asyncio.Queue[bytes] = asyncio.Queue()
    opened, close = asyncio.Barrier(MAX_FORWARDED_CONNECTIONS + 1), asyncio.Event()

    async def no_frames() -> AsyncIterator[bytes]:
        if not close.is_set():
            await opened.wait()
            await close.wait()
        return
        yield

    async with asyncio.TaskGroup() as group:
        for _ in range(MAX_FORWARDED_CONNECTIONS):
            group.create_task(forwarder.serve(REQUEST, no_frames(), responses.put))
        await opened.wait()
        await forwarder.serve(REQUEST, no_frames(), responses.put)
        assert b"limit of 100 forwarded connections" in responses.get_nowait()
        close.set()
    await forwarder.serve(REQUEST, no_frames(), responses.put)
    assert responses.empty()


@pytest.mark.parametrize(
    "is_running_at_first", [False, pytest.param(True, marks=pytest.mark.containers)]
)
async def test_port_of_an_exited_container_does_not_lead_to_the_host(
    tmp_path_factory: pytest.TempPathFactory, is_running_at_first: bool
) -> None:
    """A fake containerd reports a pid that now belongs to this process."""
    statuses = iter([task_pb2.RUNNING] if is_running_at_first else [])
    responses: asyncio.Queue[bytes] = asyncio.Queue()

    async def get_task(_request: bytes, _context: object) -> bytes:
        process = task_pb2.Process(pid=os.getpid(), status=next(statuses, task_pb2.STOPPED))
        return tasks_pb2.GetResponse(process=process).SerializeToString()

    async def frames() -> AsyncIterator[bytes]:
        yield encode_frame(STDIN, b"")

    directory = tmp_path_factory.mktemp("tasks")  # a socket's path must be short
    methods = {"Get": grpc.unary_unary_rpc_method_handler(get_task)}
    tasks = grpc.method_handlers_generic_handler("containerd.services.tasks.v1.Tasks", methods)
    server = grpc.aio.server(handlers=[tasks])
    server.add_insecure_port(f"unix:{directory}/socket")
    await server.start()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        request = PortForwardRequest(alloc="db-1", port=listener.getsockname()[1])
        try:
            async with ContainerdClient(
                directory / "socket", "test", runc_root=directory
            ) as client:
                await PortForwarder(client).serve(request, frames(), responses.put)
        finally:
            await server.stop(None)
        assert b"db-1 is not running" in responses.get_nowait()
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
