"""A client's disconnect cancels the parsing of its manifest and removes its deploy from
the queue.
"""

from __future__ import annotations

import asyncio

import pytest

from reconciler.executor.requests import DeployRequest
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster

ON_LEADER_AND_FOLLOWER = pytest.mark.parametrize(
    "node_index", [0, 1], ids=["the leader", "a follower"]
)


@ON_LEADER_AND_FOLLOWER
@pytest.mark.parametrize(
    ("call", "step"), [("plan", "plan"), ("deploy", "warm_manifest_parse_cache")]
)
async def test_client_disconnect_cancels_manifest_parsing(
    two_nodes: ApiTestCluster,
    monkeypatch: pytest.MonkeyPatch,
    node_index: int,
    call: str,
    step: str,
) -> None:
    parsing_started, cancelled = asyncio.Event(), asyncio.Event()

    async def block_forever(_request: DeployRequest) -> None:
        parsing_started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    monkeypatch.setattr(two_nodes.nodes[0].deploys, step, block_forever)
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        _, writer = await asyncio.open_connection("127.0.0.1", two_nodes.nodes[node_index].port)
        writer.write(
            f"POST /v1/{call} HTTP/1.1\r\nHost: x\r\nContent-Length: 11\r\n"
            f"Authorization: Bearer {TOKENS['admin']}\r\nContent-Type: text/plain\r\n\r\n"
            "service web".encode()
        )
        await parsing_started.wait()
        assert not cancelled.is_set()
        writer.close()
        await cancelled.wait()
    monkeypatch.undo()
    async with two_nodes.client(node_index) as client:
        response = await client.post(
            "/v1/plan", content="service web", headers={"content-type": "text/plain"}
        )
    assert response.status_code == 200


@ON_LEADER_AND_FOLLOWER
@pytest.mark.parametrize("query", ["?wait=true", "?wait=true&detach=true"])
async def test_client_disconnect_removes_its_deploy_from_the_queue(
    two_nodes: ApiTestCluster, node_index: int, query: str
) -> None:
    deploys = two_nodes.nodes[0].deploys
    deploys.blocking_deploy = await deploys.start(DeployRequest(files={"a.mill": b"service web"}))
    async with asyncio.timeout(WAIT_TIMEOUT_S), two_nodes.client(node_index) as client:
        call = client.stream(
            "POST",
            f"/v1/deploy{query}",
            content="service web",
            headers={"content-type": "text/plain"},
        )
        waiting = asyncio.create_task(call.__aenter__())
        assert await deploys.queue.get() == "joined"
        if "detach" in query:
            waiting.cancel()
        else:
            await waiting
            await call.__aexit__(None, None, None)
        assert await deploys.queue.get() == "left"
    assert list(two_nodes.nodes[0].state.deploys) == [deploys.blocking_deploy]
