"""Tests of `mill mcp`, using the MCP package's own client."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Literal

import msgspec
import pytest
from mcp import ClientSession, StdioServerParameters, stdio_client
from mcp.types import CallToolResult, TextContent

from reconciler.api.calls.deploys import DANGERS
from reconciler.cli.commands.mcp import MAX_RESPONSE_CHARS, encode_json_within_size_limit
from tests.api.cluster import TOKENS, WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner
from tests.cli.fake_executor import complete_deploy as to_the_end
from tests.cli.fake_executor import fail_deploy, wait_for_new_deploy
from tests.cli.mill_process import DEPLOY_FAILURE, MILL_COMMAND

pytestmark = pytest.mark.slow

MUTATING_TOOLS = {"deploy", "rollback", "scale"}


@asynccontextmanager
async def open_mcp_session(
    mill: CliRunner, cluster: ApiTestCluster, role: Literal["deploy", "read"]
) -> AsyncIterator[ClientSession]:
    """Start `mill mcp` as an editor would, with a token of the given role, and yield
    the session.
    """
    cluster.add_token(role)
    server = StdioServerParameters(
        command=MILL_COMMAND[0],
        args=[*MILL_COMMAND[1:], "mcp"],
        cwd=mill.work_dir,
        env={
            "PYTHONPATH": os.pathsep.join(sys.path),
            "HOME": os.environ["HOME"],
            "MILL_ADDRESS": mill.address,
            "MILL_TOKEN": TOKENS[role],
        },
    )
    async with (
        asyncio.timeout(WAIT_TIMEOUT_S),
        stdio_client(server) as streams,
        ClientSession(*streams) as session,
    ):
        await session.initialize()
        yield session


def result_text(result: CallToolResult) -> str:
    (content,) = result.content
    assert isinstance(content, TextContent)
    return content.text


async def test_read_token_is_offered_no_mutating_tools_and_cannot_call_them(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    async with open_mcp_session(mill, cluster, "read") as session:
        tools = (await session.list_tools()).tools
        assert all(tool.annotations and tool.annotations.read_only_hint for tool in tools)
        assert not {tool.name for tool in tools} & MUTATING_TOOLS
        for name, arguments in (
            ("status", {}),
            ("services", {}),
            ("service", {"service": "web"}),
            ("nodes", {}),
            ("events", {"limit": 5}),
            ("deploys", {}),
            ("alarms", {}),
            ("docs", {}),
            ("docs", {"query": "restore a database"}),
            ("logs", {"name": "web"}),
            ("plan", {"manifest": "service api"}),
            ("rehearse", {"manifest": "service api"}),
        ):
            result = await session.call_tool(name, arguments)
            assert not result.is_error, result_text(result)
            assert isinstance(json.loads(result_text(result)), dict)
        section = await session.call_tool("docs", {"query": "docs/reference/commands.md#mcp"})
        assert json.loads(result_text(section))["text"].startswith("## MCP\n")
        rejected = await session.call_tool("scale", {"service": "web", "replicas": 2})
        assert rejected.is_error
        assert result_text(rejected).splitlines() == [
            "error: a token of role read may not scale a service",
            "hint: use a token of role deploy",
        ]


async def test_deploy_tool_reports_progress_and_returns_the_outcome_or_error(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    node, progress_messages = cluster.nodes[0], list[str]()

    async def on_progress(_progress: float, _total: float | None, message: str | None) -> None:
        progress_messages.append(message or "")

    async with open_mcp_session(mill, cluster, "deploy") as session:
        changes = {
            tool.name
            for tool in (await session.list_tools()).tools
            if tool.annotations and tool.annotations.destructive_hint
        }
        assert changes == MUTATING_TOOLS
        call_task = asyncio.create_task(
            session.call_tool("deploy", {"manifest": "service web"}, progress_callback=on_progress)
        )
        deploy_id = await wait_for_new_deploy(cluster)
        await to_the_end(node, deploy_id)
        result = await call_task
        assert not result.is_error
        assert json.loads(result_text(result))["deploy"] == deploy_id
        assert progress_messages == [
            "pulling images...",
            "web: scheduled on node-1",
            "web: healthy (1.2s)",
            "deployed (0.0s)",
        ]
        assert node.deploys.requests[-1].refuse == DANGERS
        record = await session.call_tool("deploy_record", {"deploy": deploy_id})
        assert json.loads(result_text(record))["outcome"] == "deployed"

        async def error(name: str, **arguments: Any) -> str:
            result = await session.call_tool(name, arguments)
            assert result.is_error
            return result_text(result)

        assert "hint: remove it" in await error("plan", manifest="wrong")
        assert "service nosuch not found" in await error("service", service="nosuch")
        assert "`$.replicas`" in await error("scale", service="web", replicas="two")
        failing = asyncio.create_task(error("deploy", manifest="service web"))
        await fail_deploy(node, await wait_for_new_deploy(cluster, 1), DEPLOY_FAILURE)
        assert json.loads(await failing)["reason"] == DEPLOY_FAILURE.reason


def test_long_response_drops_the_oldest_entries_and_counts_them() -> None:
    events = [{"index": index, "data": "x" * 100} for index in range(2000)]
    encoded = encode_json_within_size_limit({"index": 7, "events": events})
    assert len(encoded) <= MAX_RESPONSE_CHARS
    decoded = msgspec.json.decode(encoded)
    assert decoded["index"] == 7
    assert decoded["events"] == events[decoded["left_out"]["events"] :] != []
    assert "characters omitted" in encode_json_within_size_limit(
        {"line": "x" * (MAX_RESPONSE_CHARS + 1)}
    )
