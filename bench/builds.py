"""Compare a rebuild after one changed file with plain buildah.

Both build the same 12 steps with cached layers and export the image. A node also fetches the build
context from the cluster, sandboxes the build, and stores the image.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import structlog

from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.errors import NotFound
from reconciler.executor.builds.builder import BuildImageRequest, ImageBuilder, store_build_context
from reconciler.executor.containerd.cgroups import remove_cgroup
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.language.build_block import built_image_name
from reconciler.language.spec import ImageBuildSpec
from reconciler.net.netns import NodeNetworkLayout
from tests.executor.image_cluster import ImageCluster, containerd_daemons
from tests.images.busybox import find_busybox

REBUILD = Figure(
    "rebuilding an image of 12 steps after one changed file", "s", (Baseline("`buildah` by hand"),)
)
DOCKERFILE = "\n".join(
    (
        "FROM scratch",
        "COPY busybox /bin/busybox",
        "COPY busybox /bin/sh",
        "ENV PATH=/bin",
        *(f"RUN busybox echo {step} >/step-{step}" for step in range(6)),
        "COPY app /app",
        "RUN busybox cat /app",
        "",
    )
)


async def reject_digest_lookup(image: str, auth: str | None) -> str:
    """Fail the registry lookup: the benchmark uses no base image."""
    raise NotFound(image)


async def reject_tag_listing(image: str, auth: str | None) -> list[str]:
    """Fail the tag listing: the benchmark uses no base image."""
    raise NotFound(image)


async def time_mill_build(builder: ImageBuilder, app: Path) -> float:
    """Return the seconds from the build request until the cluster has stored the image."""
    context = LocalBuildContext(app, ["Dockerfile"])

    async def chunks() -> AsyncIterator[bytes]:
        for chunk in context.stream_chunks():
            yield chunk

    await store_build_context(builder.images, context.content_hash, chunks(), "bench")
    build_spec = ImageBuildSpec(content=context.content_hash)
    started_at = time.monotonic()
    async for step in builder.run_build(
        BuildImageRequest(
            term=1,
            deploy=context.content_hash,
            service="web",
            image=built_image_name(build_spec),
            build=build_spec,
        )
    ):
        last = step
    assert last.digest, last.error
    return time.monotonic() - started_at


async def time_buildah_build(work_dir: Path, app: Path) -> float:
    """Return the seconds that buildah takes for the same build, directly on the host."""
    store = ["buildah", f"--root={work_dir}/store", f"--runroot={work_dir}/run"]
    out = work_dir / "out"
    shutil.rmtree(out, ignore_errors=True)
    started_at = time.monotonic()
    for step in (
        [
            "bud",
            "--quiet",
            "--isolation=oci",
            "--runtime=runc",
            "--network=host",
            "--layers",
            "--force-rm",
            "--format=docker",
            "--tag=bench",
            str(app),
        ],
        ["push", "--quiet", "bench", f"oci:{out}"],
    ):
        await asyncio.to_thread(subprocess.run, [*store, *step], check=True, capture_output=True)
    return time.monotonic() - started_at


async def main() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        work_dir, tag = Path(name), f"b{os.urandom(3).hex()}"
        stack.callback(remove_cgroup, f"/mill-{tag}")
        stack.callback(subprocess.run, ["umount", "-q", f"{work_dir}/store/overlay"], check=False)
        app = work_dir / "app"
        app.mkdir()
        shutil.copy(find_busybox(), app / "busybox")
        (app / "Dockerfile").write_text(DOCKERFILE)
        cluster = ImageCluster(stack.enter_context(containerd_daemons(work_dir, 1)), "bench")
        try:
            await cluster.start()
            images = cluster.image_nodes["node-1"].images
            builder = ImageBuilder(
                images,
                ImageCatalog(images.ledger, reject_digest_lookup, reject_tag_listing),
                NodeNetworkLayout(tag, "node-1", 1),
                work_dir / "builds",
                f"/mill-{tag}",
                bytes(32),
            )
            stack.callback(builder.clean_up_previous_process_files)

            async def time_builds(version: str) -> tuple[float, float]:
                (app / "app").write_text(f"version {version}\n")
                return await time_mill_build(builder, app), await time_buildah_build(work_dir, app)

            await time_builds("that fills the caches")
            for number in rounds():
                REBUILD.record(*await time_builds(str(number)))
            await builder.close()
        finally:
            await cluster.stop()


if __name__ == "__main__":
    run_benchmark(main)
