"""Time the rollback of a version that fails requests.

Two clients send 50 requests a second through two nodes. Each new version is healthy and answers
30 % of them with 500. The time runs from the switch in the log until the rollback has finished.
Each round measures that with a standby, and with `standby = false`.
"""

from __future__ import annotations

import tempfile
from datetime import datetime
from pathlib import Path

from bench.figures import COUNT, Figure, rounds, run_benchmark
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import ListDeploys
from tests.end_to_end.conftest import eventually, run_cluster
from tests.end_to_end.load import TWO_CLIENTS, generate_load
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

LIMIT_S = 10.0
WATCH_S = 60
ROLLBACK = Figure(
    "the automatic rollback of a release that fails 30 % of 50 requests a second, from going live",
    "s",
    is_headline=True,
)
ROLLBACK_WITHOUT_STANDBY = Figure(
    "the automatic rollback of a release that fails 30 % of its requests, with `standby = false`",
    "s",
)
SLOW_ROLLBACKS = Figure(
    f"automatic rollbacks for failed requests that take over {LIMIT_S:g} s", COUNT, limit=0
)


def build_manifest(registry: str, fail_percent: int, number: int, *, standby: bool = True) -> str:
    """Return a distinct version for each `number`."""
    return f'''
service "web" {{
  image = "{registry}/web:v1"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"; watch = "{WATCH_S}s"; watch_errors = 5
  standby = {str(standby).lower()}
  env {{ ROUND = "{number}"; FAIL_PERCENT = "{fail_percent}" }}
  health {{ path = "/health"; interval = "1s"; deadline = "10s" }}
  route "app.example.com" {{}}
}}
'''


def parse_time(text: str) -> float:
    """Return the Unix time of an RFC 3339 timestamp."""
    return datetime.fromisoformat(text).timestamp()


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory, local_registry(Path(directory)) as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with run_cluster(Path(directory) / "dev", registry) as cluster:
            await cluster.deploy(build_manifest(registry, 0, 0))
            ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
            async with (
                generate_load(*ports, host="app.example.com", rate=50, clients=TWO_CLIENTS),
                cluster.client() as client,
            ):

                async def is_rolled_back() -> bool:
                    newest = (await client.call(ListDeploys(limit=1))).deploys[0]
                    return newest.origin.kind == "watch" and newest.outcome == "deployed"

                async def time_rollback(manifest: str) -> float:
                    await cluster.deploy(manifest)
                    (watch,) = (await client.call(ShowStatus())).watches
                    await eventually(is_rolled_back)
                    rollback = (await client.call(ListDeploys(limit=1))).deploys[0]
                    switched_at = parse_time(watch.until) - WATCH_S
                    return parse_time(rollback.started_at) + rollback.elapsed - switched_at

                for number in rounds():
                    for figure, standby in ((ROLLBACK, True), (ROLLBACK_WITHOUT_STANDBY, False)):
                        manifest = build_manifest(registry, 30, number + 1, standby=standby)
                        elapsed_s = await time_rollback(manifest)
                        figure.record(elapsed_s)
                        SLOW_ROLLBACKS.record_count(int(elapsed_s > LIMIT_S), among=1)


if __name__ == "__main__":
    run_benchmark(main)
