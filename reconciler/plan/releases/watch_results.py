"""Derive the result of each commit's watch, and find the versions that have completed none."""

from __future__ import annotations

from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.plan.releases.history import find_release_history, has_taken_effect
from reconciler.plan.releases.watch_tracker import (
    CommitWatch,
    find_service_result,
    supersedes_watch,
)


def find_watches_of_commits(state: State, source: str) -> dict[str, CommitWatch]:
    """Return the watch of each commit of a source that has had one.

    A restart gives an interrupted watch another chance. It does not change the result of a watch
    that has passed.
    """
    return find_release_history(state, source).watches


def list_interrupted_watches(state: State) -> list[CommitWatch]:
    """Return the interrupted watches whose versions still run, and were not watched since."""
    if not any(deploy.watch_interruption for deploy in state.deploys.values()):
        return []
    last_watches: dict[str, Deploy] = {}
    unseen = set(state.services)
    for deploy in sorted(state.deploys.values(), key=deploy_order, reverse=True):
        names = unseen & {*(change.service for change in deploy.changes), *deploy.inherited}
        if names and has_taken_effect(deploy) and not (deploy.is_reverted or deploy.is_revert):
            unseen -= {name for name in names if supersedes_watch(state, deploy, name)}
            last_watches |= dict.fromkeys(names - unseen, deploy)
    services: dict[str, list[str]] = {}
    for name, deploy in sorted(last_watches.items()):
        if find_service_result(state, deploy, name) != "interrupted":
            continue
        if deploy.watch_interruption and not state.running_deploy_for_workload(name):
            services.setdefault(deploy.id, []).append(name)
    return [
        CommitWatch("interrupted", state.deploys[id_], (*names,)) for id_, names in services.items()
    ]


def describe_interruption(watch: CommitWatch) -> str:
    """Return `interrupted: REASON`, or only the first word if no reason was recorded."""
    return ": ".join(filter(None, ("interrupted", watch.reason)))
