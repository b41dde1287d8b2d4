"""Start a deploy's workers after the routed services that run the same image. Pure.

Jobs do not arrive as traffic, so the switch cannot keep them from a new worker. If the worker
starts last, a version whose web process never becomes healthy runs no jobs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, ServiceChange
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.start_order import pair_apps_with_other_services
from reconciler.plan.worker_failures import is_failing

if TYPE_CHECKING:
    from reconciler.plan.volumes import VolumeTransferBetweenServices


def pair_workers_with_routed_services(
    changes: Iterable[ServiceChange], specs: Mapping[str, ServiceSpec]
) -> dict[str, list[str]]:
    """Map each added or replaced service without a port to the replaced routed services that have
    its image, if there are any. `specs` is keyed by hash.

    Images that are not built yet count as the same, because they may turn out to be.
    """
    starting = [
        (change, specs[change.spec_hash])
        for change in changes
        if change.action in ("create", "update")
        if change.slots and not change.has_kept_slot
    ]
    routed: dict[str, list[str]] = {}
    for change, spec in starting:
        if change.action == "update" and spec.routes:
            routed.setdefault(change.digest, []).append(change.service)
    return {
        change.service: routed[change.digest]
        for change, spec in starting
        if spec.port is None and not (spec.routes or spec.listens) and change.digest in routed
    }


def describe_waiting_worker(worker: str, needed_by: str = "") -> str:
    """Return a failed deploy's warning about a worker that had not started.

    `needed_by` is the failed service, if the worker's wait may have been the cause.
    """
    text = f"{worker} was still waiting to start, so its new version took no jobs"
    if needed_by:
        text += f"; if {needed_by} needs it to become healthy, add it to `depends_on` there"
    return text


def add_dependency_advice(text: str, deploy: Deploy) -> str:
    """Add the advice on `depends_on` to a text about a failed deploy, if the deploy recorded it."""
    failed = deploy.failure.service if deploy.failure else ""
    workers = [
        change.service
        for change in deploy.changes
        if failed and describe_waiting_worker(change.service, failed) in deploy.warnings
    ]
    if not workers:
        return text
    names = " or ".join(workers)
    return f"{text}; if {failed} needs {names} to become healthy, add that to its `depends_on`"


def merge_waits(*waits: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Return all waits of each service, which may be both a worker and part of a migrating app."""
    merged: dict[str, list[str]] = {}
    for name, awaited in (item for mapping in waits for item in mapping.items()):
        merged.setdefault(name, []).extend(awaited)
    return merged


def select_waiting_services(state: State, deploy: Deploy, now_ms: int) -> dict[str, list[str]]:
    """Return the workers and migrating apps that start last, each with the services to wait for.

    A rollback or a restart runs a version that has taken jobs before. A failing worker may be the
    reason why the routed service is unhealthy.
    """
    if deploy.origin.kind not in ("git", "manual"):
        return {}
    # A previous leader may have begun to replace a worker.
    begun = {service for service, _ in deploy.vacated}
    begun |= {alloc.service for alloc in state.allocs_of_deploy(deploy.id) if alloc.started_ms}
    waits = merge_waits(
        pair_workers_with_routed_services(deploy.changes, state.specs),
        pair_apps_with_other_services(state, deploy.changes, state.specs),
    )
    return {
        name: awaited
        for name, awaited in waits.items()
        if name not in begun and not is_failing(state, name, now_ms)
    }


def add_worker_waits(
    graph: Mapping[str, tuple[str, ...]],
    waits: Mapping[str, list[str]],
    handovers: Collection[VolumeTransferBetweenServices],
) -> dict[str, tuple[str, ...]]:
    """Return a deploy's dependency graph with each of the `waits` that forms no cycle.

    A workload that takes over a worker's volume stops the old worker, so it waits too.
    """
    ordered = dict(graph)
    dependents: dict[str, set[str]] = {}
    for name, dependencies in graph.items():
        for dependency in dependencies:
            dependents.setdefault(dependency, set()).add(name)
    for worker, routed in sorted(waits.items()):
        waiting = {worker, *(h.taker for h in handovers if h.giver == worker and h.taker in graph)}
        delayed: set[str] = set()
        level = waiting
        while level:
            delayed |= level
            level = {other for name in level for other in dependents.get(name, ())} - delayed
        awaited = tuple(name for name in routed if name not in delayed)
        for name in waiting:
            ordered[name] += awaited
        for name in awaited:
            dependents.setdefault(name, set()).update(waiting)
    return ordered
