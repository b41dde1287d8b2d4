from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.drift_correction import DriftCorrector
from reconciler.executor.rpc.messages import ProbeConfig, StartRequest
from reconciler.util.clock import RealClock
from tests.executor.world import MemoryRuntime


def start_request(alloc: str) -> StartRequest:
    return StartRequest(
        term=1,
        alloc=alloc,
        service="web",
        image="r/web:ok",
        digest="sha256:1",
        address="10.77.1.9",
        probe=ProbeConfig(kind="running"),
    )


@asynccontextmanager
async def run_supervisor(
    runtime: MemoryRuntime, directory: Path, managed: Iterable[str], strays: Iterable[str]
) -> AsyncIterator[tuple[AllocSupervisor, DriftCorrector]]:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        supervisor = AllocSupervisor(runtime, directory, lambda _: None, lambda: 0.0)
        await supervisor.adopt_existing_containers(group)
        for alloc in managed:
            supervisor.start(start_request(alloc))
        while len(runtime.running) < len(list(managed)):
            await asyncio.sleep(0)
        for stray in strays:
            await runtime.start(start_request(stray))
        yield (
            supervisor,
            DriftCorrector(supervisor, runtime, RealClock(), lambda: None, confirm_delay_s=0.0),
        )
        for task in supervisor.asyncio_tasks():
            task.cancel()
