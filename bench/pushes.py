"""Compare pushing a 200 MB image to mill and to docker-registry: `python -m bench.pushes`.

Measures the time until skopeo gets its response, and the receiver's CPU time, which is stable on a
busy machine. mill's second node runs in the same process as the first, so replication costs more
than it would on a separate machine.
"""

from __future__ import annotations

import asyncio
import logging
import os
import resource
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import structlog

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from bench.logs import cpu_s
from reconciler.executor.containerd.daemon import find_daemon_pid
from tests.api.cluster import TOKENS
from tests.executor.image_cluster import ImageCluster, containerd_daemons
from tests.images.build import build_image, digest_of, write_oci_layout
from tests.images.registry import local_registry

ROUNDS = 3
LAYERS, LAYER_BYTES = 4, 50_000_000


async def time_skopeo_push(directory: Path, registry: str) -> float:
    """Push the image with skopeo and return the seconds that it took."""
    started_at = time.monotonic()
    await asyncio.to_thread(
        subprocess.run,
        [
            "skopeo",
            "copy",
            "--quiet",
            "--dest-tls-verify=false",
            f"--dest-creds=bench:{TOKENS['admin']}",
            f"oci:{directory}:v1",
            f"docker://{registry}/big:v1",
        ],
        check=True,
    )
    return time.monotonic() - started_at


async def time_push_to_mill(
    directory: Path, source: Path, nodes: int
) -> tuple[float, float, float]:
    """Push to a new cluster of `nodes` nodes.

    Returns the seconds until the response, the seconds until a second copy exists, and the CPU
    seconds until the response.
    """
    with containerd_daemons(directory, nodes) as daemon_dirs:
        cluster = ImageCluster(daemon_dirs, "bench")
        try:
            await cluster.start()
            # The nodes run in this process.
            pids = [os.getpid(), *filter(None, map(find_daemon_pid, daemon_dirs))]
            started_at, before = time.monotonic(), sum(map(cpu_s, pids))
            elapsed_s = await time_skopeo_push(source, cluster.nodes[0].url.removeprefix("http://"))
            cpu_used_s = sum(map(cpu_s, pids)) - before
            if nodes > 1:
                (digest,) = cluster.state.images
                await cluster.wait_for_replication(digest)
            return elapsed_s, time.monotonic() - started_at, cpu_used_s
        finally:
            await cluster.stop()


async def main() -> None:
    """Print medians and their ratio within this run."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    durations: dict[str, list[float]] = {
        "docker-registry": [],
        "mill, one node": [],
        "mill, two nodes": [],
        "both copies": [],
    }
    cpu_samples: list[tuple[float, float]] = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            data = [os.urandom(LAYER_BYTES) for _ in range(LAYERS)]
            write_oci_layout(
                build_image([(item, digest_of(item)) for item in data], {}), directory / "image"
            )
            with local_registry(directory / "registry") as url:
                durations["docker-registry"].append(
                    await time_skopeo_push(directory / "image", url.removeprefix("http://"))
                )
                pushed = resource.getrusage(resource.RUSAGE_CHILDREN)
            # Now includes the registry, which has exited.
            ended = resource.getrusage(resource.RUSAGE_CHILDREN)
            response_s, _, mill_cpu_s = await time_push_to_mill(
                directory / "1", directory / "image", 1
            )
            durations["mill, one node"].append(response_s)
            cpu_samples.append(
                (mill_cpu_s, ended.ru_utime + ended.ru_stime - pushed.ru_utime - pushed.ru_stime)
            )
            response_s, copied, _ = await time_push_to_mill(directory / "2", directory / "image", 2)
            durations["mill, two nodes"].append(response_s)
            durations["both copies"].append(copied)
    baseline_s = statistics.median(durations["docker-registry"])
    for label, seconds in durations.items():
        median_s = statistics.median(seconds)
        print(
            f"{label:18} {median_s:6.1f} s ({min(seconds):.1f}-{max(seconds):.1f}), "
            f"{median_s / baseline_s:.2f} times"
        )
    mill_cpu_s, registry_cpu_s = (
        statistics.median(item) for item in zip(*cpu_samples, strict=True)
    )
    print(
        f"processor time: mill, one node {mill_cpu_s:.2f} s, docker-registry "
        f"{registry_cpu_s:.2f} s: {mill_cpu_s / registry_cpu_s:.2f} times"
    )
    for size in ("one node", "two nodes"):
        publish(
            compare_durations(
                f"pushing a 200 MB image to a cluster of {size}",
                durations[f"mill, {size}"],
                "Debian's `docker-registry`",
                durations["docker-registry"],
            )
        )


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(main())
