"""The listener closes idle and slow connections, but not those with a request in progress."""

from __future__ import annotations

import asyncio
import socket

import pytest

from reconciler.api.server import uvicorn_server
from reconciler.net import connection_acceptor
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, iter_events
from tests.api.conftest import frozen_loop_time

INCOMPLETE_HEAD = b"GET /healthz HTTP/1.1\r\nHost: x\r\n"


async def test_connection_with_incomplete_request_head_times_out(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uvicorn_server, "REQUEST_HEADER_TIMEOUT_S", 0.2)
    monkeypatch.setattr(
        connection_acceptor, "HANDSHAKE_TIMEOUT_S", 1.0
    )  # applies to clients that send nothing at all
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        for sent in (b"", INCOMPLETE_HEAD, INCOMPLETE_HEAD + b"\r\n" + INCOMPLETE_HEAD):
            reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
            writer.write(sent)
            response = b""
            try:
                while chunk := await reader.read(65_536):
                    response += chunk
            except ConnectionResetError:
                pass
            assert (b"200 OK" in response) == (b"\r\n\r\n" in sent)
            writer.close()
    (server,) = cluster.nodes[0].server._running
    assert not cluster.nodes[0].server._running[server].idle_connections


async def test_open_stream_and_active_connections_outlast_the_idle_timeout(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uvicorn_server, "REQUEST_HEADER_TIMEOUT_S", 0.05)
    node = cluster.nodes[0]
    request = cluster.client().stream("GET", "/v1/events?follow=true")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        await anext(stream)
        with frozen_loop_time() as advance:
            for _ in range(10):
                advance(uvicorn_server.REQUEST_HEADER_TIMEOUT_S)
                assert (await cluster.client().get("/v1/services")).status_code == 200
        before = node.state.index
        await cluster.client().put("/v1/secrets/a", json={"value": "x"})
        while True:
            message = await anext(stream)
            if int(message.id or 0) > before:
                break


@pytest.mark.slow
async def test_many_idle_connections_do_not_block_other_clients(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uvicorn_server, "EVICTION_THRESHOLD_CONNECTIONS", 50)
    node = cluster.nodes[0]
    (server,) = node.server._running.values()
    active_client = cluster.client()
    assert (await active_client.get("/v1/services")).status_code == 200
    idle_sockets = []
    try:
        for _ in range(20):
            idle_sockets += [socket.create_connection(("127.0.0.1", node.port)) for _ in range(20)]
            assert (await active_client.get("/v1/services")).status_code == 200
        assert len(server.server_state.connections) <= 52
        assert (await cluster.client().get("/v1/services")).status_code == 200
    finally:
        for sock in idle_sockets:
            sock.close()
