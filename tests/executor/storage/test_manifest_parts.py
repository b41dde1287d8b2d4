"""The limits on the number of manifests and layers that an image index lists."""

from __future__ import annotations

import json

import pytest

from reconciler.executor.storage.image_manifests import MAX_INDEX_ENTRIES, list_manifest_parts
from reconciler.oci.image import MAX_ARTIFACT_LAYERS, UnusableImageError
from reconciler.oci.registry import RawManifest


def make_index(media_type: str, count: int) -> RawManifest:
    entries = [
        {"mediaType": media_type, "digest": f"sha256:{number:064x}", "size": 1}
        for number in range(count)
    ]
    body = json.dumps({"schemaVersion": 2, "manifests": entries}).encode()
    return RawManifest("application/vnd.oci.image.index.v1+json", f"sha256:{'f' * 64}", body)


@pytest.mark.parametrize(
    ("kind", "media_type", "limit"),
    [
        ("manifests", "application/vnd.oci.image.manifest.v1+json", MAX_INDEX_ENTRIES),
        ("layers", "application/vnd.oci.image.layer.v1.tar+gzip", MAX_ARTIFACT_LAYERS),
    ],
)
def test_oversized_index_reports_the_limit_that_it_exceeds(
    kind: str, media_type: str, limit: int
) -> None:
    parts = list_manifest_parts(make_index(media_type, limit))
    assert len(parts.manifests + parts.blobs) == limit
    with pytest.raises(
        UnusableImageError, match=f"lists {limit + 1} {kind}, which exceeds the limit of {limit}$"
    ):
        list_manifest_parts(make_index(media_type, limit + 1))
