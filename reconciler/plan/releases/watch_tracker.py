"""Track the result of each commit's watch, as part of the replay in `history`."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.fsm.statuses import WatchResult
from reconciler.plan.releases.hotfix_overlaps import HotfixOverlapTracker
from reconciler.plan.releases.watch_scope import (
    find_covered_change,
    get_origin_of_service,
    has_passed_early,
    is_replacement,
    is_running,
)


class CommitWatch(NamedTuple):
    """The result of the watches over a commit's services, and the deploy whose watch decides it.

    `services` are those with that result. A commit shares the watch of any version that it keeps.
    """

    result: WatchResult
    deploy: Deploy
    services: tuple[str, ...]
    replaces: tuple[str, ...] = ()
    """Set if a restart or rollback repeated a watch that gave no verdict: the ids of the deploys
    that record the first watch. Trimming keeps them, or the replay would ignore the repeat."""

    @property
    def reason(self) -> str:
        """Why the watch failed or was interrupted, or ""."""
        if self.deploy.failure:
            return self.deploy.failure.reason
        if self.result != "interrupted":
            return ""
        failures = self.deploy.handover.failures if self.deploy.handover else ()
        reasons = (item.reason for item in failures if item.service in self.services)
        return next(reasons, self.deploy.watch_interruption)


class MaskedWatch(NamedTuple):
    """A commit's services that were watched beside a hotfix, and the deploys that show this."""

    services: tuple[str, ...]
    evidence: set[str]


class WatchTracker:
    """The watch of each commit of a source, and the deploy whose watch covers each service."""

    def __init__(self, state: State, source: str) -> None:
        self.results: dict[str, CommitWatch] = {}
        self.last_watches: dict[str, Deploy] = {}
        self._state = state
        self._source = source
        self._commit = ""
        self.hotfixes = HotfixOverlapTracker(state, source)
        self._watches_by_commit: dict[str, tuple[Deploy, dict[str, Deploy]]] = {}

    def add(self, deploy: Deploy, hotfixed: Container[str]) -> None:
        """Record a deploy that has switched. `hotfixed` are the workloads with a hotfix in the
        release after it.
        """
        self.hotfixes.add(deploy, hotfixed, {d.id: d for d in self.last_watches.values()}.values())
        origin = deploy.origin
        is_commit = origin.kind == "git" and origin.source == self._source and origin.commit
        if deploy.is_reverted:
            if is_commit and origin.commit != self._commit:
                self.results[origin.commit] = CommitWatch("failed", deploy, ())
            return
        if deploy.is_revert:
            self._commit = origin.commit or self._commit
            return
        for name in (*_list_replaced_services(deploy, self._source), *deploy.inherited):
            if find_service_result(self._state, deploy, name):
                self.last_watches[name] = deploy
            elif supersedes_watch(self._state, deploy, name):
                self.last_watches.pop(name, None)
        if is_commit:
            self._commit = origin.commit
        elif deploy.hold is not None and deploy.hold.commit:
            self._commit = deploy.hold.commit
        elif origin.kind != "restart":
            is_hotfix = origin.kind == "manual" and all(
                c.action != "remove" for c in deploy.changes
            )
            if not is_hotfix and _list_replaced_services(deploy, self._source):
                self._commit = ""  # later watches see another version than the commit's
            return
        undecided = () if is_commit else self._list_undecided_deploys(self._commit)
        if is_commit or (undecided and not self.hotfixes.is_any_running):
            self._watches_by_commit[self._commit] = deploy, dict(self.last_watches)
            self.results.pop(self._commit, None)
            if watch := _combine_watches(self._state, self.last_watches):
                self.results[self._commit] = watch._replace(replaces=undecided)

    def _list_undecided_deploys(self, commit: str) -> tuple[str, ...]:
        """Return the ids of the deploys that show that a commit's watch is undecided, if it is."""
        if (watch := self.results.get(commit)) is None:
            return ()
        masked = self._find_masked_watch(commit)
        if not masked and watch.result not in ("running", "interrupted"):
            return ()
        return watch.replaces or (watch.deploy.id, *sorted(masked.evidence if masked else ()))

    def list_masked_watches(self) -> dict[str, MaskedWatch]:
        """Return the watches that are no evidence for their commits, by commit."""
        commits = self.results if self.hotfixes.has_masked_any else ()
        return {commit: item for commit in commits if (item := self._find_masked_watch(commit))}

    def _find_masked_watch(self, commit: str) -> MaskedWatch | None:
        if self.results[commit].result == "failed":
            return None
        deploy, watches = self._watches_by_commit[commit]
        masked = {name: d for name, d in watches.items() if self.hotfixes.is_masked(d, deploy)}
        if not masked:
            return None
        return MaskedWatch(tuple(sorted(masked)), self.hotfixes.list_evidence(masked.values()))

    def list_decisive_deploys(self) -> set[str]:
        """Return the ids of the deploys on which the watch of the next commit depends."""
        return {
            *(deploy.id for deploy in self.last_watches.values()),
            *(period.start.id for period in self.hotfixes.running.values()),
            *self.hotfixes.list_evidence(self.last_watches.values()),
            *self.hotfixes.endings,
        }


