"""Track which hotfixes ran during which watch, as part of the replay in `history`.

A watch is evidence for a commit only if the source ran exactly that commit throughout. A hotfix of
any workload counts, because the watched service may depend on it.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass
from itertools import chain

from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.plan.releases.versions import WorkloadVersion, get_version, list_changes


@dataclass
class HotfixPeriod:
    """The time in which a workload ran a hotfix. If it `is_committed`, `end` has its version."""

    workload: str
    version: WorkloadVersion
    start: Deploy
    end: Deploy | None = None
    is_committed: bool = False


class HotfixOverlapTracker:
    """The running hotfix of each workload, and the hotfixes that ran during each deploy's watch.

    `endings` are the ids of the deploys that have left a workload without its hotfix.
    """

    def __init__(self, state: State, source: str) -> None:
        self.running: dict[str, HotfixPeriod] = {}
        self.endings: set[str] = set()
        self._by_watch: dict[str, list[HotfixPeriod]] = {}
        self._state = state
        self._source = source

    def add(self, deploy: Deploy, hotfixed: Container[str], watches: Iterable[Deploy]) -> None:
        """Record a deploy that has switched. `hotfixed` are the workloads with a hotfix in the
        release after it, and `watches` are the last watched deploys before it.
        """
        started = self._update_periods(deploy, hotfixed)
        for watched in watches if started else ():
            # Before format 13, the end was not recorded.
            end_ms = watched.watch_passed_ms or watched.ended_ms + watched.watch_period_ms
            if watched.handover:
                end_ms = watched.handover.ended_ms
            if watched.watch_until_ms or watched.awaits_heir or deploy.started_ms < end_ms:
                self._by_watch[watched.id] = [*self._by_watch[watched.id], *started]
        inherited = (self._by_watch.get(key, ()) for key in {*deploy.inherited.values()})
        self._by_watch[deploy.id] = [*self.running.values(), *chain.from_iterable(inherited)]

    def _update_periods(self, deploy: Deploy, hotfixed: Container[str]) -> list[HotfixPeriod]:
        """End the periods that a deploy ends, and return those that it starts."""
        kind = deploy.origin.kind
        started = []
        for name, change in list_changes(deploy).items():
            is_diverged = change.diverged and change.action != "remove"
            if is_diverged and (change.action != "update" or kind in ("git", "scale", "restart")):
                continue
            version = get_version(self._state, change)
            old = self.running.pop(name, None)
            if old is not None:
                old.end = deploy
                old.is_committed = kind == "git" and (
                    change.action == "unchanged" or old.version.is_same_at_any_scale(version)
                )
            is_hotfix = is_diverged and (kind == "manual" or name in hotfixed)
            if is_hotfix and change.owner == self._source:
                self.running[name] = HotfixPeriod(name, version, deploy)
                started.append(self.running[name])
            elif old is not None:
                self.endings.add(deploy.id)
        return started

    def is_masked(self, watched: Deploy, commit: Deploy) -> bool:
        """Return True if a watch saw a hotfix that is not part of the commit of a deploy."""
        return any(self._masks(period, commit) for period in self._by_watch[watched.id])

    @property
    def has_masked_any(self) -> bool:
        return any(self._by_watch.values())

    def _masks(self, period: HotfixPeriod, commit: Deploy) -> bool:
        if period.end is not None and period.is_committed:
            return deploy_order(commit) < deploy_order(period.end)
        return period.end is not None or self._is_owned(period)

    @property
    def is_any_running(self) -> bool:
        return any(map(self._is_owned, self.running.values()))

    def _is_owned(self, period: HotfixPeriod) -> bool:
        """Return False if the workload has left the source, which its deploys may not show."""
        record = self._state.services.get(period.workload) or self._state.tasks.get(period.workload)
        return record is not None and record.owner == self._source

    def list_evidence(self, watches: Iterable[Deploy]) -> set[str]:
        """Return the ids of the deploys that show which hotfixes these watches saw."""
        return {
            deploy.id
            for watched in watches
            for period in self._by_watch[watched.id]
            for deploy in (watched, period.start, period.end or period.start)
        }
