"""Count the failures of a service's replicas, for a watch that only repeated ones fail. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ReplicaExcuse, ServiceChange
from reconciler.plan.stored_reasons import fails_probes, has_program_failure

MAX_WORKER_FAILURES = 3
MIN_RECOVERY_MS = 60_000
"""A service has recovered once it has been healthy for this long."""


def list_replicas(state: State, service: str) -> list[Allocation]:
    return [alloc for alloc in state.active_allocs_of_service(service) if alloc.live]


def is_most_of_service(state: State, service: str, count: int) -> bool:
    """Return True if `count` is more than half of a service's desired replicas."""
    spec = state.live_spec(service)
    return spec is not None and 2 * count > max(1, state.desired_replicas(spec))


def is_failing(state: State, service: str, now_ms: int) -> bool:
    """Return True if most live replicas are down by their own fault, or in a crash loop."""
    down = sum(map(has_program_failure, list_replicas(state, service)))
    is_in_loop = _find_recovery_ms(state, service) > max(0, now_ms - MIN_RECOVERY_MS)
    return is_most_of_service(state, service, down) or is_in_loop


def _find_recovery_ms(state: State, service: str) -> int:
    """Return when most replicas last recovered from repeated failures, or 0.

    A replica in a crash loop is healthy for a moment after each start.
    """
    times_ms = [
        alloc.healthy_ms
        for alloc in list_replicas(state, service)
        if has_program_failure(alloc) or alloc.failures > 1 or alloc.failed_starts
    ]
    return max(times_ms) if is_most_of_service(state, service, len(times_ms)) else 0


def get_excuses(deploy: Deploy) -> dict[str, ReplicaExcuse]:
    return dict(deploy.worker_excuses.by_alloc) if deploy.worker_excuses else {}


def has_unexcused_failures(state: State, watched: Deploy, service: str) -> bool:
    """Return True if most of a service's replicas have failed at least once.

    A replica is not counted if the watch blames its failures on a faulty node.
    """
    excuses = get_excuses(watched)
    failed = [a for a in list_replicas(state, service) if a.failures and a.id not in excuses]
    return is_most_of_service(state, service, len(failed))


def was_excused_since_start(state: State, alloc: Allocation) -> bool:
    """Return True if a watch has begun to count a replica's failures anew since its last start."""
    watches = state.deploys_in_post_deploy_watch()
    excuses = (get_excuses(deploy).get(alloc.id) for deploy in watches)
    return any(excuse and excuse.ended_ms > alloc.started_ms for excuse in excuses)


def list_services_failing_probes(state: State, changes: Sequence[ServiceChange]) -> tuple[str, ...]:
    """Return the services that a deploy updates, and whose live replicas mostly fail probes."""
    counts = {
        change.service: sum(fails_probes(a) for a in list_replicas(state, change.service))
        for change in changes
        if change.action == "update"
    }
    return tuple(name for name, count in counts.items() if is_most_of_service(state, name, count))
