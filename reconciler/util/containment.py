"""Contain failures: a bad item fails alone, a failed loop restarts, and both are reported.

`supervise` runs a loop, and `contain` wraps the work on one of its items. Both record into the
node's `FailureTracker`, whose failures become `internal` alarms.
"""

from __future__ import annotations

import asyncio
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

import msgspec
import structlog

from reconciler.errors import MillError, Unavailable
from reconciler.util.clock import Clock

log = structlog.get_logger()


MIN_REPEATS = 3
"""A loop, or an item with an ordinary error, is reported after this many failures."""
MIN_ORDINARY_ERROR_S = 60.0
"""A `MillError` is usually a lost race that a retry resolves, so it must also last this long."""
MIN_QUIET_S, MAX_QUIET_S = 30.0, 900.0
"""A failure ends if it does not recur within three times its longest interval, within these
limits. Nothing else ends the failure of a loop, or of an item that was removed."""
MAX_TRACKED_FAILURES = 1000
MAX_REASON_CHARS = 300
LOG_INTERVAL_S = 300.0
"""A failure that recurs every second must not fill the disk with tracebacks."""


class ContainedFailure(NamedTuple):
    """A failure in an `activity`, such as "loop backups". `kind` and `name` identify the item, and
    are empty if the whole activity failed.
    """

    activity: str
    kind: str
    name: str
    reason: str
    since_ms: int


class _FailureSeries(msgspec.Struct):
    failure: ContainedFailure
    first_s: float
    last_s: float
    count: int = 0
    longest_interval_s: float = 0.0
    is_lasting: bool = False
    is_retried: bool = True

    def has_ended(self, now_s: float) -> bool:
        quiet_s = 3 * self.longest_interval_s if self.count > 1 else MAX_QUIET_S
        return self.is_retried and now_s - self.last_s > min(max(quiet_s, MIN_QUIET_S), MAX_QUIET_S)


class FailureTracker:
    """The current failures of a node's loops and of their items."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._series: dict[tuple[str, str, str], _FailureSeries] = {}

    @contextmanager
    def track(self, activity: str) -> Iterator[None]:
        """Record the failures that `contain` catches in this block, and in tasks that it starts."""
        token = _scope.set((self, activity))
        try:
            yield
        finally:
            _scope.reset(token)

    def record(
        self, activity: str, kind: str, name: str, error: Exception, is_retried: bool = True
    ) -> None:
        now_s = self._clock.monotonic()
        key = (activity, kind, name)
        error = _first_error(error)
        series = self._series.get(key)
        if series is None or series.has_ended(now_s):
            self._prune()
            if len(self._series) >= MAX_TRACKED_FAILURES:
                return
            failure = ContainedFailure(*key, "", self._clock.wall_ms())
            series = self._series[key] = _FailureSeries(
                failure, now_s, now_s, is_lasting=not is_retried, is_retried=is_retried
            )
        series.failure = series.failure._replace(reason=describe_error(error))
        series.longest_interval_s = max(series.longest_interval_s, now_s - series.last_s)
        series.count = series.count + 1
        series.last_s = now_s
        if not isinstance(error, MillError):
            series.is_lasting |= bool(name) or series.count >= MIN_REPEATS
        elif not isinstance(error, Unavailable):  # a lost node or quorum has its own alarm
            series.is_lasting |= (
                series.count >= MIN_REPEATS and now_s - series.first_s >= MIN_ORDINARY_ERROR_S
            )

    def record_bug(self, activity: str, kind: str, name: str, error: Exception) -> None:
        """Log an exception that no lost race can explain, and report it at once."""
        self.record(activity, kind, name, error)
        if series := self._series.get((activity, kind, name)):
            series.is_lasting = True
        _log_failure(activity, f"{kind} {name}", error)

    def clear(self, activity: str, kind: str, name: str) -> None:
        if self._series:
            self._series.pop((activity, kind, name), None)

    def clear_activity(self, activity: str) -> None:
        self._series = {key: series for key, series in self._series.items() if key[0] != activity}

    def list_failures(self, *, only_lasting: bool = True) -> list[ContainedFailure]:
        """Return the current failures, oldest first."""
        self._prune()
        return [s.failure for s in self._series.values() if s.is_lasting or not only_lasting]

    def _prune(self) -> None:
        now_s = self._clock.monotonic()
        self._series = {key: s for key, s in self._series.items() if not s.has_ended(now_s)}


_scope: ContextVar[tuple[FailureTracker, str] | None] = ContextVar("failure_scope", default=None)


class contain:
    """Run a block for one item, such as `contain("volume", name)`, and record its exception as that
    item's failure instead of raising it. The item's next success ends the failure. If the block
    runs only when the item changes or is removed, pass `is_retried=False`: nothing else ends it.

    Outside `FailureTracker.track` nothing would report the exception, so it is raised.
    """

    __slots__ = ("_is_retried", "_kind", "_name", "has_failed")

    def __init__(self, kind: str, name: str, *, is_retried: bool = True) -> None:
        self._kind = kind
        self._name = name
        self._is_retried = is_retried
        self.has_failed = False

    def __enter__(self) -> contain:
        return self

    def __exit__(
        self, _type: object, error: BaseException | None, _traceback: TracebackType | None
    ) -> bool:
        if (scope := _scope.get()) is None:
            return False
        tracker, activity = scope
        if error is None:
            tracker.clear(activity, self._kind, self._name)
        elif isinstance(error, Exception):
            self.has_failed = True
            tracker.record(activity, self._kind, self._name, error, self._is_retried)
            _log_failure(activity, f"{self._kind} {self._name}".strip(), error)
        return self.has_failed


def map_contained[T](kind: str, names: Iterable[str], build: Callable[[str], T]) -> tuple[T, ...]:
    """Return `build(name)` for each name, without the items that fail."""
    results = []
    for name in names:
        with contain(kind, name):
            results.append(build(name))
    return tuple(results)


def call_contained[T](kind: str, name: str, build: Callable[[], T], fallback: T) -> T:
    """Return the result of `build`, or `fallback` if it fails."""
    with contain(kind, name):
        return build()
    return fallback


def list_contained[T](kind: str, name: str, produce: Callable[[], Iterable[T]]) -> list[T]:
    """Return the values that `produce` yields before it fails, if it does."""
    results: list[T] = []
    with contain(kind, name):
        results.extend(produce())
    return results


async def await_contained(kind: str, name: str, work: Awaitable[object]) -> None:
    """Await the work on one item, as one of several that run concurrently."""
    with contain(kind, name):
        await work


async def retry_contained(
    kind: str, name: str, run: Callable[[], Awaitable[object]], delay_s: float = 1.0
) -> None:
    """Run one item's long-lived task, and restart it after each failure until it returns."""
    while True:
        with contain(kind, name):
            await run()
            return
        await asyncio.sleep(delay_s)


