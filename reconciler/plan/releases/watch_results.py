"""Derive the result of each commit's watch, and find the versions that run without a completed
watch.
"""

from __future__ import annotations

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.plan.releases.history import (
    find_release_history,
    has_taken_effect,
    list_deploys_of_source,
)
from reconciler.plan.releases.watch_tracker import CommitWatch, find_service_result, record_watches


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
    for deploy in sorted(state.deploys.values(), key=lambda deploy: deploy_number(deploy.id)):
        if has_taken_effect(deploy) and not (deploy.reverted_by or deploy.reverts):
            record_watches(state, last_watches, deploy)
    services: dict[str, list[str]] = {}
    for name, deploy in sorted(last_watches.items()):
        if find_service_result(state, deploy, name) != "interrupted":
            continue
        if deploy.watch_interruption and not state.running_deploy_for_workload(name):
            services.setdefault(deploy.id, []).append(name)
    return [
        CommitWatch("interrupted", state.deploys[id_], (*names,)) for id_, names in services.items()
    ]


def runs_unproven_restored_release(state: State, source: str, at_ms: int) -> bool:
    """Return True if the last change of a source's release was reverted, and a service now runs a
    version whose watch ended early and had not passed by `at_ms`.
    """
    deploys = [deploy for deploy in list_deploys_of_source(state, source) if deploy.committed]
    is_restored = False
    for deploy in deploys:
        kind = state.deploys.get(deploy.reverts, deploy).origin.kind
        if kind not in ("scale", "restart"):
            is_restored = bool(deploy.reverts)
    if not is_restored:
        return False
    watches: dict[str, Deploy] = {}
    for deploy in deploys:
        if not (deploy.reverted_by or deploy.reverts):
            record_watches(state, watches, deploy, source)
    return any(
        find_service_result(state, deploy, name) != "passed"
        or (deploy.carried_watch is not None and deploy.carried_watch.ended_ms > at_ms)
        for name, deploy in watches.items()
        if deploy.watch_ended_early
    )


def describe_interruption(watch: CommitWatch) -> str:
    """Return `interrupted: REASON`, or only the first word if no reason was recorded."""
    return ": ".join(filter(None, ("interrupted", watch.reason)))
