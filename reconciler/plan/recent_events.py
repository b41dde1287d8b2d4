"""Read the cluster's recent events about allocations and nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PLANNED_EXIT_REASON, Deploy
from reconciler.plan.releases.watch_scope import list_covered_changes
from reconciler.plan.worker_failures import list_replicas


def list_recent_notes(state: State, from_ms: int) -> Iterator[tuple[int, ClusterEventData]]:
    """Yield the cluster events about allocations and nodes since `from_ms`, with their times,
    newest first.
    """
    for chunk in reversed(state.events):
        notes = [
            (event.at_ms, event.data) for event in chunk if isinstance(event.data, ClusterEventData)
        ]
        for at_ms, note in reversed(notes):
            if at_ms < from_ms:
                return
            yield at_ms, note
        if chunk[0].at_ms < from_ms:
            return


def describe_failures_in_watch(state: State, deploy: Deploy) -> list[str]:
    """Describe the last crash or failed health check of each service that a deploy watches.

    A replica is healthy again between its crashes, and a default watch tolerates the first ones.
    """
    services = {
        alloc.id: alloc.service
        for change in list_covered_changes(state, deploy)
        for alloc in list_replicas(state, change.service)
        if alloc.failures
    }
    texts: dict[str, str] = {}
    for _, note in list_recent_notes(state, deploy.started_ms) if services else ():
        if note.kind not in ("restarting", "unhealthy") or note.message == PLANNED_EXIT_REASON:
            continue
        if service := services.get(note.subject):
            text = f"{service} failed during the watch of {deploy.id}: {note.message}"
            texts.setdefault(service, f"{text}; see: mill logs {note.subject}")
    return list(texts.values())
