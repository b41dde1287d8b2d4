"""Derive the result of each commit's watch, and find the versions that run without a completed
watch.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.fsm.statuses import WatchResult
from reconciler.plan.releases.history import (
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)

MAX_CACHED_SOURCES = 32
"""Commit statuses need the results for every new state."""


class CommitWatch(NamedTuple):
    """The result of the watches over a commit's services, and the deploy whose watch decides it.

    `services` are those with that result. A commit shares the watch of any version that it keeps.
    """

    result: WatchResult
    deploy: Deploy
    services: tuple[str, ...]


def find_watches_of_commits(state: State, source: str) -> dict[str, CommitWatch]:
    """Return the watch of each commit of a source that has had one.

    A restart gives an interrupted watch another chance. It does not change the result of a watch
    that has passed.
    """
    return _replay_watches(_SourceDeploys(source, list_deploys_of_source(state, source)))


class _SourceDeploys:
    """A cache key that compares by identity: the list is shared until a deploy changes."""

    def __init__(self, source: str, deploys: list[Deploy]) -> None:
        self.source, self.deploys = source, deploys

    def __hash__(self) -> int:
        return id(self.deploys)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _SourceDeploys) and self.deploys is other.deploys


@lru_cache(MAX_CACHED_SOURCES)
def _replay_watches(key: _SourceDeploys) -> dict[str, CommitWatch]:
    source = key.source
    last_watches: dict[str, Deploy] = {}
    results: dict[str, CommitWatch | None] = {}
    commit = ""
    for deploy in filter(has_taken_effect, key.deploys):
        if deploy.reverted_by:
            if is_commit_deploy(deploy, source) and deploy.origin.commit != commit:
                results[deploy.origin.commit] = CommitWatch("failed", deploy, ())
            continue
        if deploy.reverts:
            commit = deploy.origin.commit or commit
            continue
        _record_watches(last_watches, deploy, source)
        if is_commit_deploy(deploy, source):
            commit = deploy.origin.commit
        elif deploy.hold is not None and deploy.hold.commit:
            commit = deploy.hold.commit
        elif deploy.origin.kind != "restart":
            if _list_replaced_services(deploy, source):
                commit = ""  # later watches see a hotfix, and say nothing about the commit
            continue
        earlier = results.get(commit)
        is_undecided = earlier is not None and earlier.result in ("running", "interrupted")
        if commit and (is_undecided or deploy.origin.kind == "git"):
            results[commit] = _combine_watches(last_watches)
    return {commit: watch for commit, watch in results.items() if watch is not None}


def list_interrupted_watches(state: State) -> list[CommitWatch]:
    """Return the interrupted watches whose versions still run, and were not watched since."""
    if not any(deploy.watch_interruption for deploy in state.deploys.values()):
        return []
    last_watches: dict[str, Deploy] = {}
    for deploy in sorted(state.deploys.values(), key=lambda deploy: deploy_number(deploy.id)):
        if has_taken_effect(deploy) and not (deploy.reverted_by or deploy.reverts):
            _record_watches(last_watches, deploy)
    services: dict[str, list[str]] = {}
    for name, deploy in sorted(last_watches.items()):
        if deploy.watch_interruption and not state.running_deploy_for_workload(name):
            services.setdefault(deploy.id, []).append(name)
    return [
        CommitWatch("interrupted", state.deploys[id_], (*names,)) for id_, names in services.items()
    ]


def describe_interruption(deploy: Deploy) -> str:
    """Return `interrupted: REASON`, or only the first word if no reason was recorded."""
    return ": ".join(filter(None, ("interrupted", deploy.watch_interruption)))


def _list_replaced_services(deploy: Deploy, owner: str = "") -> list[str]:
    return [
        change.service
        for change in deploy.changes
        if owner in ("", change.owner)
        and change.action != "unchanged"
        and (change.watch_ms or not any(slot.keep for slot in change.slots))
    ]


def _record_watches(last_watches: dict[str, Deploy], deploy: Deploy, owner: str = "") -> None:
    """Record in `last_watches`, for each service, the deploy whose watch covers its running
    version.
    """
    for name in _list_replaced_services(deploy, owner):
        change = deploy.find_service_change(name)
        if change is not None and change.action == "update" and change.watch_ms:
            last_watches[name] = deploy
        # A restart keeps the version, so the earlier watch still applies.
        elif deploy.origin.kind != "restart":
            last_watches.pop(name, None)


def _combine_watches(last_watches: dict[str, Deploy]) -> CommitWatch | None:
    results: Iterable[WatchResult] = ("interrupted", "running", "passed")
    for result in results:
        watches = {name: d for name, d in last_watches.items() if d.watch_result == result}
        if watches:
            newest = max(watches.values(), key=lambda deploy: deploy_number(deploy.id))
            return CommitWatch(result, newest, tuple(sorted(watches)))
    return None
