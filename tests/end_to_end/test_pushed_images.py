"""Images pushed to the cluster with a registry client: deploy, replication and pruning."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.images import ListImages, PruneImages
from reconciler.api.calls.services import ShowService
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.rows import ImageRow
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.skopeo import push_with_skopeo
from tests.images.build import server_image

pytestmark = [
    pytest.mark.containers,
    pytest.mark.timeout(300),
    pytest.mark.skipif(shutil.which("skopeo") is None, reason="needs skopeo"),
    pytest.mark.slow,
]

APP = """service "web" {
  image = "images.mill/team/web:v1"
  port = 3000; per_node = true; cpu = 0.1; memory = "64M"
  health { path = "/health"; interval = "1s" }
}"""


async def find_pushed_image(cluster: EndToEndCluster, node: str) -> ImageRow | None:
    async with cluster.client(node) as client:
        return next(
            (row for row in (await client.call(ListImages())).images if row.tag == "v1"), None
        )


async def test_pushed_image_runs_on_all_nodes_and_survives_loss_of_a_replica(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    test_image, token = server_image("v1"), cluster.bootstrap.token
    await push_with_skopeo(cluster, test_image, tmp_path / "web", "node-2")
    row = await find_pushed_image(cluster, "node-1")
    assert row is not None
    assert (row.name, row.digest) == ("team/web", test_image.digest)
    steps = await cluster.deploy(APP)
    assert steps[-1][1].outcome == "deployed"
    async with cluster.client() as client:
        assert len((await client.call(ShowService("web"))).allocations) == 3, (
            "one never got the push"
        )

    async def replica_nodes() -> tuple[str, ...]:
        current = await find_pushed_image(cluster, "node-1")
        return current.nodes if current else ()

    async def is_replicated() -> bool:
        return len(await replica_nodes()) == 2

    # A node with a replica dies while it receives another image.
    await eventually(is_replicated)
    victim, survivor = await replica_nodes()
    half_sent = asyncio.Event()

    async def stalled_body() -> AsyncIterator[bytes]:
        yield b"x" * 2_000_000
        half_sent.set()
        await asyncio.Event().wait()

    async with httpx.AsyncClient(
        base_url=cluster.dev.api_url(victim), auth=("ci", token), trust_env=False
    ) as client:
        upload = await client.post("/v2/other/blobs/uploads/")
        sending = asyncio.create_task(
            client.patch(upload.headers["location"], content=stalled_body())
        )
        await half_sent.wait()
        await cluster.dev.kill_node(victim)
        sending.cancel()
        await asyncio.wait({sending})

    async def is_replicated_again() -> bool:
        try:
            current = await find_pushed_image(cluster, survivor)
        except RequestRejectedError:  # the victim was the leader, and there is no new one yet
            return False
        return current is not None and len(current.nodes) == 2 and victim not in current.nodes

    await eventually(is_replicated_again, 120.0)
    async with cluster.client(survivor) as client:
        names = {row.name for row in (await client.call(ListImages())).images}
    assert "team/web" in names
    assert "other" not in names, "the upload was incomplete"


async def test_prune_via_follower_frees_disk_and_keeps_running_images(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    unused = server_image("pruned")
    await push_with_skopeo(cluster, unused, tmp_path / "unused", tag="unused")
    await push_with_skopeo(cluster, server_image("v1"), tmp_path / "running", tag="running")
    steps = await cluster.deploy(APP.replace("web:v1", "web:running"))
    assert steps[-1][1].outcome == "deployed"
    manifest = f"containerd/root/*/blobs/{unused.digest.replace(':', '/')}"
    assert any(cluster.dev.data_dir.glob(manifest))
    leader = await cluster.leader()
    async with cluster.client(next(n for n in cluster.dev.node_names if n != leader)) as client:
        assert "unused" not in [image.tag for image in (await client.call(PruneImages())).images]
        response = await client.call(PruneImages(all=True))
        tags = [row.tag for row in (await client.call(ListImages())).images]
    assert "unused" in [image.tag for image in response.images]
    assert [node.error for node in response.nodes] == ["", "", ""]
    assert ("running" in tags, "unused" in tags) == (True, False)
    assert not any(cluster.dev.data_dir.glob(manifest))
