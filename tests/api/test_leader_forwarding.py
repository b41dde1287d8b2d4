"""Tests for which requests a follower forwards to the leader, which it serves itself, and how it
responds without a leader.
"""

from __future__ import annotations

import asyncio
import json

import httpx
import pytest

from reconciler.api.server import app, leader_forwarding
from reconciler.fsm import commands as c
from tests.api.cluster import (
    TOKENS,
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    iter_events,
    parse_events,
)
from tests.api.conftest import frozen_loop_time

TEXT_HEADERS = {"content-type": "text/plain"}


@pytest.fixture(autouse=True)
def short_leader_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the waits for a leader, because no election finishes here unless a test sets the
    leader.
    """
    monkeypatch.setattr(app, "LEADER_RETRY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(leader_forwarding, "LEADER_CHECK_INTERVAL_S", 0.05)


async def test_follower_streams_a_deploy_that_the_leader_runs(two_nodes: ApiTestCluster) -> None:
    follower = two_nodes.client(1)
    deploys = two_nodes.nodes[0].deploys
    request = follower.stream(
        "POST", "/v1/deploy?prune=true&var=a%3D%26b", content="service web", headers=TEXT_HEADERS
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        assert response.status_code == 200
        assert response.headers["content-type"] == "text/event-stream"
        deploy_id = response.headers["mill-deploy"]
        stream = iter_events(response)
        assert json.loads((await anext(stream)).data)["phase"] == "started"
        await deploys.schedule(deploy_id)
        await deploys.finish(deploy_id)
        rest = [message async for message in stream]
    assert rest[-1].event == "done"
    assert (deploys.requests[0].prune, deploys.requests[0].variables) == (True, {"a": "&b"})
    assert not two_nodes.nodes[1].deploys.requests


async def test_deploy_stream_is_the_same_on_every_node(two_nodes: ApiTestCluster) -> None:
    deploy_id = await complete_deploy(two_nodes)
    path = f"/v1/deploys/{deploy_id}/events"
    all_events = parse_events(await two_nodes.client(0).get(path))
    assert parse_events(await two_nodes.client(1).get(path)) == all_events
    headers = {"last-event-id": all_events[3].id or ""}
    assert parse_events(await two_nodes.client(1).get(path, headers=headers)) == all_events[4:]


async def test_follower_serves_deploy_stream_locally_across_a_leader_change(
    two_nodes: ApiTestCluster,
) -> None:
    deploys = two_nodes.nodes[0].deploys
    deploy_id = (
        await two_nodes.client(1).post(
            "/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS
        )
    ).json()["id"]
    request = two_nodes.client(1).stream("GET", f"/v1/deploys/{deploy_id}/events")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        await anext(stream)
        await deploys.schedule(deploy_id)
        await two_nodes.nodes[0].server.stop()
        two_nodes.log.leader = "node-2"
        await two_nodes.nodes[1].deploys.finish(deploy_id)
        assert [message async for message in stream][-1].event == "done"


async def test_follower_that_installs_a_snapshot_loses_no_deploy_event(
    two_nodes: ApiTestCluster,
) -> None:
    deploys = two_nodes.nodes[0].deploys
    response = await two_nodes.client(0).post(
        "/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS
    )
    deploy_id = response.json()["id"]
    request = two_nodes.client(1).stream("GET", f"/v1/deploys/{deploy_id}/events")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as stream_response:
        stream = iter_events(stream_response)
        messages = [await anext(stream)]
        two_nodes.log.lagging.add("node-2")
        await deploys.schedule(deploy_id)
        await deploys.finish(deploy_id)
        two_nodes.log.install_snapshot("node-2", "node-1")
        messages += [message async for message in stream]
    assert messages == parse_events(
        await two_nodes.client(0).get(f"/v1/deploys/{deploy_id}/events")
    )


async def test_follower_forwards_request_for_an_unknown_deploy(two_nodes: ApiTestCluster) -> None:
    two_nodes.log.lagging.add("node-2")
    deploy_id = await complete_deploy(two_nodes)
    response = await two_nodes.client(1).get(f"/v1/deploys/{deploy_id}/events")
    assert parse_events(response)[-1].event == "done"
    assert (await two_nodes.client(1).get("/v1/deploys/d-999/events")).status_code == 404


async def test_lagging_follower_forwards_reads_unless_stale_is_allowed(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.lagging.add("node-2")
    await complete_deploy(two_nodes)
    follower = two_nodes.client(1)
    fresh = (await follower.get("/v1/services")).json()
    assert [row["name"] for row in fresh["services"]] == ["web"]
    assert fresh["index"] == two_nodes.nodes[0].state.index
    assert "stale" not in fresh
    stale = (await follower.get("/v1/services?stale=ok")).json()
    assert stale == {"index": two_nodes.nodes[1].state.index, "stale": True, "services": []}


async def test_follower_forwards_writes_and_returns_the_leader_response(
    two_nodes: ApiTestCluster,
) -> None:
    follower = two_nodes.client(1)
    put = await follower.put("/v1/secrets/db.url", json={"value": "postgres://x"})
    assert (put.status_code, put.json()["version"]) == (200, 1)
    assert (await follower.get("/v1/secrets/db.url")).json()["value"] == "postgres://x"
    missing = await follower.delete("/v1/secrets/nope")
    assert missing.status_code == 404
    assert missing.headers["content-type"] == "application/problem+json"
    rejected = await follower.post("/v1/deploy", content="wrong", headers=TEXT_HEADERS)
    assert rejected.status_code == 422
    assert len(rejected.json()["errors"]) == 2


async def test_follower_without_a_leader_returns_503_but_serves_stale_reads(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.leader = None
    follower = two_nodes.client(1)
    for method, path in (
        ("GET", "/v1/status"),
        ("POST", "/v1/services/web/restart"),
        ("GET", "/v1/events"),
        ("GET", "/readyz"),
    ):
        response = await follower.request(method, path)
        assert (response.status_code, response.headers["retry-after"]) == (503, "1"), path
        assert response.json()["hint"]
    assert (await follower.get("/v1/status?stale=ok")).json()["stale"] is True
    assert (await follower.get("/healthz")).status_code == 200


async def test_unreachable_leader_is_503_and_nothing_is_changed(two_nodes: ApiTestCluster) -> None:
    await two_nodes.nodes[0].server.stop()
    response = await two_nodes.client(1).put("/v1/secrets/a", json={"value": "x"})
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    assert "nothing was changed" in response.json()["detail"]


async def test_leader_without_quorum_serves_only_stale_reads(two_nodes: ApiTestCluster) -> None:
    two_nodes.log.has_quorum = False
    for node in (0, 1):
        response = await two_nodes.client(node).get("/v1/nodes")
        assert (response.status_code, response.headers["retry-after"]) == (503, "1")
        stale = (await two_nodes.client(node).get("/v1/nodes?stale=ok")).json()
        assert stale["stale"] is True


async def test_forwarded_request_is_never_forwarded_again(two_nodes: ApiTestCluster) -> None:
    """Check that a request does not loop if each node believes that the other is the leader."""
    response = await two_nodes.client(1).get("/v1/status", headers={"mill-forwarded": "node-1"})
    assert response.status_code == 503
    two_nodes.log.nodes["node-1"][1]._replica.name = "node-9"
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        assert (await two_nodes.client(1).get("/v1/status")).status_code == 503


async def test_token_unknown_to_a_follower_is_validated_by_the_leader(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.catch_up("node-2")
    new_cluster = ApiTestCluster()
    new_cluster.log.lagging.add("node-2")
    try:
        await new_cluster.start(2)
        # node-2 has applied nothing and does not know the leader's address, so it cannot return
        # 401.
        cold = new_cluster.client(1)
        assert (await cold.get("/v1/status")).status_code == 503
        new_cluster.log.catch_up("node-2")
        assert (await cold.get("/v1/status")).status_code == 200
        assert (await new_cluster.client(1, token="wrong").get("/v1/status")).status_code == 401
        assert (await new_cluster.client(1, token="wrong").get("/v1/events")).status_code == 401
    finally:
        await new_cluster.stop()


async def test_forwarded_stream_from_hung_leader_closes_after_leader_change(
    two_nodes: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate a leader that hangs without closing the stream; the client resumes elsewhere after
    its last event ID.
    """
    monkeypatch.setattr(leader_forwarding, "DEPOSED_LEADER_TIMEOUT_S", 0.2)
    request = two_nodes.client(1).stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        deploy_id = response.headers["mill-deploy"]
        stream = iter_events(response)
        first = await anext(stream)
        two_nodes.log.leader = "node-2"
        assert [message async for message in stream] == []
        await two_nodes.nodes[1].deploys.schedule(deploy_id)
        await two_nodes.nodes[1].deploys.finish(deploy_id)
        rest = await two_nodes.client(1).get(
            f"/v1/deploys/{deploy_id}/events", headers={"last-event-id": first.id or ""}
        )
        assert parse_events(rest)[-1].event == "done"


