"""What keeps `make test` short: of the points of a story it tries some, where `make soak` tries
all; and who waits for long looks less often."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TypeVar

T = TypeVar("T")
ALL = bool(os.environ.get("MILL_EVERY_POINT"))


def some(points: Sequence[T], of: int, begin: int = 0) -> Sequence[T]:
    """Each `of`th point. Stories that are alike begin at different ones, and share them out."""
    return points if ALL else points[begin % of::of]


def pause_s(waited_s: float) -> float:
    """Until the next look for a fact. Each costs the machine, which all tests share."""
    return min(max(0.03, waited_s / 10), 0.5)
