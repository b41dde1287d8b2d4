from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest_asyncio

from reconciler.executor.agent.logfile import parse_log_lines
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import INGRESS_LOG
from reconciler.node.access_log_pipes import open_access_log_pipes
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness

HOST = "app.example.com"


@pytest_asyncio.fixture
async def logs(tmp_path: Path) -> AsyncIterator[LogStore]:
    store = LogStore(tmp_path / "logs")
    yield store
    await store.stop()


@pytest_asyncio.fixture
async def harness(tmp_path: Path, logs: LogStore) -> AsyncIterator[EnvoyHarness]:
    pipes = await open_access_log_pipes(logs)
    ingress = msgspec.structs.replace(new_ingress(), access_log_enabled=True)
    async with start_envoy_harness(tmp_path, ingress, pipes) as envoy_harness:
        yield envoy_harness


async def wait_for_log_entries(
    logs: LogStore, count: int, containing: str = ""
) -> list[dict[str, Any]]:
    async with asyncio.timeout(60):
        while (
            len(
                lines := [
                    line
                    async for block in logs.read(INGRESS_LOG, containing=containing, follow=False)
                    for line in parse_log_lines(block)
                ]
            )
            < count
        ):
            await asyncio.sleep(0.05)
    return [json.loads(line.line) for line in lines]
