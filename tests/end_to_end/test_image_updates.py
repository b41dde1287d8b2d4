"""Newer tags of a followed image are committed to the branch and deployed from there."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.api.calls.services import ListServices
from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.git.git_fixtures import GitWorkTree, git
from tests.images.build import push_image, server_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]


async def test_newer_image_is_committed_and_deployed(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    url = f"http://{cluster.registry}"
    for tag in ("7", "8"):
        push_image(url, "followed", tag, server_image(tag))
    repository = GitWorkTree(tmp_path / "made")
    repository.commit(
        {
            "app.mill": f'''service "web" {{
  image  = "{cluster.registry}/followed:7"
  follow = "*"
  port   = 3000; cpu = 0.1; memory = "64M"
  health {{ path = "/health"; interval = "1s" }}
}}'''
        }
    )
    git(tmp_path, "clone", "-q", "--bare", "made", "app.git")
    bare = tmp_path / "app.git"
    async with cluster.client() as client:
        await client.call(AddSource(AddSourceRequest(name="app", url=f"file://{bare}")))

        async def runs_newer_image() -> bool:
            source, services = (
                await client.call(ShowSource("app")),
                (await client.call(ListServices())).services,
            )
            return (
                source.status == "synced"
                and source.applied == git(bare, "rev-parse", "main")
                and [service.image for service in services] == [f"{cluster.registry}/followed:8"]
            )

        await eventually(runs_newer_image)
        source = await client.call(ShowSource("app"))
        await client.call(RemoveSource("app", prune=True))
    assert git(bare, "show", "main:app.mill").splitlines()[1].endswith('/followed:8"')
    assert "web 7 → 8, committed as" in source.images
