"""Run a cluster of three real nodes, and time its deploys at the client."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from bench.ctr_baseline import BASE_WORKLOADS, READY_AFTER_MS, CtrClient, Workload, small_workloads
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.client import Client, DeployOptions
from reconciler.api.sse import DeployEvent
from reconciler.api.types.rows import SetSecretRequest
from reconciler.dev.cluster import DevCluster, DevClusterOptions
from reconciler.executor.containerd.daemon import daemon_paths
from tests.support.ports import free_base_port

NODES = 3


class DeployTimes(NamedTuple):
    """The seconds from the request until the new routes serve, and until the deploy has ended."""

    routed_s: float
    done_s: float


class DeployTimer:
    """Deploys new versions of workloads on a cluster."""

    def __init__(self, client: Client, registry: str) -> None:
        self._client = client
        self._registry = registry
        self._round = 0

    @property
    def client(self) -> Client:
        return self._client

    def format_manifest(self, workloads: Sequence[Workload], project: str = "") -> str:
        """Return a manifest with a new version of every workload."""
        self._round += 1
        blocks = [_service_block(workload, self._registry, self._round) for workload in workloads]
        return "\n".join([f'project = "{project}"', *blocks] if project else blocks)

    async def deploy(self, workloads: Sequence[Workload], *, project: str = "") -> DeployTimes:
        """Deploy a new version of every workload."""
        files = {"app.mill": self.format_manifest(workloads, project)}
        started_at, received = time.time(), []
        async for event in self._client.deploy(files):
            received.append((time.time(), event))
        done_at, done = received[-1]
        assert done.step.outcome == "deployed", done.data
        *_, routed = (event for _, event in received if event.step.phase == "routed")
        return DeployTimes(await self._find_entry_time(routed) - started_at, done_at - started_at)

    async def _find_entry_time(self, event: DeployEvent) -> float:
        """Return the Unix time of an event's log entry, because events arrive in batches."""
        assert event.id is not None
        async with aclosing(self._client.follow_events(event.id - 1)) as rows:
            return datetime.fromisoformat((await anext(rows)).at).timestamp()

    async def remove_services(self) -> None:
        options = DeployOptions(prune=True)
        events = [event async for event in self._client.deploy({"app.mill": ""}, options)]
        assert events[-1].step.outcome == "deployed", events[-1].data


def _service_block(workload: Workload, registry: str, round_: int) -> str:
    env = {"READY_AFTER_MS": str(READY_AFTER_MS), "ROUND": str(round_), **dict(workload.env)}
    lines = [
        f'service "{workload.name}" {{',
        f'  image = "{registry}/{workload.image}"',
        f"  port = {workload.port}; replicas = {workload.replicas}",
        f'  cpu = {workload.cpu}; memory = "{workload.memory_mib}M"',
        f'  health {{ path = "{workload.path}"; interval = "1s" }}',
        "  env { " + "; ".join(f'{name} = "{value}"' for name, value in env.items()) + " }",
    ]
    lines += [f'  route "{workload.route}" {{ path = "/" }}'] if workload.route else []
    return "\n".join([*lines, "}"])


@asynccontextmanager
async def benchmark_cluster(
    directory: Path, registry: str, cpu_milli: int = 0
) -> AsyncIterator[tuple[DeployTimer, CtrClient]]:
    """Start three nodes that have the images, and yield a timer and a `ctr` for
    their containerd.
    """
    dev = DevCluster(
        DevClusterOptions(
            nodes=NODES, data=directory, base_port=free_base_port(NODES), cpu_milli=cpu_milli
        ),
        print,
    )
    try:
        async with dev.start_and_stop_on_exit() as bootstrap:
            paths = daemon_paths(dev.data_dir / "containerd")
            ctr = CtrClient(paths.socket, paths.runc_root)
            for image in sorted({workload.image for workload in BASE_WORKLOADS}):
                await ctr.pull(f"{registry}/{image}")
            addresses = [dev.api_url(name) for name in dev.node_names]
            async with Client(addresses, bootstrap.token) as client:
                await client.call(
                    SetSecret("db.url", SetSecretRequest("postgres://db.example.com/app"))
                )
                mill = DeployTimer(client, registry)
                # Four services per node, so that each pulls both images.
                everywhere = (
                    *small_workloads(12),
                    *BASE_WORKLOADS,
                )
                await mill.deploy(
                    [*everywhere, Workload("fill", "api:v1", 8080, 3, 0.02, 16, "/health")]
                )
                await mill.remove_services()
                yield mill, ctr
    finally:
        await dev.reset(volumes=True)
