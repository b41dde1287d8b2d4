"""Drift correction removes stray containers and resumes paused ones, but not if in doubt."""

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


async def test_strays_are_removed_and_paused_containers_resumed(tmp_path: Path) -> None:
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, ["web-1", "web-2", "web-3"], ["by-hand"]) as (
        supervisor,
        drift,
    ):
        runtime.paused |= {"web-1", "web-2"}
        with supervisor.mark_paused(["web-2"]):
            await drift.reconcile()
        while "by-hand" in runtime.running:
            await asyncio.sleep(0)
        assert sorted(runtime.running) == ["web-1", "web-2", "web-3"]
        assert runtime.paused == {"web-2"}
        assert [correction.container for correction in drift.corrections] == ["by-hand", "web-1"]
        await drift.reconcile()
        assert [correction.container for correction in drift.corrections] == [
            "by-hand",
            "web-1",
            "web-2",
        ]


async def test_nothing_is_removed_if_most_containers_are_unknown(tmp_path: Path) -> None:
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, ["web-1"], [f"old-{n}" for n in range(4)]) as (
        _,
        drift,
    ):
        await drift.reconcile()
        assert len(runtime.running) == 5
        assert drift.warning.startswith("4 of 5 containers belong to no known allocation")
        await runtime.stop("old-0", 0)
        await drift.reconcile()
        assert drift.warning == ""


async def test_temporary_backup_instance_is_not_removed_as_stray(tmp_path: Path) -> None:
    runtime = MemoryRuntime()
    async with run_supervisor(runtime, tmp_path, ["web-1"], ["web-trial"]) as (supervisor, drift):
        with supervisor.protect_temporary_container("web-trial"):
            await drift.reconcile()
            assert sorted(runtime.running) == ["web-1", "web-trial"]
        assert drift.corrections == ()
