"""Sampling of fault injection points: `make test` uses a subset, and `make soak` all of them."""

from __future__ import annotations

import os
from collections.abc import Sequence

TEST_EVERY_POINT = bool(os.environ.get("MILL_EVERY_POINT"))


def sample_points[T](points: Sequence[T], stride: int, offset: int = 0) -> Sequence[T]:
    """Return every `stride`-th point. Similar scenarios use different offsets, to cover more points
    together.
    """
    return points if TEST_EVERY_POINT else points[offset % stride :: stride]
