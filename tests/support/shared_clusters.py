"""Keep a shared cluster up only while tests use it, because idle nodes use processor time too."""

from __future__ import annotations

import pytest

FIXTURE = "shared_cluster"


def _uses_shared_cluster(item: pytest.Item) -> bool:
    return FIXTURE in getattr(item, "fixturenames", ())


def run_shared_cluster_tests_last(items: list[pytest.Item]) -> None:
    """Move the tests that use a shared cluster to the end, in their order."""
    items.sort(key=_uses_shared_cluster)


def is_shared_cluster_needed_later(test: pytest.Item) -> bool:
    """Return whether a later test uses the shared cluster of this test's directory."""
    items = test.session.items
    return any(
        _uses_shared_cluster(item) and item.path.parent == test.path.parent
        for item in items[items.index(test) + 1 :]
    )
