"""Time a database's gap during a restart, with and without an idle connection pool.

A client opens a new connection to PostgreSQL every 20 ms, and the gap is the longest time between
two logins. Needs Debian's PostgreSQL 15.
"""

from __future__ import annotations

import asyncio
import socket
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from threading import Event

from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from reconciler.api.calls.deploys import RestartServices
from reconciler.api.calls.services import ShowService
from reconciler.net.netns import create_socket_in_namespace
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.service_callers import CALL_INTERVAL_S, TIMEOUT_S, ServiceCaller
from tests.images.build import push_image, server_image
from tests.images.registry import local_registry
from tests.proof.real_clients.images import build_postgres_image

GAP = Figure(
    "a database's gap during a restart, with an idle pool",
    "s",
    (Baseline("without a pool", max_ratio=1.5),),
)
POOL_SIZE, POOL_IDLE_S = 5, 2.0
MANIFEST = """
service "db" {
  image = "REG/postgres:v1"; port = 5432; stop_timeout = "45s"
  volume "db" { path = "/var/lib/postgresql/data"; size = "256Mi" }
}
service "app" { image = "REG/app:v1" }
"""
_STARTUP_MESSAGE = b"\0\0\0\x17\0\3\0\0user\0postgres\0\0"
_READY_FOR_QUERY = b"Z\0\0\0\5I"


def log_in(caller: ServiceCaller, stack: ExitStack) -> socket.socket:
    """Open a session that ends with `stack`. Raises OSError."""
    connection = create_socket_in_namespace(caller.netns, socket.AF_INET, socket.SOCK_STREAM)
    stack.enter_context(connection).settimeout(TIMEOUT_S)
    connection.connect((caller.address, caller.port))
    connection.sendall(_STARTUP_MESSAGE)
    read_until_ready(connection)
    return connection


def read_until_ready(connection: socket.socket) -> bytes:
    response = b""
    while not response.endswith(_READY_FOR_QUERY):
        if not (data := connection.recv(4096)):
            raise ConnectionError(response)
        response += data
    return response


def find_longest_gap_s(caller: ServiceCaller, has_restarted: Event) -> float:
    """Log in repeatedly, until that has succeeded after the restart."""
    logins = [time.monotonic()]
    while True:
        is_last = has_restarted.is_set()
        with suppress(OSError), ExitStack() as stack:
            log_in(caller, stack)
            logins.append(time.monotonic())
            if is_last:
                return max(b - a for a, b in pairwise(logins))
        if time.monotonic() - logins[-1] > 2 * TIMEOUT_S:
            raise TimeoutError("the database accepts no login")
        time.sleep(CALL_INTERVAL_S)


async def measure_gap_s(
    caller: ServiceCaller, pool_size: int, restart: Callable[[], Awaitable[None]]
) -> float:
    with ExitStack() as pool:
        for _ in range(pool_size):
            await asyncio.to_thread(log_in, caller, pool)
        await asyncio.sleep(POOL_IDLE_S)
        has_restarted = Event()
        gap = asyncio.create_task(asyncio.to_thread(find_longest_gap_s, caller, has_restarted))
        try:
            await restart()
        finally:
            has_restarted.set()
        return await gap


async def compare(directory: Path, registry: str) -> None:
    async with run_cluster(directory / "cluster", registry, nodes=1) as cluster:
        steps = await cluster.deploy(MANIFEST)
        assert steps[-1][0] == "done", steps[-1]
        layout = load_node_config(cluster.dev.data_dir / "node-1" / "node.json").network_layout
        async with cluster.client() as client:
            (app,) = (await client.call(ShowService("app"))).allocations
            caller = await asyncio.to_thread(ServiceCaller.resolve, layout, app.id, "db.mill", 5432)

            async def restart() -> None:
                events = [
                    event async for event in client.start_deploy(RestartServices("db", wait=True))
                ]
                assert events[-1].step.outcome == "deployed", events[-1]

            for number in rounds():
                gaps_s = {
                    size: await measure_gap_s(caller, size, restart)
                    for size in in_turns(number, (POOL_SIZE, 0))
                }
                GAP.record(gaps_s[POOL_SIZE], gaps_s[0])


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name, "registry")) as url:
        push_image(url, "postgres", "v1", build_postgres_image())
        push_image(url, "app", "v1", server_image("v1"))
        await compare(Path(name), url.removeprefix("http://"))


if __name__ == "__main__":
    run_benchmark(main)
