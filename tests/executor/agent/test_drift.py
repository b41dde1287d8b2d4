"""Drift correction removes stray containers and resumes paused ones, but not if in doubt."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tests.executor.agent.running_supervisor import run_supervisor
from tests.executor.world import MemoryRuntime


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
