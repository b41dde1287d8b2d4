"""Count failed requests while crashing deploys are reverted.

Each version passes its health checks and exits 1.6 s after it starts, and the watch reverts it. A
request that was in flight at the crash and cannot be retried is that version's fault. Any other
failed request counts against mill.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from bench.figures import COUNT, Figure, rounds, run_benchmark
from reconciler.api.calls.deploys import ListDeploys
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.load import generate_load
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

CONTAINER_CRASH_ERROR = "connection termination"
FAILED_REQUESTS = Figure(
    "requests that fail while crashing versions are rolled back, besides those that a crashing "
    "container was answering",
    COUNT,
    limit=0,
)


def build_manifest(registry: str, number: int, *, crashes: bool) -> str:
    """Return a distinct version for each `number`; with `crashes`, one that exits after
    its start.
    """
    extra = 'EXIT_AFTER_MS = "1600"' if crashes else ""
    return f'''
service "web" {{
  image = "{registry}/web:{"v2" if crashes else "v1"}"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"; watch = "1m"; standby = true
  env {{ ROUND = "{number}"; {extra} }}
  health {{ path = "/health"; interval = "1s"; deadline = "10s" }}
  route "app.example.com" {{}}
}}
'''


async def deploy_until_reverted(cluster: EndToEndCluster, manifest: str) -> None:
    await cluster.deploy(manifest)
    async with cluster.client() as client:

        async def is_reverted() -> bool:
            newest = (await client.call(ListDeploys(limit=1))).deploys[0]
            return newest.origin.kind == "watch" and newest.outcome == "deployed"

        await eventually(is_reverted)


async def main() -> None:
    with tempfile.TemporaryDirectory() as temp_dir, local_registry(Path(temp_dir)) as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with run_cluster(Path(temp_dir) / "dev", registry) as cluster:
            await cluster.deploy(build_manifest(registry, 0, crashes=False))
            ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
            for number in rounds():
                manifest = build_manifest(registry, number + 1, crashes=True)
                async with generate_load(*ports, host="app.example.com") as traffic:
                    await deploy_until_reverted(cluster, manifest)
                failures = [text for text in traffic.failures if CONTAINER_CRASH_ERROR not in text]
                for failure in failures[:5]:
                    print(failure)
                FAILED_REQUESTS.record_count(len(failures), among=traffic.sent)


if __name__ == "__main__":
    run_benchmark(main)
