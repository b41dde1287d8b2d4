"""Tests for listing and streaming cluster events."""

from __future__ import annotations

import asyncio
import json

import httpx
import pytest

from reconciler.fsm import commands as c
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy, iter_events


async def test_events_are_listed_oldest_first_with_their_data(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    deploy_id = await complete_deploy(cluster)
    body = (await api.get("/v1/events")).json()
    assert body["index"] == cluster.nodes[0].state.index
    assert body["events"][0] == {
        "index": 2,
        "at": "2023-11-14T22:13:20.000Z",
        "event": "progress",
        "deploy": "",
        "data": {"phase": "note", "kind": "node_joined", "subject": "node-1", "node": "node-1"},
    }
    assert body["events"][-1]["event"] == "done"
    assert body["events"][-1]["deploy"] == deploy_id
    indexes = [event["index"] for event in body["events"]]
    assert indexes == sorted(set(indexes))


async def test_events_are_paginated_by_after_and_limit(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    for number in range(600):  # more than two chunks of the history
        await cluster.nodes[0].ledger.propose_command(c.SetSecret(f"s{number}", b"n" * 12, b"x"))
    all_events = (await api.get("/v1/events?limit=10000")).json()["events"]
    assert len(all_events) == 601
    paged: list[object] = []
    after = 0
    while True:
        page = (await api.get(f"/v1/events?after={after}&limit=250")).json()["events"]
        if not page:
            break
        paged += page
        after = page[-1]["index"]
    assert paged == all_events
    for limit in (1, 88, 256, 257, 600, 601, 602):
        newest = (await api.get(f"/v1/events?limit={limit}")).json()["events"]
        assert newest == all_events[-limit:]
    assert (await api.get("/v1/events?limit=10001")).status_code == 422
    assert (await api.get("/v1/events?after=-1")).status_code == 422


@pytest.mark.parametrize("node", [0, 1])
async def test_event_stream_resumes_after_last_event_id_on_any_node(
    two_nodes: ApiTestCluster, node: int
) -> None:
    await complete_deploy(two_nodes)
    listed = (await two_nodes.client(node).get("/v1/events")).json()["events"]
    seen = listed[4]["index"]
    request = two_nodes.client(node).stream(
        "GET", "/v1/events?follow=true&after=1", headers={"last-event-id": str(seen)}
    )
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        rows = [json.loads((await anext(stream)).data) for _ in listed[5:]]
        assert rows == listed[5:]
        await two_nodes.nodes[0].ledger.propose_command(c.SetSecret("a", b"n" * 12, b"x"))
        message = await anext(stream)
    assert json.loads(message.data)["data"]["kind"] == "secret_set"
    assert message.id == str(two_nodes.nodes[0].state.index)
