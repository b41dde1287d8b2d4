"""Listing all tags of an image, however the registry paginates them."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.oci import registry
from tests.images.build import push_image, server_image
from tests.images.registry import PASSWORD, USER, local_registry

pytestmark = [pytest.mark.containers, pytest.mark.slow]


async def test_tag_list_follows_pagination_with_credentials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "TAGS_PER_PAGE", 1)
    with local_registry(tmp_path, password=True) as url:
        for tag in ("v1", "v2", "vbad"):
            push_image(url, "web", tag, server_image("v1"), (USER, PASSWORD))
        image = f"{url.removeprefix('http://')}/web:v1"
        assert sorted(await registry.list_tags(image, f"{USER}:{PASSWORD}")) == ["v1", "v2", "vbad"]
