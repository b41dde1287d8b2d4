"""The API calls for the images that were pushed to the cluster."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Query, Route
from reconciler.api.types.images import PruneImagesResponse
from reconciler.api.types.rows import ImageList


class ListImages(Call[ImageList], frozen=True):
    """List the images pushed to the cluster, newest first."""

    route = Route("GET", "/v1/images", role="read")


class PruneImages(Call[PruneImagesResponse], frozen=True):
    """Remove the images that no container and no retained revision needs."""

    route = Route("POST", "/v1/images/prune", role="admin")
    all: Annotated[bool, Query("Also remove the newest tags of pushed images")] = False
    build_cache: Annotated[bool, Query("Also remove the build cache of idle nodes")] = False
