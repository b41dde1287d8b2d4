"""Run the temporary containers that load and test a backup. They have no network."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from ipaddress import ip_address

from reconciler.errors import MillError
from reconciler.executor.agent.container_runtime_interface import ContainerRuntime
from reconciler.executor.agent.health_probes import (
    HealthTracker,
    next_probe_delay_ms,
    run_next_probe,
)
from reconciler.executor.rpc.messages import StartRequest

TAIL_LINES = 5
CHECK_TIMEOUT_S = 3600.0
"""The maximum duration of a backup check."""
MIN_UPTIME_S = 2.0
"""How long a service without a health check must keep running, to count as started."""
LISTENER_POLL_INTERVAL_S = 0.2


class BackupCheckError(MillError):
    """An error raised if a temporary service instance for a restore does not become healthy, or the
    command that verifies a backup fails.
    """

    problem_type = "trial-failed"


class BackupCheckNotRunError(BackupCheckError):
    """The service does not start in isolation even without the backup, so nothing is known about
    the backup.
    """

    problem_type = "trial-not-run"


@contextlib.asynccontextmanager
async def run_temporary_service_container(
    runtime: ContainerRuntime, request: StartRequest, *, has_data: bool
) -> AsyncIterator[None]:
    """Run a healthy instance of the service for the duration of the block, and then kill it.

    Raises BackupCheckError if it does not become healthy on restored data (`has_data`), and
    BackupCheckNotRunError if it does not on an empty volume.
    """
    try:
        await runtime.start(request)
        if problem := await _wait_until_healthy(runtime, request):
            problem += await format_last_output(runtime, request)
            if has_data:
                raise BackupCheckError(
                    f"{request.service} does not start on the restored data: it {problem}"
                )
            raise BackupCheckNotRunError(
                f"cannot start a temporary {request.service} instance, with an empty volume and no "
                f"network: it {problem}"
            )
        yield
    finally:
        await asyncio.shield(runtime.stop(request.alloc, 0.0))


async def wait_until_server_is_public(runtime: ContainerRuntime, request: StartRequest) -> bool:
    """Wait until the instance listens on all addresses. Return False after its health deadline.

    The official database images initialize a volume with a temporary server that listens only
    locally. That server can pass the health check, but it stops in the middle of a load.
    """
    target = runtime.get_health_probe_target(request)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(request.probe.deadline_ms / 1000):
            while (listeners := await target.listeners()) is not None:
                if any(ip_address(address).is_unspecified for address, _ in listeners):
                    return True
                await asyncio.sleep(LISTENER_POLL_INTERVAL_S)
    return False


async def run_backup_check_container(runtime: ContainerRuntime, request: StartRequest) -> None:
    """Run a container to completion. Raises BackupCheckError on a timeout or non-zero exit."""
    try:
        await runtime.start(request)
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            exit_status = await runtime.wait_for_exit(request.alloc)
        if exit_status.code:
            raise BackupCheckError(
                "cannot verify the backup: the backup check exited with code "
                f"{exit_status.code}{await format_last_output(runtime, request)}"
            )
    except TimeoutError as error:
        raise BackupCheckError(
            f"the backup check timed out after {CHECK_TIMEOUT_S:.0f} s",
            hint="make the check command in the manifest's `backup` block finish sooner",
        ) from error
    finally:
        await asyncio.shield(runtime.stop(request.alloc, 0.0))


async def _wait_until_healthy(runtime: ContainerRuntime, request: StartRequest) -> str:
    """Wait until the instance passes the service's health check, within that check's deadline.

    Returns "", or what the instance did instead.
    """
    exit_task = asyncio.ensure_future(runtime.wait_for_exit(request.alloc))
    probe_task = asyncio.ensure_future(_probe_until_decided(runtime, request))
    try:
        await asyncio.wait({exit_task, probe_task}, return_when=asyncio.FIRST_COMPLETED)
        if request.probe.kind == "running":
            await asyncio.wait({exit_task}, timeout=MIN_UPTIME_S)
        if exit_task.done():
            return f"exited with code {exit_task.result().code} before it was healthy"
        return f"is not healthy: {probe_task.result()}" if probe_task.result() else ""
    finally:
        for task in (exit_task, probe_task):
            task.cancel()
        await asyncio.gather(exit_task, probe_task, return_exceptions=True)


async def _probe_until_decided(runtime: ContainerRuntime, request: StartRequest) -> str:
    """Probe until the instance's health is decided. Return "" if healthy, otherwise the reason."""
    loop = asyncio.get_running_loop()
    tracker = HealthTracker(request.probe, port_open_wait_ms=request.probe.deadline_ms)
    target = runtime.get_health_probe_target(request)
    started_at = loop.time()
    while True:
        since_ms = round((loop.time() - started_at) * 1000)
        await asyncio.sleep(next_probe_delay_ms(request.probe, since_ms, eager=True) / 1000)
        result = await run_next_probe(tracker, target, round((loop.time() - started_at) * 1000))
        tracker.record_probe_result(result, round((loop.time() - started_at) * 1000))
        if tracker.healthy is not None:
            detail = f" ({result.output.strip()})" if result.output.strip() else ""
            return "" if tracker.healthy else result.description + detail


async def format_last_output(runtime: ContainerRuntime, request: StartRequest) -> str:
    lines = await runtime.read_last_log_lines(request.alloc, TAIL_LINES)
    return f"; last output: {' | '.join(lines)}" if lines else ""
