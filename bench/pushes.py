"""An image of 200 MB is pushed by skopeo, beside docker-registry taking the same: `python -m
bench.pushes`. Seconds until the answer, and processor time of whoever takes it: the latter says the
same on a machine that has other work.

The second node of mill lives in the same process as the first, so that its copy costs more than on
a machine of its own.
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

from bench.logs import cpu_s
from reconciler.executor.containerd.daemon import running_daemon
from tests.api.cluster import TOKENS
from tests.executor.pushed import PushedTo, daemons
from tests.images.build import as_folder, digest_of, image
from tests.images.registry import local_registry

ROUNDS = 3
LAYERS, LAYER_BYTES = 4, 50_000_000


async def push(folder: Path, where: str) -> float:
    """Seconds until skopeo has its answer."""
    begun = time.monotonic()
    await asyncio.to_thread(subprocess.run, [
        "skopeo", "copy", "--quiet", "--dest-tls-verify=false",
        f"--dest-creds=bench:{TOKENS['admin']}", f"oci:{folder}:v1", f"docker://{where}/big:v1"],
        check=True)
    return time.monotonic() - begun


async def to_mill(folder: Path, source: Path, nodes: int) -> tuple[float, float, float]:
    """To a new cluster of so many nodes: until the answer, and until there is a second copy; and
    the processor time until the answer."""
    with daemons(folder, nodes) as found:
        cluster = PushedTo(found, "bench")
        try:
            await cluster.start()
            # A node of this bench lives in its own process.
            working = [os.getpid(), *filter(None, map(running_daemon, found))]
            begun, before = time.monotonic(), sum(map(cpu_s, working))
            took = await push(source, cluster.nodes[0].url.removeprefix("http://"))
            worked = sum(map(cpu_s, working)) - before
            if nodes > 1:
                (digest,) = cluster.state.images
                await cluster.copied(digest)
            return took, time.monotonic() - begun, worked
        finally:
            await cluster.stop()


async def main() -> None:
    """Print medians and their ratio within this run."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    took: dict[str, list[float]] = {
        "docker-registry": [], "mill, one node": [], "mill, two nodes": [], "both copies": []}
    worked: list[tuple[float, float]] = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            data = [os.urandom(LAYER_BYTES) for _ in range(LAYERS)]
            as_folder(image([(one, digest_of(one)) for one in data], {}), folder / "image")
            with local_registry(folder / "registry") as url:
                took["docker-registry"].append(
                    await push(folder / "image", url.removeprefix("http://")))
                pushed = resource.getrusage(resource.RUSAGE_CHILDREN)
            ended = resource.getrusage(resource.RUSAGE_CHILDREN)  # the registry, which is one more
            answered, _, ours = await to_mill(folder / "1", folder / "image", 1)
            took["mill, one node"].append(answered)
            worked.append((ours, ended.ru_utime + ended.ru_stime - pushed.ru_utime
                           - pushed.ru_stime))
            answered, copied, _ = await to_mill(folder / "2", folder / "image", 2)
            took["mill, two nodes"].append(answered)
            took["both copies"].append(copied)
    floor = statistics.median(took["docker-registry"])
    for what, seconds in took.items():
        middle = statistics.median(seconds)
        print(f"{what:18} {middle:6.1f} s ({min(seconds):.1f}-{max(seconds):.1f}), "
              f"{middle / floor:.2f} times")
    ours, theirs = (statistics.median(one) for one in zip(*worked, strict=True))
    print(f"processor time: mill, one node {ours:.2f} s, docker-registry {theirs:.2f} s: "
          f"{ours / theirs:.2f} times")


if __name__ == "__main__":
    asyncio.run(main())
