"""Read the checks of a source's commits, no more often than the forge's rate limit allows."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from reconciler.fsm.state_records import Source
from reconciler.git.forges.forge_api import PageCache
from reconciler.git.forges.forge_checks import (
    CheckResults,
    ChecksUnavailable,
    find_followed_ref,
    read_checks,
)

INTERVAL_RATIO, MAX_INTERVAL_S = 0.05, 60.0
"""Checks are read less often the longer a commit waits, because GitHub allows a token 5,000
requests an hour: after ten minutes, every 30 s."""
IDLE_INTERVAL_RATIO, MAX_IDLE_INTERVAL_S = 0.5, 600.0
"""The same for an earlier commit whose checks are not running. One push can bring dozens."""
MAX_RATE_LIMIT_WAIT_S = 3600.0
MAX_CACHED_COMMITS = 128
RUN_CREATION_S = 5.0
"""How long a commit's list of runs must stay the same. Gitea and Forgejo create the runs of a push
one after another, so a fast one may pass before the next exists."""

ReadChecks = Callable[
    [Source, str, Sequence[str], str], Awaitable[CheckResults | ChecksUnavailable]
]
"""A callback that reads the named checks of a commit with a token, such as `read_checks`."""


class _CheckReading(NamedTuple):
    """The last result for a commit, and when the commit was first and last checked.

    `same_runs_since` is the end of the first read that listed the result's runs.
    """

    result: CheckResults | ChecksUnavailable
    first_at: float
    last_at: float
    same_runs_since: float

    @property
    def may_lack_runs(self) -> bool:
        is_settled = self.last_at - self.same_runs_since >= RUN_CREATION_S
        return _get_runs(self.result) is not None and not is_settled


class CheckPoller:
    """Caches the check results of one source's commits."""

    def __init__(self, read_secret: Callable[[str], str | None], read: ReadChecks | None) -> None:
        self._read_secret = read_secret
        self._read_checks = read or partial(read_checks, cache=PageCache())
        self._settings: object = None
        self._readings: dict[str, _CheckReading] = {}
        self._read_in_this_poll: set[str] = set()
        self._rate_limit = ChecksUnavailable("")
        self._rate_limited_until = 0.0

    def start_poll(self) -> None:
        """Mark the start of a poll, within which no commit is read twice."""
        self._read_in_this_poll.clear()

    def expire(self) -> None:
        """Read each commit again at the next poll, unless the forge has asked for a pause."""
        for commit, reading in self._readings.items():
            self._readings[commit] = reading._replace(last_at=float("-inf"))

    async def read(
        self, source: Source, commit: str, *, is_newest: bool = True, must_be_current: bool = False
    ) -> CheckResults | ChecksUnavailable:
        """Return a recent result for a commit, or with `must_be_current` one from this poll."""
        assert source.gates is not None
        if not source.forge_kind:
            return ChecksUnavailable("the source has no forge token")
        token = self._read_secret(source.forge_secret)
        if token is None:
            return ChecksUnavailable(f"secret {source.forge_secret} not found")
        now = asyncio.get_running_loop().time()
        if now < self._rate_limited_until:
            return self._rate_limit
        settings = (source.gates.checks, find_followed_ref(source), token)
        if settings != self._settings:
            self._settings = settings
            self._readings = {}
        last = self._readings.get(commit)
        if last is not None and (
            commit in self._read_in_this_poll
            or not (must_be_current or _is_due(last, now, is_newest=is_newest))
        ):
            return last.result
        result = await self._read_checks(source, commit, source.gates.checks, token)
        self._read_in_this_poll.add(commit)
        self._readings.pop(commit, None)
        since = asyncio.get_running_loop().time()
        if last and _get_runs(last.result) == _get_runs(result):
            since = last.same_runs_since
        self._readings[commit] = _CheckReading(result, last.first_at if last else now, now, since)
        if len(self._readings) > MAX_CACHED_COMMITS:
            del self._readings[next(iter(self._readings))]
        if isinstance(result, ChecksUnavailable) and result.retry_after_s:
            self._rate_limit = result
            self._rate_limited_until = now + min(result.retry_after_s, MAX_RATE_LIMIT_WAIT_S)
        return result

    async def confirm_runs(self, source: Source, commit: str) -> bool:
        """Read a commit, if necessary twice, and return False if its runs are still appearing."""
        await self.read(source, commit, must_be_current=True)
        reading = self._readings.get(commit)
        if reading and reading.may_lack_runs:
            waited_s = asyncio.get_running_loop().time() - reading.same_runs_since
            await asyncio.sleep(RUN_CREATION_S - waited_s + 0.01)  # a timer may fire slightly early
            self._read_in_this_poll.discard(commit)
            await self.read(source, commit, must_be_current=True)
            reading = self._readings.get(commit)
        return not (reading and reading.may_lack_runs)


def _get_runs(result: CheckResults | ChecksUnavailable) -> frozenset[str] | None:
    return result.report.runs if isinstance(result, CheckResults) and result.report else None


def _is_due(reading: _CheckReading, now: float, *, is_newest: bool) -> bool:
    result = reading.result
    age_s = max(reading.last_at - reading.first_at, 0.0)
    if is_newest or isinstance(result, ChecksUnavailable) or "pending" in result.outcomes.values():
        return now >= reading.last_at + min(age_s * INTERVAL_RATIO, MAX_INTERVAL_S)
    if result.have_passed:  # it is read again before it opens a gate
        return now >= reading.last_at + MAX_IDLE_INTERVAL_S
    return now >= reading.last_at + min(age_s * IDLE_INTERVAL_RATIO, MAX_IDLE_INTERVAL_S)