def report_failure(kind: str, name: str, error: Exception) -> None:
    """Record an item's exception that the caller has already caught and logged."""
    if (scope := _scope.get()) is not None:
        scope[0].record(scope[1], kind, name, error)


class SupervisedLoop(msgspec.Struct, frozen=True):
    """A long-running loop of the leader or of a node. `run` must be able to start again after it
    has failed. `in_drill` says whether the loop may run in a recovery drill.
    """

    name: str
    run: Callable[[], Awaitable[object]]
    in_drill: bool


async def supervise(loop: SupervisedLoop, tracker: FailureTracker, delay_s: float = 1.0) -> None:
    """Run a loop until it returns or is cancelled, and restart it `delay_s` after each failure."""
    activity = f"loop {loop.name}"
    try:
        with tracker.track(activity):
            await retry_contained("", "", loop.run, delay_s)
    finally:
        tracker.clear_activity(activity)


def describe_error(error: Exception) -> str:
    """Describe an exception for an alarm. The text of an unexpected one may quote a secret, so only
    its type and origin are given.
    """
    error = _first_error(error)
    if isinstance(error, MillError):
        return error.what[:MAX_REASON_CHARS]
    if isinstance(error, OSError) and error.strerror:
        return error.strerror[:MAX_REASON_CHARS]
    frames = list(traceback.walk_tb(error.__traceback__))
    origin = f" in {Path(frames[-1][0].f_code.co_filename).name}:{frames[-1][1]}" if frames else ""
    return f"unexpected {type(error).__name__}{origin}"


def _first_error(error: Exception) -> Exception:
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


_logged_at_s: dict[tuple[str, str, str], float] = {}


def _log_failure(activity: str, item: str, error: Exception) -> None:
    key = (activity, item, describe_error(error))
    now_s = time.monotonic()
    if now_s - _logged_at_s.get(key, -LOG_INTERVAL_S) < LOG_INTERVAL_S:
        return
    if len(_logged_at_s) >= MAX_TRACKED_FAILURES:
        _logged_at_s.clear()
    _logged_at_s[key] = now_s
    loop = activity.removeprefix("loop ")
    if isinstance(error, MillError):
        log.warning("loop_stumbled", loop=loop, item=item, reason=error.what)
    else:
        log.error("loop_failed", loop=loop, item=item, exc_info=error)
