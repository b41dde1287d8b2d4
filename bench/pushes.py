"""Compare pushing a 100 MB image to mill and to docker-registry.

The time ends when skopeo gets its response. mill's second node runs in the same process as the
first, so replication costs more than it would on a separate machine.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import structlog

from bench.figures import Baseline, Figure, rounds, run_benchmark
from tests.api.cluster import TOKENS
from tests.executor.image_cluster import ImageCluster, containerd_daemons
from tests.images.build import build_image, digest_of, write_oci_layout
from tests.images.registry import local_registry

LAYERS, LAYER_BYTES = 4, 25_000_000
PUSH = Figure(
    "pushing a 100 MB image to a cluster of two nodes",
    "s",
    (Baseline("Debian's `docker-registry`"),),
)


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


async def measure_round(image_dir: Path, cluster: ImageCluster, registry: str) -> None:
    layers = [os.urandom(LAYER_BYTES) for _ in range(LAYERS)]
    write_oci_layout(build_image([(item, digest_of(item)) for item in layers], {}), image_dir)
    registry_s = await time_skopeo_push(image_dir, registry)
    earlier = set(cluster.state.images)
    mill_s = await time_skopeo_push(image_dir, cluster.nodes[0].url.removeprefix("http://"))
    PUSH.record(mill_s, registry_s)
    (digest,) = set(cluster.state.images) - earlier
    await cluster.wait_for_replication(digest)
    shutil.rmtree(image_dir)


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with (
        tempfile.TemporaryDirectory() as name,
        local_registry(Path(name, "registry")) as url,
        containerd_daemons(Path(name), 2) as daemon_dirs,
    ):
        cluster = ImageCluster(daemon_dirs, "bench")
        try:
            await cluster.start()
            for _ in rounds():
                await measure_round(Path(name, "image"), cluster, url.removeprefix("http://"))
        finally:
            await cluster.stop()


if __name__ == "__main__":
    run_benchmark(main)
