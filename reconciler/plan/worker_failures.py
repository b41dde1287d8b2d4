"""Count the failures of workers: the services in a watch that have no route and no `watch`. Pure.

Workers are watched without opting in, so only repeated failures of the new version count.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, ServiceChange, WatchedWorker
from reconciler.language.spec import ServiceSpec
from reconciler.plan.releases.watch_results import list_interrupted_watches

MAX_WORKER_FAILURES = 3
OWN_FAILURE_REASONS = ("unhealthy: ", "exited with code ", "was killed")
"""The prefixes of the reasons from `describe_alloc_failure` that blame the program itself."""


def is_program_failure(reason: str) -> bool:
    """Return True for a crash or a failed health check; False for exit code 0 or a node's fault."""
    return reason.startswith(OWN_FAILURE_REASONS) and not reason.startswith("exited with code 0")


def list_replicas(state: State, service: str) -> list[Allocation]:
    return [alloc for alloc in state.active_allocs_of_service(service) if alloc.live]


def is_most_of_service(state: State, service: str, count: int) -> bool:
    """Return True if `count` is more than half of a service's desired replicas."""
    spec = state.live_spec(service)
    return spec is not None and 2 * count > max(1, state.desired_replicas(spec))


def select_workers_to_watch(
    state: State, changes: Sequence[ServiceChange], specs: Mapping[str, ServiceSpec | None]
) -> tuple[WatchedWorker, ...]:
    """Return the workers that a deploy's watch will cover.

    A worker that is already down is skipped, unless its previous watch was interrupted.
    """
    if not any(change.watch_ms for change in changes):
        return ()
    unproven = {name for watch in list_interrupted_watches(state) for name in watch.services}
    workers = []
    for change in changes:
        name = change.service
        old, new = state.live_spec(name), specs[name]
        if old is None or new is None or old.routes or new.watch_ms or change.watch_ms:
            continue
        replicas = list_replicas(state, name)
        down = [alloc for alloc in replicas if is_program_failure(alloc.reason)]
        if is_most_of_service(state, name, len(down)):
            if name in unproven:
                workers.append(WatchedWorker(name, state.time_ms, lacks_pass=True))
            continue
        # A replica in a crash loop is healthy for a moment after each start.
        failing = [a for a in replicas if a in down or a.failures > 1 or a.failed_starts]
        is_failing = is_most_of_service(state, name, len(failing))
        recovered_ms = max(a.healthy_ms for a in failing) if is_failing else 0
        workers.append(WatchedWorker(name, recovered_ms, lacks_pass=name in unproven))
    return tuple(workers)
