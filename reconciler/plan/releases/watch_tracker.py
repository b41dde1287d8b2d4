"""Track the result of each commit's watch, as part of the replay in `history`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state_records import Deploy
from reconciler.fsm.statuses import WatchResult


class CommitWatch(NamedTuple):
    """The result of the watches over a commit's services, and the deploy whose watch decides it.

    `services` are those with that result. A commit shares the watch of any version that it keeps.
    """

    result: WatchResult
    deploy: Deploy
    services: tuple[str, ...]


class WatchTracker:
    """The watch of each commit of a source, and the deploy whose watch covers each service."""

    def __init__(self, source: str) -> None:
        self.results: dict[str, CommitWatch] = {}
        self.last_watches: dict[str, Deploy] = {}
        self._source, self._commit = source, ""

    def add(self, deploy: Deploy, *, has_hotfix: bool) -> None:
        """Record a deploy that has switched. `has_hotfix` means that a hotfix runs afterwards."""
        origin = deploy.origin
        is_commit = origin.kind == "git" and origin.source == self._source and origin.commit
        if deploy.reverted_by:
            if is_commit and origin.commit != self._commit:
                self.results[origin.commit] = CommitWatch("failed", deploy, ())
            return
        if deploy.reverts:
            self._commit = origin.commit or self._commit
            return
        record_watches(self.last_watches, deploy, self._source)
        if is_commit:
            self._commit = origin.commit
        elif deploy.hold is not None and deploy.hold.commit:
            self._commit = deploy.hold.commit
        elif origin.kind != "restart":
            if _list_replaced_services(deploy, self._source):
                self._commit = ""  # later watches see another version than the commit's
            return
        earlier = self.results.get(self._commit)
        is_undecided = earlier is not None and earlier.result in ("running", "interrupted")
        if is_commit or (is_undecided and not has_hotfix):
            self.results.pop(self._commit, None)
            if watch := _combine_watches(self.last_watches):
                self.results[self._commit] = watch


def _list_replaced_services(deploy: Deploy, owner: str = "") -> list[str]:
    return [
        change.service
        for change in deploy.changes
        if owner in ("", change.owner)
        and change.action != "unchanged"
        and (change.watch_ms or not any(slot.keep for slot in change.slots))
    ]


def record_watches(last_watches: dict[str, Deploy], deploy: Deploy, owner: str = "") -> None:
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
