"""Count the failures of workers: the services in a watch that have no route and no `watch`. Pure.

Workers are watched without opting in, so only repeated failures of the new version count.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Allocation,
    Deploy,
    DeployTrigger,
    ReplicaExcuse,
    ServiceChange,
    WatchedWorker,
)
from reconciler.language.spec import ServiceSpec
from reconciler.plan.releases.watch_results import list_interrupted_watches
from reconciler.plan.releases.watch_scope import MIN_RECOVERY_MS, is_emergency, list_carried_watches
from reconciler.plan.stateful_services import excludes_watch
from reconciler.plan.stored_reasons import is_probe_failure, is_program_failure

MAX_WORKER_FAILURES = 3


def list_replicas(state: State, service: str) -> list[Allocation]:
    return [alloc for alloc in state.active_allocs_of_service(service) if alloc.live]


def is_most_of_service(state: State, service: str, count: int) -> bool:
    """Return True if `count` is more than half of a service's desired replicas."""
    spec = state.live_spec(service)
    return spec is not None and 2 * count > max(1, state.desired_replicas(spec))


def is_failing(state: State, service: str, now_ms: int) -> bool:
    """Return True if most live replicas are down by their own fault, or in a crash loop."""
    recovered_ms = _find_recovery_ms(state, service)
    return _is_down(state, service) or recovered_ms > max(0, now_ms - MIN_RECOVERY_MS)


def _is_down(state: State, service: str) -> bool:
    count = sum(is_program_failure(alloc.reason) for alloc in list_replicas(state, service))
    return is_most_of_service(state, service, count)


def _find_recovery_ms(state: State, service: str) -> int:
    """Return when most replicas last recovered from repeated failures, or 0.

    A replica in a crash loop is healthy for a moment after each start.
    """
    times_ms = [
        alloc.healthy_ms
        for alloc in list_replicas(state, service)
        if is_program_failure(alloc.reason) or alloc.failures > 1 or alloc.failed_starts
    ]
    return max(times_ms) if is_most_of_service(state, service, len(times_ms)) else 0


def get_excuses(deploy: Deploy) -> dict[str, ReplicaExcuse]:
    return dict(deploy.worker_excuses.by_alloc) if deploy.worker_excuses else {}


def was_excused_since_start(state: State, alloc: Allocation) -> bool:
    """Return True if a watch has begun to count a replica's failures anew since its last start."""
    watches = (*state.deploys_in_post_deploy_watch(), *list_carried_watches(state))
    excuses = (get_excuses(deploy).get(alloc.id) for deploy in watches)
    return any(excuse and excuse.ended_ms > alloc.started_ms for excuse in excuses)


def list_services_failing_probes(state: State, changes: Sequence[ServiceChange]) -> tuple[str, ...]:
    """Return the services that a deploy updates, and whose live replicas mostly fail probes."""
    counts = {
        change.service: sum(
            is_probe_failure(a.reason) for a in list_replicas(state, change.service)
        )
        for change in changes
        if change.action == "update"
    }
    return tuple(name for name, count in counts.items() if is_most_of_service(state, name, count))


def select_workers_to_watch(
    state: State,
    origin: DeployTrigger,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, ServiceSpec | None],
) -> tuple[WatchedWorker, ...]:
    """Return the workers that a deploy's watch will cover.

    A worker that is already down is skipped, unless its previous watch was interrupted, or the
    deploy is a rollback or a hotfix. Its failures then keep the watch from passing.
    """
    if not any(change.watch_ms for change in changes):
        return ()
    unproven = {name for watch in list_interrupted_watches(state) for name in watch.services}
    if is_emergency(origin, changes):
        unproven.update(change.service for change in changes)
    workers = []
    for change in changes:
        name = change.service
        old = state.live_spec(name)
        new = specs[name]
        if old is None or new is None or old.routes or new.watch_ms or change.watch_ms:
            continue
        if change.batch and excludes_watch(change.strategy, old, new, origin.kind == "rollback"):
            continue
        if not _is_down(state, name):
            workers.append(WatchedWorker(name, _find_recovery_ms(state, name), name in unproven))
        elif name in unproven:
            workers.append(WatchedWorker(name, state.time_ms, lacks_pass=True))
    return tuple(workers)
