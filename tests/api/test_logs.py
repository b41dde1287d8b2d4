"""Tests for merging and following container logs."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing

import httpx
import pytest

from reconciler.api.server.endpoint_definitions import InvalidQueryError
from reconciler.api.server.time_params import parse_time_param
from reconciler.api.types.rows import LogRow
from reconciler.fsm import commands as c
from tests.api.cluster import (
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    iter_events,
    parse_events,
)


def make_log_row(alloc: str, second: int, text: str) -> LogRow:
    return LogRow(f"2026-01-01T00:00:{second:02d}.000000000Z", alloc, "stdout", text)


async def test_service_logs_are_merged_in_time_order(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    first = next(cluster.nodes[0].state.active_allocs_of_service("web")).id
    # Add a second replica in a free slot, as healing would.
    await cluster.nodes[0].ledger.propose_command(
        c.ScheduleAlloc(alloc="web-zzzzzz", service="web", node="node-1", slot=1)
    )
    lines = cluster.nodes[0].logs.lines
    lines[first] = [make_log_row(first, 1, "a"), make_log_row(first, 4, "d")]
    lines["web-zzzzzz"] = [make_log_row("web-zzzzzz", 2, "b"), make_log_row("web-zzzzzz", 3, "c")]
    messages = parse_events(await api.get("/v1/logs/web"))
    assert [json.loads(m.data)["line"] for m in messages] == ["a", "b", "c", "d"]
    assert json.loads(messages[0].data) == {
        "ts": "2026-01-01T00:00:01.000000000Z",
        "alloc": first,
        "stream": "stdout",
        "line": "a",
    }
    tail = parse_events(await api.get("/v1/logs/web?tail=1"))
    assert [json.loads(m.data)["line"] for m in tail] == ["c", "d"]
    single_alloc = parse_events(await api.get("/v1/logs/web-zzzzzz"))
    assert [json.loads(m.data)["line"] for m in single_alloc] == ["b", "c"]


async def test_followed_logs_include_new_allocations(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    node = cluster.nodes[0]
    first = next(node.state.active_allocs_of_service("web")).id
    node.logs.lines[first] = [make_log_row(first, 1, "old")]
    request = api.stream("GET", "/v1/logs/web?follow=true")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        assert json.loads((await anext(stream)).data)["line"] == "old"
        node.logs.live.setdefault(first, asyncio.Queue()).put_nowait(make_log_row(first, 2, "new"))
        assert json.loads((await anext(stream)).data)["line"] == "new"
        node.logs.lines["web-zzzzzz"] = [make_log_row("web-zzzzzz", 3, "later")]
        await node.ledger.propose_command(
            c.ScheduleAlloc(alloc="web-zzzzzz", service="web", node="node-1", slot=1)
        )
        assert json.loads((await anext(stream)).data)["line"] == "later"
        assert node.logs.being_read == {first, "web-zzzzzz"}
    (serving,) = node.server._running.values()
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while serving.server_state.tasks:
            await asyncio.wait(set(serving.server_state.tasks))
    assert not node.logs.being_read


async def test_followed_logs_resume_after_late_container_start_or_node_outage(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    node = cluster.nodes[0]
    alloc = next(node.state.active_allocs_of_service("web")).id
    node.logs.not_started.add(alloc)
    node.logs.unreachable.add(alloc)
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        api.stream("GET", "/v1/logs/web?follow=true") as response,
        aclosing(iter_events(response)) as rows,
    ):
        assert json.loads((await anext(rows)).data)["stream"] == "mill"
        node.logs.unreachable.clear()
        node.logs.lines[alloc] = [make_log_row(alloc, 1, "it begins")]
        assert json.loads((await anext(rows)).data)["line"] == "it begins"


async def test_unreachable_node_is_reported_as_a_notice_in_the_logs(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    first = next(cluster.nodes[0].state.active_allocs_of_service("web")).id
    cluster.nodes[0].logs.unreachable.add(first)
    messages = parse_events(await api.get("/v1/logs/web"))
    notice = json.loads(messages[0].data)
    assert (notice["stream"], notice["alloc"]) == ("mill", first)
    assert "node-1 does not answer" in notice["line"]


async def test_logs_of_service_without_live_allocations_show_the_last_output(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    first = next(cluster.nodes[0].state.active_allocs_of_service("web")).id
    cluster.nodes[0].logs.lines[first] = [make_log_row(first, 1, "last words")]
    assert not parse_events(await api.get("/v1/logs/web?previous=true"))
    await cluster.nodes[0].ledger.propose_command(
        c.SetAllocStatus(alloc=first, status="failed", was="healthy")
    )
    for path in ("/v1/logs/web", "/v1/logs/web?previous=true"):
        assert json.loads(parse_events(await api.get(path))[0].data)["line"] == "last words"


async def test_invalid_log_request_is_rejected_before_the_stream_starts(
    api: httpx.AsyncClient,
) -> None:
    assert (await api.get("/v1/logs/nope")).status_code == 404
    assert (await api.get("/v1/logs/nope?tail=10001")).status_code == 422


async def test_follower_streams_logs_from_the_leader(two_nodes: ApiTestCluster) -> None:
    await complete_deploy(two_nodes)
    first = next(two_nodes.nodes[0].state.active_allocs_of_service("web")).id
    two_nodes.nodes[0].logs.lines[first] = [make_log_row(first, 1, "from the leader")]
    request = two_nodes.client(1).stream("GET", "/v1/logs/web?follow=true")
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        request as response,
        aclosing(iter_events(response)) as stream,
    ):
        assert json.loads((await anext(stream)).data)["line"] == "from the leader"


def test_log_time_accepts_a_duration_or_a_timestamp_with_zone() -> None:
    now_ms = 1_767_225_600_000
    assert parse_time_param("", now_ms) == ""
    assert parse_time_param("1h30m", now_ms) == "2025-12-31T22:30:00.000"
    assert parse_time_param("2026-01-01T03:00:00+02:00", now_ms) == "2026-01-01T01:00:00.000000"
    for text in ("soon", "2026-01-01T03:00:00", "0s", "9999-12-31T23:59:59-05:00"):
        with pytest.raises(InvalidQueryError):
            parse_time_param(text, now_ms)
