"""A start that replaces a container gives that container the longer of both stop timeouts."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from tests.executor.agent.running_supervisor import run_supervisor, start_request
from tests.executor.world import MemoryRuntime


@pytest.mark.parametrize("timeouts_ms", [(90_000, 20_000), (20_000, 90_000)])
async def test_restart_uses_the_longer_stop_timeout(tmp_path, timeouts_ms):
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, (), ()) as (supervisor, _):
        for restarts, timeout_ms in enumerate(timeouts_ms):
            request = replace(start_request("web-1"), restarts=restarts, stop_timeout_ms=timeout_ms)
            supervisor.start(request)
            while len(runtime.started) <= restarts:
                await asyncio.sleep(0)
        assert runtime.running["web-1"].stop_timeout_ms == 90_000
