"""`mill logs` with several names, ended containers, and a node that cannot filter."""

import asyncio
import json
from contextlib import aclosing

from msgspec.structs import replace

from reconciler.api.types.rows import LogRow
from reconciler.fsm import commands as c
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy, iter_events
from tests.cli.conftest import CliRunner

STOPPED_ALLOC = "web-zzzzzz"


def build_log_rows(alloc: str, lines: dict[int, str]) -> list[LogRow]:
    return [
        LogRow(f"2026-01-01T00:00:{second:02}.000000Z", alloc, "stdout", text)
        for second, text in lines.items()
    ]


async def write_history(cluster: ApiTestCluster) -> str:
    """Give `web` an ended and a running allocation, and return the running one."""
    await complete_deploy(cluster)
    node = cluster.nodes[0]
    running = next(node.state.active_allocs_of_service("web")).id
    await node.ledger.propose_command(
        c.ScheduleAlloc(alloc=STOPPED_ALLOC, service="web", node="node-1", slot=1)
    )
    await node.ledger.propose_command(
        c.SetAllocStatus(alloc=STOPPED_ALLOC, status="failed", was="pending")
    )
    node.logs.lines[STOPPED_ALLOC] = build_log_rows(STOPPED_ALLOC, {2: "old error"})
    node.logs.lines[running] = build_log_rows(
        running, {1: "Error 1", 3: "error 2", 4: "ok", 5: "error 3"}
    )
    return running


async def fetch_log_messages(mill: CliRunner, *args: str) -> list[str]:
    result = await mill.run_async("logs", "--json", *args)
    assert result.code == 0, result.err
    return [json.loads(line)["line"] for line in result.lines]


async def test_since_includes_ended_containers_and_names_are_merged_once(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    running = await write_history(cluster)
    everything = ["Error 1", "old error", "error 2", "ok", "error 3"]
    assert "old error" not in await fetch_log_messages(mill, "web")
    assert await fetch_log_messages(mill, "web", "--since", "1h") == everything
    assert await fetch_log_messages(mill, "web", STOPPED_ALLOC, running) == everything
    assert "old error" not in await fetch_log_messages(mill, "web", "--since", "2025-01-01"), (
        "ended in 2023"
    )
    assert (await mill.run_async("logs", "web", "nosuch")).code == 5


async def test_leader_filters_for_an_older_node(mill: CliRunner, cluster: ApiTestCluster) -> None:
    running = await write_history(cluster)
    node = cluster.nodes[0]
    node.state.nodes["node-1"] = replace(node.state.nodes["node-1"], format=5)
    assert await fetch_log_messages(mill, "web", "--grep", "^error", "-n", "2") == [
        "error 2",
        "error 3",
    ]
    assert await fetch_log_messages(
        mill, running, "--grep", "error", "-i", "--until", "2026-01-01T00:00:04Z"
    ) == ["Error 1", "error 2"]
    assert await fetch_log_messages(
        mill, "web", "--until", "2026-01-01T00:00:03.5Z", "-n", "1"
    ) == ["old error", "error 2"]
    request = cluster.client(0).stream("GET", "/v1/logs?name=web&follow=true&since=1h&grep=^o")
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        request as response,
        aclosing(iter_events(response)) as stream,
    ):
        for row in build_log_rows(running, {6: "skipped", 7: "online"}):
            node.logs.live.setdefault(running, asyncio.Queue()).put_nowait(row)
        assert [json.loads((await anext(stream)).data)["line"] for _ in range(3)] == [
            "old error",
            "ok",
            "online",
        ]


async def test_invalid_search_is_rejected_before_the_stream(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    result = await mill.run_async("logs", "web", "--since", "1h", "--grep", "(")
    assert "invalid regular expression: missing )" in result.err
    for query in (
        "",
        "name=web&until=soon",
        "name=web&until=1m&follow=true",
        "name=web&since=1m&until=2m",
    ):
        assert (await cluster.client(0).get(f"/v1/logs?{query}")).status_code == 422
