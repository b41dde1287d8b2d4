"""Probes that are due together share their wake-up and the creation of their sockets."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.health_probes import run_probe
from reconciler.net.netns import NetworkSetupError
from reconciler.net.probe_sockets import MAX_BATCH_SOCKETS, open_probe_socket
from tests.executor.agent.helpers import make_target
from tests.executor.leader.helpers import HTTP_PROBE

NETNS = "/proc/self/ns/net"


@pytest.mark.containers
async def test_each_concurrent_probe_gets_its_own_nonblocking_socket() -> None:
    count = 2 * MAX_BATCH_SOCKETS + 1
    sockets = await asyncio.gather(*(open_probe_socket(NETNS) for _ in range(count)))
    assert len({sock.fileno() for sock in sockets if not sock.getblocking()}) == count
    for sock in sockets:
        sock.close()


@pytest.mark.containers
async def test_missing_namespace_fails_only_its_own_probes(tmp_path: Path) -> None:
    paths = NETNS, str(tmp_path / "gone"), str(tmp_path / "gone")
    sock, *errors = await asyncio.gather(*map(open_probe_socket, paths), return_exceptions=True)
    sock.close()
    assert [type(error) for error in errors] == [NetworkSetupError] * 2


@pytest.mark.filterwarnings("error")  # an unclosed socket warns
@pytest.mark.parametrize("is_socket_ready", [False, True])
@pytest.mark.containers
async def test_cancelled_probe_closes_its_socket_and_spares_others(is_socket_ready: bool) -> None:
    cancelled = asyncio.create_task(open_probe_socket(NETNS))
    if not is_socket_ready:
        asyncio.get_running_loop().call_soon(cancelled.cancel)
    with await open_probe_socket(NETNS):  # first in the batch, so it resumes first
        cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled


async def test_local_probe_distinguishes_closed_open_and_overloaded_port() -> None:
    probe = replace(HTTP_PROBE, kind="tcp")
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        target = replace(make_target(server.getsockname()[1]), can_poll_port=True)
        assert (await run_probe(probe, target)).connection_refused
        server.listen(0)
        assert (await run_probe(probe, target)).passed
        # The accept queue is full now, so the handshake stays pending.
        assert "timed out" in (await run_probe(replace(probe, timeout_ms=50), target)).detail
