"""Count failed requests while crashing deploys are reverted: `python -m bench.reverts [N]`.

Each version passes its health checks and exits 1.6 s after it starts, and the watch reverts it. A
request that was in flight at the crash and cannot be retried is that version's fault. Any other
failed request counts against mill.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import tempfile
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, publish
from tests.end_to_end.conftest import eventually, run_cluster
from tests.end_to_end.load import generate_load
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

ROUNDS = 20
CONTAINER_CRASH_ERROR = "connection termination"


def build_manifest(registry: str, number: int, *, crashes: bool) -> str:
    """Return a distinct version for each `number`; with `crashes`, one that exits after
    its start.
    """
    extra = 'EXIT_AFTER_MS = "1600"' if crashes else ""
    return f'''
service "web" {{
  image = "{registry}/web:{"v2" if crashes else "v1"}"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"; watch = "1m"
  env {{ ROUND = "{number}"; {extra} }}
  health {{ path = "/health"; interval = "1s"; deadline = "10s" }}
  route "app.example.com" {{}}
}}
'''


async def main(rounds: int) -> int:
    """Return 1 if a request failed for a reason other than a container's crash."""
    with tempfile.TemporaryDirectory() as temp_dir, local_registry(Path(temp_dir)) as url:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with run_cluster(Path(temp_dir) / "dev", registry) as cluster:
            await cluster.deploy(build_manifest(registry, 0, crashes=False))
            ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
            durations = []
            async with (
                generate_load(*ports, host="app.example.com") as traffic,
                cluster.client() as client,
            ):
                for number in range(1, rounds + 1):
                    await cluster.deploy(build_manifest(registry, number, crashes=True))

                    async def is_reverted() -> bool:
                        newest = (await client.deploys(limit=1)).deploys[0]
                        return newest.origin.kind == "watch" and newest.outcome == "deployed"

                    await eventually(is_reverted)
                    durations.append((await client.deploys(limit=1)).deploys[0].elapsed)
            crash_failures = [
                failure for failure in traffic.failures if CONTAINER_CRASH_ERROR in failure
            ]
            mill_failures = [
                failure for failure in traffic.failures if CONTAINER_CRASH_ERROR not in failure
            ]
            print(
                f"{rounds} reverts, each over in {statistics.median(durations):.1f} s; "
                f"{traffic.sent} requests at {traffic.rate:.0f}/s: {len(mill_failures)} failed, "
                f"{len(crash_failures)} were cut off by the versions themselves"
            )
            for failure in mill_failures[:5]:
                print(f"  {failure}")
            publish(
                Figure(
                    f"requests that fail while {rounds} crashing versions are rolled back, besides "
                    "those that a crashing container was answering",
                    f"{len(mill_failures)} of {traffic.sent:,}",
                    target="0",
                )
            )
            return 1 if mill_failures else 0


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS)))
