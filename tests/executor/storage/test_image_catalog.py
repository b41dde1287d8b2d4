"""The cluster's own images are resolved from the replicated state, and their names are never sent
to a registry.
"""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from reconciler.errors import NotFound
from reconciler.executor.storage import image_push
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.fsm import commands as c
from reconciler.oci import registry as registry_client
from reconciler.oci.registry_session import ImagePullError
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster, running_cluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.registry import PASSWORD, USER, local_registry


async def test_only_external_images_are_looked_up_in_registries() -> None:
    cluster = ApiTestCluster()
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


async def test_tag_is_resolved_at_its_registry_and_else_at_a_mirror(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cached, newer = (
        build_image([build_layer([LayerFile(name, b"")])], {"Volumes": {f"/{name}": {}}})
        for name in ("cached", "newer")
    )
    login = f"{USER}:{PASSWORD}"
    async with running_cluster(1, format=FORMAT) as cluster:
        ledger = cluster.nodes[0].ledger
        catalog = ImageCatalog(
            ledger, registry_client.resolve_image_digest, registry_client.list_tags
        )
        with local_registry(tmp_path / "mirror") as mirror:
            with local_registry(tmp_path / "registry", password=True) as url:
                host = url.removeprefix("http://")
                push_image(mirror, "web", "v1", cached)
                for tag in ("v1", "v2"):
                    push_image(url, "web", tag, newer, (USER, PASSWORD))
                await ledger.propose_command(c.SetRegistryMirrors(host, (mirror,)))
                assert await catalog.resolve_tag_to_digest(f"{host}/web:v1", login) == newer.digest
                assert await catalog.resolve_tag_to_digest(f"{host}/web:v1", None) == cached.digest
                assert await catalog.resolve_tag_to_digest(f"{host}/web:v2", login) == newer.digest
                assert sorted(await catalog.list_tags(f"{host}/web", login)) == ["v1", "v2"]
                with pytest.raises(ImagePullError, match=r"not found at .*; the mirror .* failed"):
                    await catalog.resolve_tag_to_digest(f"{host}/web:v3", login)

                with (
                    socket.create_server(("127.0.0.1", 0)) as silent,
                    monkeypatch.context() as patch,
                ):
                    patch.setattr(image_push, "MIRROR_LOOKUP_TIMEOUT_S", 0.1)
                    silent_url = f"http://127.0.0.1:{silent.getsockname()[1]}"
                    await ledger.propose_command(c.SetRegistryMirrors(host, (silent_url,)))
                    digest = await catalog.resolve_tag_to_digest(f"{host}/web:v1", login)
                    # The HTTP client's own, longer timeout would say "is not responding".
                    with pytest.raises(ImagePullError, match=f"{silent_url} failed: timed out"):
                        await catalog.resolve_tag_to_digest(f"{host}/web:v3", login)
                assert digest == newer.digest

            await ledger.propose_command(c.SetRegistryMirrors(host, (silent_url, mirror)))
            assert await catalog.list_tags(f"{host}/web", login) == ["v1"]
            assert await catalog.declared_volumes(f"{host}/web", cached.digest, login) == (
                "/cached",
            )
