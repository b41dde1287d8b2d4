"""Tests for authentication, and for requests that are rejected before they reach a handler."""

from __future__ import annotations

import asyncio
import socket

import httpx
import pytest
from msgspec.structs import force_setattr

from reconciler.api.server.app import CALLS, MAX_UNCHECKED_BODY_BYTES, ApiServer
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster

PROTECTED_ENDPOINTS = sorted(
    {(endpoint.method, endpoint.path) for endpoint in CALLS if not endpoint.public}
)


@pytest.mark.slow
async def test_every_protected_endpoint_requires_a_token(cluster: ApiTestCluster) -> None:
    client = cluster.client(token=None)
    for endpoint in PROTECTED_ENDPOINTS:
        response = await client.request(*endpoint)
        assert response.status_code == 401, endpoint
        assert response.headers["www-authenticate"] == 'Bearer realm="mill"', endpoint
        assert response.headers["content-type"] == "application/problem+json", endpoint


async def test_unknown_or_malformed_token_is_401(
    cluster: ApiTestCluster, subtests: pytest.Subtests
) -> None:
    client = cluster.client(token=None)
    for sent in (
        b"Bearer nope",
        b"Bearer",
        b"Basic bWlsbA==",
        b"mill-admin-token",
        b"Bearer \xe9",
        b"Bearer mill-admin-token x",
    ):
        with subtests.test(sent=sent):
            response = await client.get("/v1/status", headers={b"authorization": sent})
            assert response.status_code == 401
            assert response.headers["www-authenticate"].startswith("Bearer")


async def test_bearer_scheme_is_case_insensitive(cluster: ApiTestCluster) -> None:
    response = await cluster.client(token=None).get(
        "/v1/status", headers={"authorization": f"bEaReR  {TOKENS['admin']}"}
    )
    assert response.status_code == 200


async def test_healthz_needs_no_token_and_readyz_needs_a_leader(cluster: ApiTestCluster) -> None:
    client = cluster.client(token=None)
    assert (await client.get("/healthz")).json() == {"status": "ok", "node": "node-1"}
    assert (await client.get("/readyz")).json()["leader"] == "node-1"
    cluster.log.leader = None
    response = await client.get("/readyz")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    assert (await client.get("/healthz")).status_code == 200


ROLE_CASES = [
    ("read", "GET", "/v1/status", True),
    ("read", "POST", "/v1/services/web/restart", False),
    ("read", "GET", "/v1/secrets", True),
    ("read", "GET", "/v1/secrets/a", False),
    ("deploy", "POST", "/v1/services/web/restart", True),
    ("deploy", "GET", "/v1/secrets/a", False),
    ("deploy", "PUT", "/v1/secrets/a", False),
    ("deploy", "DELETE", "/v1/secrets/a", False),
    ("deploy", "POST", "/v1/sources", False),
    ("deploy", "DELETE", "/v1/sources/a", False),
    ("deploy", "POST", "/v1/sources/a/sync", True),
    ("deploy", "POST", "/v1/plan", True),
    ("read", "POST", "/v1/deploy", False),
]


async def test_token_role_limits_allowed_requests(
    cluster: ApiTestCluster, subtests: pytest.Subtests
) -> None:
    cluster.add_token("read")
    cluster.add_token("deploy")
    clients = {role: cluster.client(token=role) for role in ("read", "deploy")}
    for role, method, path, allowed in ROLE_CASES:
        with subtests.test(call=f"{role}: {method} {path}"):
            response = await clients[role].request(method, path)
            assert (response.status_code != 403) is allowed
            assert ("use a token of role" in response.text) is not allowed


UNKNOWN_PATHS = [
    "/elsewhere",
    "/v1",
    "/v1/tasks/x",
    "/v1/volumes/x",
    "/v1/nodes/node-1/x",
    "/v1/status/",
    "/v1/services?at=5",
]


