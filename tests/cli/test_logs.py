"""Tests of `mill logs`: one or several names, ended containers, search and following."""

import asyncio
import json
from contextlib import aclosing

import pytest

from reconciler.api.client import Client
from reconciler.api.server.responses import format_rfc3339
from reconciler.api.types.rows import LogRow
from reconciler.cli.commands.logs import follow_logs
from reconciler.fsm import commands as c
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy, iter_events
from tests.cli.conftest import CliRunner
from tests.cli.mill_process import spawn_mill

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


@pytest.mark.slow
async def test_search_by_pattern_and_time_covers_past_and_followed_lines(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    running = await write_history(cluster)
    node = cluster.nodes[0]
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


async def write_logs(cluster: ApiTestCluster, *services: str) -> list[str]:
    await complete_deploy(cluster, "\n".join(f"service {name}" for name in services))
    logs, state = cluster.nodes[0].logs, cluster.nodes[0].state
    for number, name in enumerate(sorted(state.allocations)):
        logs.lines[name] = [
            LogRow(f"2026-01-01T00:00:0{line}.{number}Z", name, "stdout", text)
            for line, text in enumerate(("one", "two\x1b[2J\u202e", "a\tb"))
        ]
    return sorted(state.allocations)


async def test_logs_of_one_allocation_have_no_prefix_and_escape_control_characters(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    (alloc,) = await write_logs(cluster, "web")
    for name in ("web", alloc):
        assert (await mill.run_async("logs", name)).lines == ["one", "two\\x1b[2J\\u202e", "a\tb"]
    assert (await mill.run_async("logs", "web", "-n", "1")).lines == ["a\tb"]
    rows = [json.loads(line) for line in (await mill.run_async("logs", "web", "--json")).lines]
    assert rows[1] == {
        "ts": "2026-01-01T00:00:01.0Z",
        "alloc": alloc,
        "stream": "stdout",
        "line": "two\x1b[2J\u202e",
    }
    missing = await mill.run_async("logs", "nosuch")
    assert (missing.code, missing.out) == (5, "")


async def test_unreadable_allocation_logs_warn_and_exit_1(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    (alloc,) = await write_logs(cluster, "web")
    cluster.nodes[0].logs.unreachable.add(alloc)
    result = await mill.run_async("logs", "web")
    assert f"warning: {alloc}: cannot read the logs: node-1" in result.err
    assert result.code == 1


async def test_logs_support_since_and_timestamps(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await write_logs(cluster, "web")
    since = await mill.run_async("logs", "web", "-t", "--since", "2026-01-01T00:00:02Z")
    assert since.lines == ["2026-01-01T00:00:02.0Z a\tb"]
    assert (await mill.run_async("logs", "web", "--since", "2027-01-01")).lines == []
    assert len((await mill.run_async("logs", "web", "--since", "1h30m")).lines) == 3, "of its clock"
    assert (await mill.run_async("logs", "web", "--all", "-n", "1")).lines == ["a\tb"]
    assert (await mill.run_async("logs", "web", "--since", "soon")).code == 2


async def test_logs_all_prints_every_retained_line(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    (alloc,) = await write_logs(cluster, "web")
    cluster.nodes[0].logs.lines[alloc] = [
        LogRow(f"2026-01-01T00:00:00.{number:06}Z", alloc, "stdout", "x")
        for number in range(10_050)
    ]
    assert len((await mill.run_async("logs", "web", "--all")).lines) == 10_050


async def test_logs_previous_shows_the_crashed_run(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    (alloc,) = await write_logs(cluster, "web")
    node = cluster.nodes[0]
    await node.ledger.propose_command(
        c.SetAllocStatus(alloc=alloc, status="starting", was="healthy", restarts=1, exit_code=3)
    )
    started_at = format_rfc3339(node.state.allocations[alloc].started_ms)
    node.logs.lines[alloc] = [
        LogRow("2023-01-01T00:00:00Z", alloc, "stderr", "it broke"),
        LogRow(f"{started_at[:-1]}9Z", alloc, "stdout", "again"),
    ]
    assert (await mill.run_async("logs", "web", "--previous")).lines == ["it broke"]
    assert (await mill.run_async("logs", alloc, "--previous")).lines == ["it broke"]
    assert (await mill.run_async("logs", "web")).lines == ["it broke", "again"]


@pytest.mark.slow
async def test_logs_follow_streams_new_lines(mill: CliRunner, cluster: ApiTestCluster) -> None:
    (alloc,) = await write_logs(cluster, "web")
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        spawn_mill(mill, "logs", "web", "-f", "-n", "1") as child,
    ):
        assert child.stdout is not None
        assert (await child.stdout.readline()).decode() == "a\tb\n"
        live = cluster.nodes[0].logs.live.setdefault(alloc, asyncio.Queue())
        live.put_nowait(LogRow("2026-01-01T00:00:09Z", alloc, "stdout", "later"))
        assert (await child.stdout.readline()).decode() == "later\n"


async def test_logs_follow_resumes_on_another_node_without_duplicates(
    two_node_cluster: ApiTestCluster,
) -> None:
    (alloc,) = await write_logs(two_node_cluster, "web")
    first, second = two_node_cluster.nodes
    second.logs.lines[alloc] = [
        *first.logs.lines[alloc],
        LogRow("2026-01-01T00:00:08Z", alloc, "stdout", "meanwhile"),
    ]
    seen = []
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        Client([first.url, second.url], TOKENS["admin"]) as client,
        aclosing(follow_logs(client, "web", 100)) as blocks,
    ):
        async for rows in blocks:
            seen += [row.line for row in rows]
            if len(seen) == 3:
                two_node_cluster.log.leader = "node-2"
                await first.server.stop()
            if "meanwhile" in seen:
                break
    assert seen == ["one", "two\x1b[2J\u202e", "a\tb", "meanwhile"]


async def test_search_without_match_mentions_ended_containers(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await write_history(cluster)
    result = await mill.run_async("logs", "web", "--grep", "old")
    assert (result.code, result.lines) == (0, [])
    assert "ended containers" in result.err
    for args in (("old", "--all"), ("nowhere", "--all"), ("error",)):
        assert not (await mill.run_async("logs", "web", "--grep", *args)).err


async def test_context_is_rejected_over_the_limit(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await complete_deploy(cluster)
    assert "200" in (await mill.run_async("logs", "web", "--grep", "a", "-A", "201")).err
    for query in ("after_context=1", "grep=a&before_context=201"):
        assert (await cluster.client(0).get(f"/v1/logs/web?{query}")).status_code == 422


async def test_access_log_is_filtered_by_status(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await complete_deploy(cluster)
    entries = [
        {"status": 500, "service": "web/http"},
        {"service": "web/http", "status": 404},
        {"service": "api/http", "status": 503},
        {"path": '/"status":500,', "service": "web/http", "status": 200},
    ]
    cluster.nodes[0].logs.lines["node-1"] = build_log_rows(
        "node-1", {n: json.dumps(entry, separators=(",", ":")) for n, entry in enumerate(entries)}
    )
    for args, expected in (
        ("--status 5XX", [500, 503]),
        ("web --status 5xx,404", [500, 404]),
        ("--status 404 --status 200", [404, 200]),
    ):
        result = await mill.run_async("logs", "--access", *args.split())
        assert [json.loads(line)["status"] for line in result.lines] == expected, result.err
    assert "invalid status" in (await mill.run_async("logs", "--access", "--status", ".*")).err
    assert "--status 5xx" in (await mill.run_async("logs", "--access", "--grep", " 500 ")).err
