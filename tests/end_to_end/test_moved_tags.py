"""Some rows of `tests/side_effects`, on real containers and with a real registry."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.services import ShowService
from reconciler.api.calls.sources import AddSource, RemoveSource, ShowSource
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.git.git_fixtures import GitWorkTree
from tests.images.build import push_image, server_image

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

APP = """variables { name = "sandbox" }
service "web" {
  image = "REG/moving:1"; port = 3000; replicas = %d; cpu = 0.1; memory = "%dM"
  health { path = "/health"; interval = "1s" }
  route "${var.name}.example.com" { }
}"""


async def test_hotfix_keeps_variables_and_moves_an_image_only_with_new_containers(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    registry, repository = f"http://{cluster.registry}", GitWorkTree(tmp_path / "app")
    push_image(registry, "moving", "1", server_image("old"))
    repository.commit({"app.mill": APP.replace("REG", cluster.registry) % (1, 64)})
    async with cluster.client() as client, httpx.AsyncClient(trust_env=False) as browser:

        async def is_synced() -> bool:
            return (await client.call(ShowSource("app"))).applied == repository.head()

        async def list_allocs() -> set[str]:
            return {alloc.id for alloc in (await client.call(ShowService("web"))).allocations}

        async def fetch_page() -> str:
            url = f"http://127.0.0.1:{cluster.http_port()}/"
            return (await browser.get(url, headers={"host": "live.example.com"})).text

        url = f"file://{repository.directory}"
        await client.call(
            AddSource(AddSourceRequest(name="app", url=url, variables={"name": "live"}))
        )
        await eventually(is_synced)
        first = await list_allocs()
        push_image(registry, "moving", "1", server_image("new"))

        await cluster.deploy(APP % (2, 64), wait=True)
        assert first < await list_allocs()
        assert "version=old" in await fetch_page()

        assert "has moved" in str(await cluster.deploy(APP % (2, 80), wait=True))
        assert "version=new" in await fetch_page()
        await client.call(RemoveSource("app", prune=True))
