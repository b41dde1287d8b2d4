"""Find the services that a watch still covers. Pure.

A hotfix takes its services out of a running watch: the watch neither judges nor reverts them. If it
keeps a service's watched containers, the watch still judges that service, and reverts it only for
its own failure. This follows from the deploy records, so `apply` needs to know nothing of it.
"""

from __future__ import annotations

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, ServiceChange, TaskChange
from reconciler.plan.releases.versions import get_version

PARTIAL_WATCH_FORMAT = 14
"""The first format whose leader leaves a hotfix out of a revert. Nothing new is stored for that,
but an older node could become the leader during the watch.
"""


def list_changes_in_watch(state: State, watched: Deploy) -> list[ServiceChange]:
    """Return a watched deploy's changes, except those of services that a hotfix has taken out."""
    return [
        change
        for change in watched.changes
        if not any(
            takes_out_of_watch(hotfix, change)
            for hotfix in _list_running_hotfixes(state, watched, change)
        )
    ]


def list_changes_to_revert(state: State, watched: Deploy, failed: str) -> list[ServiceChange]:
    """Return the changes that are reverted if the service `failed` fails a deploy's watch."""
    changes = list_changes_in_watch(state, watched)
    if not state.all_nodes_support_format(PARTIAL_WATCH_FORMAT):
        return changes
    return [
        change
        for change in changes
        if change.service == failed or not _list_running_hotfixes(state, watched, change)
    ]


def list_watched_services(state: State, watched: Deploy) -> tuple[str, ...]:
    """Return the services whose failure reverts a watched deploy."""
    return tuple(c.service for c in list_changes_in_watch(state, watched) if c.watch_ms)


def is_hotfix_change(deploy: Deploy, change: ServiceChange | TaskChange) -> bool:
    """Return True if a manual deploy's change makes a workload differ from its source."""
    return deploy.origin.kind == "manual" and change.action == "update" and change.diverged


def overrides_change(state: State, hotfix: ServiceChange, watched: ServiceChange) -> bool:
    """Return False if a hotfix leaves a service as it was, as after a build of the same image."""
    is_same = get_version(state, hotfix).is_same_as(get_version(state, watched))
    return not (is_same and any(slot.keep for slot in hotfix.slots))


def takes_out_of_watch(hotfix: ServiceChange, watched: ServiceChange) -> bool:
    """Return True unless a hotfix keeps containers that an earlier change's watch judges."""
    return not (watched.watch_ms and any(slot.keep for slot in hotfix.slots))


def _list_running_hotfixes(
    state: State, watched: Deploy, change: ServiceChange
) -> list[ServiceChange]:
    """Return a service's hotfixes since a watched change, if it still runs one of them."""
    live = state.live_revision(change.service)
    if live is None or live.deploy == watched.id or change.action == "unchanged":
        return []
    hotfixes = [
        later
        for deploy in state.deploys.values()
        if deploy.committed and not deploy.reverted_by
        if (later := deploy.find_service_change(change.service)) and is_hotfix_change(deploy, later)
        if deploy_number(deploy.id) > deploy_number(watched.id)
        if overrides_change(state, later, change)
    ]
    running = get_version(state, live)
    # A scaling, a restart or the commit with the fix leaves the hotfix's version running.
    is_running = any(running.is_same_at_any_scale(get_version(state, c)) for c in hotfixes)
    return hotfixes if is_running else []
