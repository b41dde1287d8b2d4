"""A run's result does not depend on whether its agent was there when the run ended."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.start_request_store import save_start_request
from tests.executor.agent.running_supervisor import run_supervisor, start_request
from tests.executor.world import MemoryRuntime
from tests.support.wait import wait_until

RUN = replace(start_request("job-1"), once=True, timeout_ms=60_000, stop_timeout_ms=10_000)


@pytest.mark.parametrize(
    ("code", "time_left_s", "timed_out"),
    [(137, -3.5, True), (143, 9.0, True), (137, 40.0, False), (0, 5.0, False), (137, None, False)],
    ids=["killed", "terminated", "killed-early", "succeeded-late", "no-deadline"],
)
async def test_run_that_ended_without_an_agent_reports_its_timeout(
    tmp_path: Path, code: int, time_left_s: float | None, timed_out: bool
) -> None:
    runtime = MemoryRuntime()
    save_start_request(tmp_path, RUN)
    await runtime.start(RUN)
    runtime.ended[RUN.alloc].set_result(ContainerExit(code, oom=False, time_left_s=time_left_s))
    async with run_supervisor(runtime, tmp_path, [], []) as (supervisor, _):
        (report,) = supervisor.list_alloc_reports()
    assert (report.exit_code, report.timed_out) == (code, timed_out)


class UnnoticedExitRuntime(MemoryRuntime):
    """The container has ended in time, but a frozen agent's timer fires before it finds out."""

    async def terminate(self, alloc: str, grace_s: float) -> None:
        self.ended[alloc].set_result(ContainerExit(0, oom=False, time_left_s=40.0))


async def test_run_that_succeeded_while_its_agent_was_frozen_has_not_timed_out(
    tmp_path: Path,
) -> None:
    supervisor = AllocSupervisor(UnnoticedExitRuntime(), tmp_path, lambda _: None, lambda: 0.0)
    async with asyncio.TaskGroup() as group:
        await supervisor.adopt_existing_containers(group)
        supervisor.start(replace(RUN, timeout_ms=1))
        await wait_until(lambda: supervisor.list_alloc_reports()[0].phase == "exited")
        (report,) = supervisor.list_alloc_reports()
        for task in supervisor.asyncio_tasks():
            task.cancel()
    assert (report.exit_code, report.timed_out) == (0, False)
