from __future__ import annotations

from tests.executor.image_cluster import ImageCluster
from tests.images.build import BuiltTestImage


async def is_stored_on(cluster: ImageCluster, node: str, test_image: BuiltTestImage) -> bool:
    """Return True if the image's manifest and all its blobs are stored on `node`."""
    store = cluster.image_nodes[node].images.store
    return all(
        [
            await store.get_manifest(test_image.digest) is not None,
            *[
                await store.protect_blob_from_gc("x", digest) is not None
                for digest in test_image.blobs
            ],
        ]
    )