async def test_forwarded_stream_closes_if_there_is_no_leader(
    two_nodes: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_forwarding, "NO_LEADER_TIMEOUT_S", 0.2)
    request = two_nodes.client(1).stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        await anext(stream)
        two_nodes.log.leader = None
        assert [message async for message in stream] == []


async def test_closing_a_forwarded_stream_frees_the_leader_connection(
    two_nodes: ApiTestCluster,
) -> None:
    request = two_nodes.client(1).stream(
        "POST", "/v1/deploy", content="service web", headers=TEXT_HEADERS
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        await anext(iter_events(response))
        (leader,) = two_nodes.nodes[0].server._running.values()
        assert leader.server_state.connections
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while leader.server_state.tasks:
            await asyncio.wait(set(leader.server_state.tasks))


async def test_follower_rejects_oversized_body_without_forwarding(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.leader = None
    response = await two_nodes.client(1).post(
        "/v1/deploy", content=b"x" * (2 * 1024 * 1024 + 1), headers=TEXT_HEADERS
    )
    assert response.status_code == 413


async def test_follower_enforces_token_roles(two_nodes: ApiTestCluster) -> None:
    await two_nodes.nodes[0].ledger.propose_command(c.SetSecret("a", b"n" * 12, b"s"))
    two_nodes.add_token("deploy")
    response = await two_nodes.client(1, token="deploy").get("/v1/secrets/a")
    assert response.status_code == 403


@pytest.mark.slow
async def test_concurrent_forwarded_reads_may_exceed_the_idle_connection_limit(
    two_nodes: ApiTestCluster,
) -> None:
    count = 2 * leader_forwarding.MAX_IDLE_CONNECTIONS
    async with httpx.AsyncClient(
        base_url=two_nodes.nodes[1].url,
        headers={"authorization": f"Bearer {TOKENS['admin']}"},
        timeout=WAIT_TIMEOUT_S,
    ) as client:
        responses = await asyncio.gather(*(client.get("/v1/nodes") for _ in range(count)))
    assert {response.status_code for response in responses} == {200}


async def test_stopping_node_keeps_responding_while_requests_are_forwarded_to_it(
    two_nodes: ApiTestCluster,
) -> None:
    """A node may learn of the new leader late, and the requests it forwards meanwhile must not be
    cut off.
    """
    two_nodes.log.leader = "node-2"
    client = two_nodes.client(0)

    async def send() -> None:
        response = await client.put(
            "/v1/secrets/a", json={"value": "x"}, headers={"mill-forwarded": "node-3"}
        )
        assert response.json()["type"] == "urn:mill:problem:no-leader"

    with frozen_loop_time() as advance:
        await send()
        stopping = asyncio.create_task(two_nodes.nodes[0].server.stop())
        for _ in range(4):
            advance(app.FORWARD_DRAIN_TIMEOUT_S / 4.1)
            await send()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await stopping
    with pytest.raises(httpx.ConnectError):
        await two_nodes.client(0).get("/healthz")


@pytest.mark.parametrize("held_s", [0, 5])
async def test_stopping_node_keeps_connection_open_while_follower_may_reuse_it(
    two_nodes: ApiTestCluster, held_s: float
) -> None:
    """The time counts from the response, because a leadership transfer holds a write."""
    client, bystander = two_nodes.client(0), two_nodes.client(1)
    headers = {"mill-forwarded": "node-2", "content-type": "application/json"}

    async def let_server_run() -> None:
        for _ in range(3):
            await bystander.get("/healthz")

    with frozen_loop_time() as advance:

        async def slow_body():
            await let_server_run()
            advance(held_s)
            yield b'{"value": "x"}'

        first = await client.put("/v1/secrets/a", content=slow_body(), headers=headers)
        stopping = asyncio.create_task(two_nodes.nodes[0].server.stop())
        await let_server_run()
        advance(leader_forwarding.IDLE_CONNECTION_TIMEOUT_S)
        await let_server_run()
        second = await client.put("/v1/secrets/a", json={"value": "y"}, headers=headers)
        while not stopping.done():
            await let_server_run()
            advance(0.1)
    assert (first.status_code, second.status_code) == (200, 200)