def _list_replaced_services(deploy: Deploy, owner: str) -> list[str]:
    return [
        change.service
        for change in deploy.changes
        if change.owner == owner and is_replacement(change)
    ]


def find_service_result(state: State, deploy: Deploy, service: str) -> WatchResult | None:
    """Return the result of a deploy's watch for one service, or None if there is none."""
    change = find_covered_change(state, deploy, service)
    if change is None:
        return None
    if deploy.is_reverted or not deploy.watch_ended_early:
        return deploy.watch_result
    origin = get_origin_of_service(state, deploy, service)
    if origin is not deploy and not origin.watch_ended_early:
        return origin.watch_result  # it has reopened, because this watch was cut short
    if has_passed_early(state, deploy, service):
        return "passed"
    if deploy.awaits_heir and is_running(state, change):
        return "running"
    has_failed = bool(deploy.watch_interruption)
    if deploy.handover:
        has_failed = _has_handed_over_failure(state, deploy, service)
    # A default watch that has ended early without a failure counts as none, unless its deploy has
    # an explicit watch: that one's pass would vouch for a service that was never judged.
    is_explicit = any(item.has_explicit_watch for item in (change, *deploy.changes))
    is_shown = has_failed or deploy.excess_errors or is_explicit
    return "interrupted" if is_shown else None


def _has_handed_over_failure(state: State, deploy: Deploy, service: str) -> bool:
    """Return True if a service failed during this deploy's watch, or during the watch of a later
    deploy that went on judging the same version.
    """
    while handover := deploy.handover:
        if any(item.service == service for item in handover.failures):
            return True
        heir = state.deploys.get(handover.heir, deploy)
        if service not in heir.inherited or deploy_order(heir) <= deploy_order(deploy):
            break
        deploy = heir
    return False


def supersedes_watch(state: State, deploy: Deploy, service: str) -> bool:
    """Return True if a deploy's watch, or its lack of one, supersedes a service's earlier watch."""
    change = deploy.find_service_change(service)
    if service not in deploy.inherited and not (change and is_replacement(change)):
        return False
    # A restart keeps the version.
    return deploy.origin.kind != "restart" or bool(find_service_result(state, deploy, service))


def _combine_watches(state: State, last_watches: dict[str, Deploy]) -> CommitWatch | None:
    by_service = {name: find_service_result(state, d, name) for name, d in last_watches.items()}
    results: Iterable[WatchResult] = ("interrupted", "running", "passed")
    for result in results:
        watches = {name: d for name, d in last_watches.items() if by_service[name] == result}
        if watches:
            newest = max(watches.values(), key=lambda deploy: deploy_number(deploy.id))
            return CommitWatch(result, newest, tuple(sorted(watches)))
    return None
