"""`GET /v1/access`: the requests that came through the ingress of every node."""

from __future__ import annotations

import asyncio
import json

from reconciler.api.types.rows import LogRow
from tests.api.cluster import (
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    iter_events,
    parse_events,
)


def make_access_row(second: int, service: str, **fields: object) -> LogRow:
    text = json.dumps({"service": service, "status": 200, **fields}, separators=(",", ":"))
    return LogRow(f"2026-01-01T00:00:{second:02d}.000000Z", "", "stdout", text)


async def test_access_logs_of_all_nodes_are_merged_in_time_order(two_nodes: ApiTestCluster) -> None:
    await complete_deploy(two_nodes)
    api, lines = two_nodes.client(0), two_nodes.nodes[0].logs.lines
    lines["node-1"] = [
        make_access_row(1, "web/http", alloc="web-aaaaaa"),
        make_access_row(3, "api:hooks", alloc="x"),
        LogRow("2026-01-01T00:00:04.000000Z", "", "stdout", '{"torn'),
    ]
    lines["node-2"] = [make_access_row(2, "api/h2c", path="/a\x1b")]
    rows = [json.loads(message.data) for message in parse_events(await api.get("/v1/access"))]
    assert [(row["alloc"], row["stream"]) for row in rows] == [
        ("node-1", "access"),
        ("node-2", "access"),
        ("node-1", "access"),
    ]
    assert [json.loads(row["line"]) for row in rows] == [
        {"node": "node-1", "service": "web", "alloc": "web-aaaaaa", "status": 200},
        {"node": "node-2", "service": "api", "path": "/a\x1b", "status": 200},
        {"node": "node-1", "status": 200},
    ]
    (only,) = parse_events(await api.get("/v1/access?service=web"))
    assert json.loads(json.loads(only.data)["line"])["alloc"] == "web-aaaaaa"
    assert (await api.get("/v1/access?service=nope")).status_code == 404


async def test_unreachable_node_is_reported_once_and_other_access_logs_continue(
    two_nodes: ApiTestCluster,
) -> None:
    await complete_deploy(two_nodes)
    logs = two_nodes.nodes[0].logs
    logs.unreachable.add("node-2")
    request = two_nodes.client(0).stream("GET", "/v1/access?follow=true")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        notice = json.loads((await anext(stream)).data)
        assert (notice["stream"], notice["alloc"]) == ("mill", "node-2")
        for second in (1, 2):
            logs.live.setdefault("node-1", asyncio.Queue()).put_nowait(
                make_access_row(second, "web/http")
            )
            assert json.loads((await anext(stream)).data)["alloc"] == "node-1"


async def test_followed_access_log_ends_with_a_notice_if_a_reader_crashes(
    cluster: ApiTestCluster,
) -> None:
    class BrokenQueue(asyncio.Queue[LogRow]):
        async def get(self) -> LogRow:
            raise RuntimeError("the agent's stream broke")

    cluster.nodes[0].logs.live["node-1"] = BrokenQueue()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        (message,) = parse_events(await cluster.client().get("/v1/access?follow=true"))
    notice = json.loads(message.data)
    assert notice["stream"] == "mill"
    assert notice["line"].startswith("cannot read the logs: internal error")
