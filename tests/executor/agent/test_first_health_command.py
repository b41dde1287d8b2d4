"""A health command waits for its server, which it could otherwise disturb."""

from __future__ import annotations

import asyncio
import errno
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.health_probes import (
    EAGER_INTERVAL_MS,
    INITIAL_PROBE_TIMES_MS,
    PORT_OPEN_WAIT_MS,
    ProbeTarget,
)
from reconciler.executor.rpc.messages import AgentReport, AllocReport, StartRequest
from tests.executor.agent.helpers import INSTANCE
from tests.executor.virtual_time import enable_virtual_time
from tests.executor.world import MemoryRuntime


class ClosedPortRuntime(MemoryRuntime):
    """A runtime whose container never opens a port, and records when its health command ran."""

    def __init__(self) -> None:
        super().__init__()
        self.command_times_s: list[float] = []

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget:
        async def make_socket() -> socket.socket:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

        async def run(_argv: tuple[str, ...], _timeout_s: float) -> tuple[int, str]:
            self.command_times_s.append(asyncio.get_running_loop().time())
            return 0, ""

        return ProbeTarget(request.address, request.port, make_socket, run)


@pytest.mark.parametrize(
    ("port", "expected_ms"), [(5672, PORT_OPEN_WAIT_MS), (None, INITIAL_PROBE_TIMES_MS[0])]
)
async def test_first_command_is_held_only_for_a_closed_port(
    tmp_path: Path, port: int | None, expected_ms: int
) -> None:
    enable_virtual_time()
    runtime = ClosedPortRuntime()
    is_healthy = asyncio.Event()
    now = asyncio.get_running_loop().time

    def on_report(report: AgentReport) -> None:
        if isinstance(report, AllocReport) and report.healthy:
            is_healthy.set()

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        supervisor = AllocSupervisor(runtime, tmp_path, on_report, now)
        await supervisor.adopt_existing_containers(group)
        started_s = now()
        supervisor.start(replace(INSTANCE, port=port))
        await is_healthy.wait()
        for task in supervisor.asyncio_tasks():
            task.cancel()
    (ran_s,) = runtime.command_times_s
    assert -1 <= (ran_s - started_s) * 1000 - expected_ms <= 2 * EAGER_INTERVAL_MS
