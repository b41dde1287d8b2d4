"""Streams and exec sessions are closed on every node when their token is revoked or expires."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import httpx
import pytest

from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.server import auth
from reconciler.executor.rpc.exec_session_frames import (
    CONTROL,
    EXIT_CONNECTION_LOST,
    STDIN,
    STDOUT,
    ExitFrame,
    encode_frame,
)
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy, running_cluster

STREAM_PATHS = (
    "events?follow=true",
    "logs/web?follow=true",
    "access?follow=true",
    "deploys/{}/events",
)


@pytest.fixture
async def two_nodes(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiTestCluster]:
    monkeypatch.setattr(auth, "TOKEN_RECHECK_INTERVAL_S", 0.1)
    async with running_cluster(2, format=FORMAT) as cluster:
        await complete_deploy(cluster, "service web")
        yield cluster


async def create_token(pair: ApiTestCluster, **fields: object) -> dict[str, str]:
    body = {"role": "deploy", **fields}
    token: dict[str, str] = (await pair.client().post("/v1/tokens", json=body)).json()
    return token


async def read_stream_to_end(client: httpx.AsyncClient, path: str, opened: asyncio.Event) -> str:
    async with client.stream("GET", f"/v1/{path}") as response:
        assert response.status_code == 200
        opened.set()
        return "".join([chunk async for chunk in response.aiter_text()])


@pytest.mark.parametrize("ends", ["revoked", "expired"])
async def test_streams_and_exec_sessions_close_when_token_is_revoked_or_expires(
    two_nodes: ApiTestCluster, ends: str
) -> None:
    token = await create_token(two_nodes, **({"expires": "1h"} if ends == "expired" else {}))
    deploys, alloc = two_nodes.nodes[0].deploys, next(iter(two_nodes.nodes[0].state.allocations))
    response = await two_nodes.client().post(
        "/v1/deploy?detach=true", content="service api", headers={"content-type": "text/plain"}
    )
    running = response.json()["id"]
    reason = "this token was revoked" if ends == "revoked" else "this token has expired"
    async with asyncio.timeout(WAIT_TIMEOUT_S), asyncio.TaskGroup() as group:
        readers, opened = [], []
        for node in (0, 1):
            for path in STREAM_PATHS:
                opened.append(asyncio.Event())
                readers.append(
                    group.create_task(
                        read_stream_to_end(
                            two_nodes.client(node, token["token"]), path.format(running), opened[-1]
                        )
                    )
                )
        async with (
            Client([two_nodes.nodes[1].url], token["token"]) as api_client,
            api_client.open_session(OpenExecSession(alloc)) as session,
        ):
            await session.send(encode_frame(STDIN, b"a"))
            assert await session.receive() == (STDOUT, b"a")
            for pending in opened:
                await pending.wait()
            if ends == "revoked":
                await two_nodes.client().delete(f"/v1/tokens/{token['id']}")
            else:
                two_nodes.clock.advance(3_600)
            assert await session.receive() == (CONTROL, ExitFrame(EXIT_CONNECTION_LOST, reason))
            assert await session.receive() is None
        for pending in readers:
            assert (await pending).endswith(f": {reason}\n\n")
    assert deploys.ledger.state.deploys[running].outcome == "running"


async def test_client_reports_token_revocation_that_closed_its_stream(
    two_nodes: ApiTestCluster,
) -> None:
    token = await create_token(two_nodes)
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        Client([two_nodes.nodes[1].url], token["token"]) as client,
    ):
        rows = client.follow_events(0)
        await anext(rows)
        await two_nodes.client().delete(f"/v1/tokens/{token['id']}")
        with pytest.raises(RequestRejectedError, match="this token was revoked") as rejected:
            async for _ in rows:
                pass
    assert rejected.value.status == 401


async def test_client_says_that_a_deploy_continues_after_its_token_has_expired(
    two_nodes: ApiTestCluster,
) -> None:
    token = await create_token(two_nodes, expires="1h")
    response = await two_nodes.client().post(
        "/v1/deploy?detach=true", content="service api", headers={"content-type": "text/plain"}
    )
    deploy = response.json()["id"]
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        Client([two_nodes.nodes[1].url], token["token"]) as client,
    ):
        events = client.follow_deploy(deploy, 0)
        await anext(events)
        two_nodes.clock.advance(3_600)
        with pytest.raises(
            RequestRejectedError, match="expired, but the deploy continues"
        ) as error:
            async for _ in events:
                pass
    assert error.value.status == 401
    assert f"mill deploy-show {deploy}" in error.value.hint
    assert two_nodes.nodes[0].state.deploys[deploy].outcome == "running"


async def test_follower_keeps_a_session_only_if_it_learns_of_the_token_in_time(
    two_nodes: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "TOKEN_RECHECK_INTERVAL_S", 0)
    backend = two_nodes.nodes[1].server.api.server_context.backend
    two_nodes.log.lagging.add("node-2")
    token = (await create_token(two_nodes, expires="1h"))["token"]
    two_nodes.clock.advance(3_600)  # only a node that knows the token can report its expiry
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert "revoked" in await auth.wait_until_token_invalid(backend, None, token)
        asyncio.get_running_loop().call_soon(two_nodes.log.catch_up, "node-2")
        monkeypatch.setattr(auth, "MAX_UNKNOWN_TOKEN_CHECKS", 1)
        assert "expired" in await auth.wait_until_token_invalid(backend, None, token)
