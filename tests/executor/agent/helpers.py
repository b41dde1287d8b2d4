"""Helpers that several test modules share."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from reconciler.executor.agent.health_probes import ProbeTarget
from reconciler.executor.agent.metrics import MetricsCollector
from reconciler.executor.containerd.anonymous_volumes import (
    DATA_DIR,
    METADATA_FILE,
    OrphanedVolumeMetadata,
)
from reconciler.executor.rpc.messages import ProbeConfig, StartRequest
from reconciler.fsm.state import State
from reconciler.util.clock import FakeClock
from reconciler.util.files import write_private_file
from tests.executor.world import ExecutorCluster
from tests.plan.cluster import PlanningCluster, make_routes, make_service

INSTANCE = StartRequest(
    term=1,
    alloc="db-load",
    service="db",
    image="registry/db:ok",
    digest="sha256:1",
    address="",
    probe=ProbeConfig(kind="command", command=("check",)),
)


class MetricsNode:
    """One node's metrics collector, with a fake clock."""

    def __init__(self, directory: Path) -> None:
        cluster = PlanningCluster()
        cluster.add_node("node-1", 1)
        cluster.deploy(make_service("web", routes=make_routes("app.example.com")))
        self.state: State = cluster.state
        (self.alloc,) = cluster.live_alloc_nodes("web")
        self.clock, self.cpu_ns = FakeClock(), 0
        self.file = directory / "curves"
        self.collector = self.create_collector()

    def create_collector(self) -> MetricsCollector:
        async def usage() -> dict[str, tuple[int, int]]:
            return {self.alloc: (self.cpu_ns, 64 << 20), "unknown": (1, 1)}

        return MetricsCollector(
            self.file, self.clock, lambda: self.state, self.file, usage, lambda: None
        )


async def create_orphan(w: ExecutorCluster, node: str, name: str) -> None:
    """Create orphaned data of a removed `db` container, and report it to the leader."""
    orphans = w.nodes[node].volumes.orphans
    write_private_file(
        orphans.directory / name / METADATA_FILE,
        msgspec.json.encode(OrphanedVolumeMetadata("db", "/data", w.ledger.clock.wall_ms())),
    )
    (orphans.directory / name / DATA_DIR).mkdir()
    (orphans.directory / name / DATA_DIR / "rows").write_text("1")
    await orphans.rescan_and_prune()
    w.nodes[node].server.send_heartbeat()


@asynccontextmanager
async def serve_response(response: bytes) -> AsyncIterator[ProbeTarget]:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        await writer.drain()
        writer.close()

    listening = await asyncio.start_server(handle, "127.0.0.1", 0)
    async with listening:
        yield make_target(listening.sockets[0].getsockname()[1])


def make_target(port: int, code: int = 0, output: str = "") -> ProbeTarget:
    async def make_socket() -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        sock.setblocking(False)
        return sock

    async def run(argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
        return code, output

    return ProbeTarget("127.0.0.1", port, make_socket, run)
