"""Failed work makes a node suspect only if most nodes do not share the failure."""

from __future__ import annotations

import pytest

from reconciler.executor.leader.suspect_nodes import FailedWorkTracker
from reconciler.util.clock import FakeClock

WORK = {"p": "an image", "q": "another image", "s": ("a spec", "an image")}


@pytest.mark.parametrize(
    ("node_count", "results", "suspects"),
    [
        (2, "1-p 2+p", "1"),
        (3, "1-p 3+p", "1"),
        (3, "1-p 2-p 3+p", ""),
        (3, "1-s 2-s 3+s", ""),
        (3, "1-p 3+p 2-p", ""),
        (3, "1-p 3+p 2-p 3+p", ""),
        (3, "1-p 2-q 3+p 3+q", ""),
        (3, "1-p 2-s 3+p 3+s", "12"),
        (3, "1-p 2-p 3+p 1-q 3+q", "1"),
        (5, "1-p 2-p 3+p", "12"),
    ],
)
def test_only_a_minority_becomes_suspect(node_count: int, results: str, suspects: str) -> None:
    """Each result is a node, `-` for a failure or `+` for a success, and a key of WORK."""
    tracker = FailedWorkTracker(FakeClock(), lambda: node_count)
    for node, outcome, work in map(tuple, results.split()):
        if outcome == "-":
            tracker.record_failure(WORK[work], node, "503")
        else:
            tracker.record_success(WORK[work], node)
    assert "".join(filter(tracker.find_confirmed_failure, "12345")) == suspects