async def test_unknown_path_is_404_with_problem_details(
    api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for path in UNKNOWN_PATHS:
        with subtests.test(path=path):
            response = await api.get(path)
            assert response.status_code == 404
            assert response.json()["status"] == 404
            assert response.headers["content-type"] == "application/problem+json"


async def test_wrong_method_is_405_with_allow_header(api: httpx.AsyncClient) -> None:
    for path, allow in (
        ("/v1/secrets/a", "DELETE, GET, PUT"),
        ("/v1/deploy", "POST"),
        ("/v1/sources", "GET, POST"),
        ("/v1/nodes/node-1/drain", "POST"),
        ("/v1/nodes/node-1", "DELETE"),
        ("/v1/tokens", "GET, POST"),
    ):
        response = await api.patch(path)
        assert (response.status_code, response.headers["allow"]) == (405, allow)
        assert response.json()["title"] == "Method Not Allowed"


async def test_oversized_body_is_413_with_content_length_or_chunked(api: httpx.AsyncClient) -> None:
    async def chunks() -> object:
        for _ in range(40):
            yield b"x" * (64 * 1024)

    headers = {"content-type": "text/plain"}
    declared = await api.post("/v1/deploy", content=b"x" * (2 * 1024 * 1024 + 1), headers=headers)
    chunked = await api.post("/v1/deploy", content=chunks(), headers=headers)
    for response in (declared, chunked):
        assert response.status_code == 413
        assert "2 MiB" in response.json()["detail"]


async def test_oversized_content_length_is_413_before_the_body_is_sent(
    cluster: ApiTestCluster,
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
    writer.write(
        b"POST /v1/deploy HTTP/1.1\r\nHost: x\r\nContent-Type: text/plain\r\n"
        b"Authorization: Bearer mill-admin-token\r\nContent-Length: 3000000\r\n\r\n"
    )
    await writer.drain()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert b" 413 " in await reader.readline()
    writer.close()


async def test_body_at_the_size_limit_is_accepted(api: httpx.AsyncClient) -> None:
    content = b"service web".ljust(2 * 1024 * 1024)
    response = await api.post("/v1/plan", content=content, headers={"content-type": "text/plain"})
    assert response.json()["services"][0]["name"] == "web"


async def test_truncated_body_starts_no_deploy(cluster: ApiTestCluster) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", cluster.nodes[0].port)
    writer.write(
        b"POST /v1/deploy?detach=true HTTP/1.1\r\nHost: x\r\nContent-Type: text/plain\r\n"
        b"Authorization: Bearer mill-admin-token\r\nContent-Length: 100\r\n\r\nservice web"
    )
    await writer.drain()
    writer.write_eof()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await reader.read()
    writer.close()
    assert not cluster.nodes[0].deploys.requests


async def test_internal_error_is_logged_as_500_without_leaking_values(
    cluster: ApiTestCluster, api: httpx.AsyncClient, capsys: pytest.CaptureFixture[str]
) -> None:
    value = "hunter" + "2"  # split, because the traceback quotes this line

    def broken(count: int) -> bytes:
        raise RuntimeError(f"the value is {value}")

    backend = cluster.nodes[0].server.api.server_context.backend
    force_setattr(backend, "random_bytes", broken)
    response = await api.put("/v1/secrets/a", json={"value": value})
    assert response.status_code == 500
    assert response.headers["content-type"] == "application/problem+json"
    logged = "".join(capsys.readouterr())
    assert "request_failed" in logged
    assert "RuntimeError" in logged
    assert value not in response.text + logged


async def test_server_stop_closes_streams_and_frees_the_port(cluster: ApiTestCluster) -> None:
    node = cluster.nodes[0]
    request = cluster.client().stream("GET", "/v1/events?follow=true")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        chunks = response.aiter_bytes()
        await anext(chunks)
        await node.server.stop()
        assert not [chunk async for chunk in chunks if not chunk.startswith(b"id:")]
    with pytest.raises(httpx.ConnectError):
        await cluster.client().get("/healthz")


async def test_server_start_fails_if_the_port_is_in_use(cluster: ApiTestCluster) -> None:
    other = ApiServer(cluster.nodes[0].server.api.server_context.backend)
    with pytest.raises(OSError, match="in use"):
        await other.start(port=cluster.nodes[0].port)
    await other.stop()


async def test_accepted_sockets_have_tcp_nodelay(cluster: ApiTestCluster) -> None:
    """Check that Nagle's algorithm is off on accepted sockets, even if the caller created the
    listening socket.
    """
    listening_socket = socket.create_server(("127.0.0.1", 0))
    other = ApiServer(cluster.nodes[0].server.api.server_context.backend)
    port = await other.start(sockets=[listening_socket])
    try:
        for server, server_port in (
            (cluster.nodes[0].server, cluster.nodes[0].port),
            (other, port),
        ):
            _, writer = await asyncio.open_connection("127.0.0.1", server_port)
            writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
            await writer.drain()
            (running,) = server._running.values()
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while not running.server_state.connections:
                    await asyncio.sleep(0)
            for connection in running.server_state.connections:
                accepted = connection.transport.get_extra_info("socket")
                assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            writer.close()
    finally:
        await other.stop()


async def test_backup_file_of_an_admin_may_exceed_the_limit_of_unchecked_bodies(
    api: httpx.AsyncClient,
) -> None:
    response = await api.post("/v1/restore", content=bytes(MAX_UNCHECKED_BODY_BYTES + 1))
    assert response.status_code in (400, 409, 422), response.text
