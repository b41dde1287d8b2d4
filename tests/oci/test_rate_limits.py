"""A registry that responds with 429 and no Retry-After, as ECR Public does."""

from __future__ import annotations

import pytest

from reconciler.oci.registry import RegistryClient, resolve_image_digest
from reconciler.oci.registry_session import ImagePullError
from tests.images.build import build_image
from tests.images.fake_registry import serve_fake_registry

IMAGE = build_image([], {}, "amd64")


async def test_brief_429_is_waited_out_by_a_lookup_and_a_download() -> None:
    notices: list[str] = []
    with serve_fake_registry() as registry:
        registry.add_image("v1", IMAGE)
        name, config = f"{registry.host}/web:v1", next(iter(IMAGE.blobs))
        registry.statuses["/manifests/v1"] = [429, 429]
        registry.statuses[f"/blobs/{config}"] = [429, 429]
        assert await resolve_image_digest(name, None) == IMAGE.digest
        async with RegistryClient(name, None, notify=notices.append) as client:
            assert await client.fetch_small_blob(config) == IMAGE.blobs[config]
    assert len(notices) == 1
    assert notices[0].endswith("before retrying 127.0.0.1 (too many requests)")


async def test_lasting_429_fails_within_the_budget_and_may_be_retried() -> None:
    with serve_fake_registry() as registry:
        registry.add_image("v1", IMAGE)
        registry.statuses["/manifests/v1"] = [429] * 9
        async with RegistryClient(f"{registry.host}/web:v1", None, retry_budget_s=1.5) as client:
            with pytest.raises(ImagePullError, match="too many requests") as raised:
                await client.resolve_digest("v1")
    assert raised.value.rate_limited
    assert not raised.value.final
