"""When a contained failure is reported, and when it ends."""

from __future__ import annotations

import asyncio

import pytest

from reconciler.errors import Conflict, Unavailable
from reconciler.util.clock import FakeClock
from reconciler.util.containment import (
    MAX_QUIET_S,
    MIN_ORDINARY_ERROR_S,
    MIN_QUIET_S,
    FailureTracker,
    SupervisedLoop,
    contain,
    map_contained,
    supervise,
)
from tests.support.wait import wait_until


def fail(tracker: FailureTracker, error: Exception, *, is_retried: bool = True) -> None:
    with tracker.track("loop backups"), contain("volume", "db", is_retried=is_retried):
        raise error


def test_item_fails_alone_until_it_succeeds() -> None:
    tracker = FailureTracker(FakeClock())
    with tracker.track("loop backups"):
        assert map_contained("volume", ["1", "secret-text", "3"], int) == (1, 3)
        (failure,) = tracker.list_failures()
        assert failure[:3] == ("loop backups", "volume", "secret-text")
        assert failure.reason.startswith("unexpected ValueError in ")
        assert "secret-text" not in failure.reason  # as the exception's own text would have it
        map_contained("volume", ["secret-text"], str)
    assert tracker.list_failures() == []


def test_exception_is_raised_if_nothing_would_report_it() -> None:
    with pytest.raises(ValueError, match="invalid literal"):
        map_contained("volume", ["db"], int)


def test_failure_ends_once_it_stops_recurring_unless_it_is_not_retried() -> None:
    tracker = FailureTracker(clock := FakeClock())
    for _ in range(3):
        fail(tracker, KeyError())
        clock.advance(1)
    assert tracker.list_failures()
    clock.advance(MIN_QUIET_S)
    assert tracker.list_failures() == []
    fail(tracker, KeyError(), is_retried=False)
    clock.advance(2 * MAX_QUIET_S)
    assert tracker.list_failures()


@pytest.mark.parametrize(
    ("error", "is_reported"), [(Conflict("x"), True), (Unavailable("x"), False)]
)
def test_ordinary_error_is_reported_only_if_it_lasts_and_has_no_alarm_of_its_own(
    error: Exception, is_reported: bool
) -> None:
    tracker = FailureTracker(clock := FakeClock())
    for _ in range(int(MIN_ORDINARY_ERROR_S) + 1):
        assert tracker.list_failures() == []
        fail(tracker, error)
        clock.advance(1)
    assert bool(tracker.list_failures()) == is_reported


async def test_failing_loop_is_restarted_and_reported_until_it_is_cancelled() -> None:
    async def run() -> None:
        raise ExceptionGroup("from a task group", [OSError(28, "No space left on device")])

    tracker = FailureTracker(FakeClock())
    task = asyncio.create_task(supervise(SupervisedLoop("trim", run, True), tracker, 0))
    await wait_until(tracker.list_failures)
    assert tracker.list_failures()[0][:4] == ("loop trim", "", "", "No space left on device")
    task.cancel()
    await asyncio.wait([task])
    assert tracker.list_failures() == []
