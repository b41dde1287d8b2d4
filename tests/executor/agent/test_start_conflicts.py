"""A container's start survives a full disk."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

import pytest

from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.containerd.client import format_start_error
from reconciler.executor.rpc.messages import StartRequest
from tests.executor.agent.running_supervisor import start_request
from tests.executor.world import MemoryRuntime
from tests.support.wait import wait_until


class FullDiskRuntime(MemoryRuntime):
    failures = 2

    async def start(self, request: StartRequest) -> tuple[str, ...]:
        if self.failures:
            self.failures -= 1
            error = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            raise ContainerStartError(format_start_error(error), node_fault=True)
        return await super().start(request)


@pytest.mark.parametrize(("has_reserve", "phase"), [(True, "running"), (False, "error")])
async def test_start_on_a_full_disk_is_retried_while_there_is_a_reserve(
    tmp_path: Path, has_reserve: bool, phase: str
) -> None:
    supervisor = AllocSupervisor(
        FullDiskRuntime(), tmp_path, lambda _: None, lambda: 0.0, make_room=lambda: has_reserve
    )
    async with asyncio.TaskGroup() as group:
        await supervisor.adopt_existing_containers(group)
        supervisor.start(start_request("web-1"))
        await wait_until(lambda: supervisor.list_alloc_reports()[0].phase != "starting")
        (report,) = supervisor.list_alloc_reports()
        for task in supervisor.asyncio_tasks():
            task.cancel()
    assert report.phase == phase
