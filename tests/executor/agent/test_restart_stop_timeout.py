"""The agent keeps the stop timeout and the lease with which each container was started."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from tests.executor.agent.running_supervisor import run_supervisor, start_request
from tests.executor.world import MemoryRuntime


async def start_container(supervisor, runtime, **fields):
    request = replace(start_request("web-1"), **fields)
    supervisor.start(request)
    while len(runtime.started) <= request.restarts:
        await asyncio.sleep(0)


async def stop_container(supervisor, runtime, **options):
    """Stop the container, and return the seconds that it gets to exit."""
    granted_s = asyncio.Future()

    async def stop(_alloc, grace_s):
        granted_s.set_result(grace_s)

    runtime.stop = stop
    supervisor.stop("web-1", **options)
    return await granted_s


@pytest.mark.parametrize("timeouts_ms", [(90_000, 20_000), (20_000, 90_000)])
async def test_restart_uses_the_longer_stop_timeout(tmp_path, timeouts_ms):
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, (), ()) as (supervisor, _):
        for restarts, timeout_ms in enumerate(timeouts_ms):
            await start_container(
                supervisor, runtime, restarts=restarts, stop_timeout_ms=timeout_ms
            )
        assert runtime.running["web-1"].stop_timeout_ms == 90_000
        assert await stop_container(supervisor, runtime, kill=False) == timeouts_ms[-1] / 1000


@pytest.mark.parametrize(
    ("kill", "timeout_ms", "grace_s"), [(False, 5_000, 90), (False, 120_000, 120), (True, 5_000, 0)]
)
async def test_adopted_container_keeps_its_stop_timeout(tmp_path, kill, timeout_ms, grace_s):
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, (), ()) as (supervisor, _):
        await start_container(supervisor, runtime, stop_timeout_ms=90_000)
    async with run_supervisor(runtime, tmp_path, (), ()) as (supervisor, _):
        granted_s = await stop_container(supervisor, runtime, kill=kill, timeout_ms=timeout_ms)
    assert granted_s == grace_s


async def test_only_a_singleton_needs_its_heartbeats_acknowledged(tmp_path):
    async with run_supervisor(MemoryRuntime(), tmp_path, ("web-1",), ()) as (supervisor, _):
        assert not supervisor.next_heartbeat_number()
        supervisor.start(replace(start_request("db-1"), leased=True))
        assert supervisor.next_heartbeat_number()
