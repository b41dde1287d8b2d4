"""A node prunes only items that were unused in two consecutive checks."""

from __future__ import annotations

from reconciler.executor.agent.container_runtime import UnusedResourceTracker


def test_item_unused_in_only_one_check_is_kept() -> None:
    tracker = UnusedResourceTracker()
    assert tracker.filter_unused_for_long_enough({"just-ordered", "old"}) == []
    assert tracker.filter_unused_for_long_enough({"old"}) == ["old"]


def test_item_used_between_checks_is_kept() -> None:
    tracker = UnusedResourceTracker()
    tracker.filter_unused_for_long_enough({"a"})
    tracker.filter_unused_for_long_enough(set())
    assert tracker.filter_unused_for_long_enough({"a"}) == []
