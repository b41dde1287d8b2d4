"""The cluster's own images are resolved from the replicated state, and their names are never sent
to a registry.
"""

from __future__ import annotations

import pytest

from reconciler.errors import NotFound
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.fsm import commands as c
from tests.api.cluster import ApiTestCluster


async def test_only_external_images_are_looked_up_in_registries() -> None:
    cluster = ApiTestCluster(format=3)
    await cluster.start(1)
    external_lookups: list[str] = []

    async def resolve(image: str, _auth: str | None) -> str:
        external_lookups.append(image)
        return "sha256:outside"

    async def list_tags(image: str, _auth: str | None) -> list[str]:
        external_lookups.append(image)
        return ["9"]

    try:
        ledger = cluster.nodes[0].ledger
        for tag in ("v1", "v2"):
            await ledger.propose_command(
                c.PushImage(
                    repository="web",
                    tag=tag,
                    digest=f"sha256:{tag}",
                    size_bytes=1,
                    nodes=("node-1",),
                )
            )
        catalog = ImageCatalog(ledger, resolve, list_tags)
        assert await catalog.resolve_tag_to_digest("images.mill/web:v1", None) == "sha256:v1"
        assert await catalog.list_tags("images.mill/web:v1", None) == ["v1", "v2"]
        with pytest.raises(NotFound) as raised:
            await catalog.resolve_tag_to_digest("images.mill/web:v3", None)
        assert "web:v3 not found" in raised.value.what
        assert raised.value.hint == "use one of the available tags: v1, v2"
        assert external_lookups == []
        assert await catalog.resolve_tag_to_digest("nginx:1", None) == "sha256:outside"
        assert await catalog.list_tags("nginx:1", None) == ["9"]
        assert external_lookups == ["nginx:1", "nginx:1"]
    finally:
        await cluster.stop()
