"""A node that is too busy to send or read a probe in time does not blame the container."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.health_probes import HealthTracker, run_probe
from reconciler.executor.rpc.messages import ProbeConfig
from reconciler.language.spec import HealthCheckSpec
from tests.executor.agent.helpers import make_target, serve_response
from tests.executor.leader.helpers import HTTP_PROBE
from tests.executor.virtual_time import stall_virtual_time
from tests.executor.world import service, virtual_time_world


@contextmanager
def stalling_loop(stall_s: float) -> Iterator[None]:
    """Make each iteration of the loop appear to take `stall_s`."""
    loop = asyncio.get_running_loop()
    read_time, stalled_s = loop.time, 0.0

    def stall() -> None:
        nonlocal stalled_s, handle
        stalled_s += stall_s
        handle = loop.call_soon(stall)

    handle = loop.call_soon(stall)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: read_time() + stalled_s)
        try:
            yield
        finally:
            handle.cancel()


@pytest.mark.parametrize("probe", [HTTP_PROBE, ProbeConfig(kind="tcp")], ids=["http", "tcp"])
@pytest.mark.parametrize("stall_s", [0.5, 30])
async def test_probe_passes_although_every_loop_iteration_stalls(
    probe: ProbeConfig, stall_s: float
) -> None:
    async with serve_response(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n") as target:
        with stalling_loop(stall_s):
            result = await run_probe(probe, target)
    assert result.passed, result.detail


async def test_hung_container_still_fails_its_probe_on_a_stalling_loop() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, stalling_loop(0.5):
        result = await run_probe(HTTP_PROBE, make_target(listener.getsockname()[1]))
    assert (result.passed, result.detail) == (False, "GET /health timed out after 2 s")


async def test_probe_without_a_free_descriptor_leaves_health_unchanged() -> None:
    async def make_socket() -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    result = await run_probe(HTTP_PROBE, replace(make_target(1), make_socket=make_socket))
    assert result.detail == "the node cannot run the health check: too many open files"
    tracker = HealthTracker(HTTP_PROBE, healthy=True)
    assert not any(tracker.record_probe_result(result, 1000) for _ in range(10))


async def test_stall_beyond_the_health_deadline_does_not_roll_back(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        health = HealthCheckSpec(
            kind="command", command=("check",), interval_ms=100, healthy=8, deadline_ms=3_000
        )
        deploy = await w.deploy(service("web", health=health))
        await w.ledger.wait_until(
            lambda state: any(alloc.status == "running" for alloc in state.allocs_of_deploy(deploy))
        )
        stall_virtual_time(5)
        ended = await w.has_ended(deploy)
        assert ended.outcome == "deployed", ended.failure


@pytest.mark.parametrize(("tag", "outcome"), [("ok", "deployed"), ("sick", "rolled_back")])
async def test_late_agent_decides_whether_its_container_missed_the_deadline(
    tag: str, outcome: str, tmp_path: Path
) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        health = HealthCheckSpec(
            kind="command", command=("check",), interval_ms=100, healthy=8, deadline_ms=3_000
        )
        deploy = await w.deploy(service("web", tag, health=health))
        await w.until(
            lambda state: any(alloc.status == "running" for alloc in state.allocs_of_deploy(deploy))
        )
        (node,) = w.nodes.values()
        await node.hold_reports(8)
        ended = await w.has_ended(deploy)
        assert ended.outcome == outcome, ended.failure
