"""Run the temporary containers that load and test a backup. They have no network."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from reconciler.errors import MillError
from reconciler.executor.agent.container_runtime_interface import ContainerRuntime
from reconciler.executor.agent.health_probes import HealthTracker, next_probe_delay_ms, run_probe
from reconciler.executor.rpc.messages import StartRequest

TAIL_LINES = 5
CHECK_TIMEOUT_S = 3600.0
"""The maximum duration of a backup check."""


class BackupCheckError(MillError):
    """An error raised if a temporary service instance for a restore does not become healthy, or the
    command that verifies a backup fails.
    """

    problem_type = "trial-failed"


@contextlib.asynccontextmanager
async def run_temporary_service_container(
    runtime: ContainerRuntime, request: StartRequest
) -> AsyncIterator[None]:
    """Run a healthy instance of the service for the duration of the block.

    Afterwards it is stopped gracefully and removed, leaving only the data in its volume.
    """
    try:
        await runtime.start(request)
        await _wait_until_healthy(runtime, request)
        yield
    finally:
        await asyncio.shield(runtime.stop(request.alloc, request.stop_timeout_ms / 1000))


async def run_backup_check_container(runtime: ContainerRuntime, request: StartRequest) -> None:
    """Run a container to completion. Raises BackupCheckError on a timeout or non-zero exit."""
    try:
        await runtime.start(request)
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            exit_status = await runtime.wait_for_exit(request.alloc)
        if exit_status.code:
            raise BackupCheckError(
                "cannot verify the backup: the backup check exited with code "
                f"{exit_status.code}{await _format_last_output(runtime, request)}"
            )
    except TimeoutError as error:
        raise BackupCheckError(
            f"the backup check timed out after {CHECK_TIMEOUT_S:.0f} s",
            hint="make the check command in the manifest's `backup` block finish sooner",
        ) from error
    finally:
        await asyncio.shield(runtime.stop(request.alloc, 0.0))


async def _wait_until_healthy(runtime: ContainerRuntime, request: StartRequest) -> None:
    """Wait until the instance passes the service's health check, within that check's deadline."""
    exit_task = asyncio.ensure_future(runtime.wait_for_exit(request.alloc))
    probe_task = asyncio.ensure_future(_probe_until_decided(runtime, request))
    try:
        await asyncio.wait({exit_task, probe_task}, return_when=asyncio.FIRST_COMPLETED)
        if exit_task.done():
            raise BackupCheckError(
                f"cannot verify the backup: the temporary {request.service} instance exited with "
                f"code {exit_task.result().code} before it was "
                f"healthy{await _format_last_output(runtime, request)}"
            )
        if reason := probe_task.result():
            raise BackupCheckError(
                f"cannot verify the backup: the temporary {request.service} instance is not "
                f"healthy: {reason}"
                f"{await _format_last_output(runtime, request)}"
            )
    finally:
        for task in (exit_task, probe_task):
            task.cancel()
        await asyncio.gather(exit_task, probe_task, return_exceptions=True)


async def _probe_until_decided(runtime: ContainerRuntime, request: StartRequest) -> str:
    """Probe until the instance's health is decided. Return "" if healthy, otherwise the reason."""
    loop = asyncio.get_running_loop()
    tracker, target = (
        HealthTracker(request.probe, port_open_wait_ms=request.probe.deadline_ms),
        runtime.get_health_probe_target(request),
    )
    started_at = loop.time()
    while True:
        since_ms = round((loop.time() - started_at) * 1000)
        await asyncio.sleep(next_probe_delay_ms(request.probe, since_ms, eager=True) / 1000)
        result = await run_probe(request.probe, target, first=True)
        tracker.record_probe_result(result, round((loop.time() - started_at) * 1000))
        if tracker.healthy is not None:
            return "" if tracker.healthy else result.description


async def _format_last_output(runtime: ContainerRuntime, request: StartRequest) -> str:
    lines = await runtime.read_last_log_lines(request.alloc, TAIL_LINES)
    return f"; last output: {' | '.join(lines)}" if lines else ""
