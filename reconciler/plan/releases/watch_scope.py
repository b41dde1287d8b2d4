"""Find the services that a watch still covers. Pure.

A hotfix takes its services out of a running watch: the watch neither judges nor reverts them. This
follows from the deploy records, so `apply` needs to know nothing of it.
"""

from __future__ import annotations

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, ServiceChange, TaskChange
from reconciler.plan.releases.versions import get_version


def list_changes_in_watch(state: State, watched: Deploy) -> list[ServiceChange]:
    """Return a watched deploy's changes, except those of services that run a later hotfix."""
    return [change for change in watched.changes if not _runs_later_hotfix(state, watched, change)]


def list_watched_services(state: State, watched: Deploy) -> tuple[str, ...]:
    """Return the services whose failure reverts a watched deploy."""
    return tuple(c.service for c in list_changes_in_watch(state, watched) if c.watch_ms)


def is_hotfix_change(deploy: Deploy, change: ServiceChange | TaskChange) -> bool:
    """Return True if a manual deploy's change makes a workload differ from its source."""
    return deploy.origin.kind == "manual" and change.action == "update" and change.diverged


def takes_out_of_watch(state: State, hotfix: ServiceChange, watched: ServiceChange) -> bool:
    """Return True if a hotfix's change takes its service out of the watch of an earlier change.

    Watched containers stay in the watch for as long as they run.
    """
    if not any(slot.keep for slot in hotfix.slots):
        return True
    is_same = get_version(state, hotfix).is_same_as(get_version(state, watched))
    return not watched.watch_ms and not is_same


def _runs_later_hotfix(state: State, watched: Deploy, change: ServiceChange) -> bool:
    live = state.live_revision(change.service)
    if live is None or live.deploy == watched.id or change.action == "unchanged":
        return False
    hotfixes = [
        later
        for deploy in state.deploys.values()
        if deploy.committed and not deploy.reverted_by
        if (later := deploy.find_service_change(change.service)) and is_hotfix_change(deploy, later)
        if deploy_number(deploy.id) > deploy_number(watched.id)
    ]
    running = get_version(state, live)
    # A scaling, a restart or the commit with the fix leaves the hotfix's version running.
    is_running = any(running.is_same_at_any_scale(get_version(state, c)) for c in hotfixes)
    return is_running and any(takes_out_of_watch(state, later, change) for later in hotfixes)
