"""Find when a watched service has lasted its period, and which replica fails it at once. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from reconciler.fsm.commands import AnyCommand, EndDeployWatch, ExtendDeployWatch
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, ServiceChange, WatchHandover
from reconciler.plan.releases.watch_scope import get_origin_of_service, list_judged_changes
from reconciler.plan.stored_reasons import get_failure_kind
from reconciler.plan.worker_failures import MAX_WORKER_FAILURES, is_most_of_service, list_replicas


def get_healthy_since_ms(alloc: Allocation) -> int | None:
    """Return since when a replica has been healthy, or None. Planned exits are no interruption."""
    if alloc.is_restarting_after_planned_exit:
        return alloc.scheduled_ms
    if alloc.status != "healthy":
        return None
    return alloc.scheduled_ms if alloc.restarts and alloc.exit_code == 0 else alloc.healthy_ms


def find_period_ends_ms(
    state: State,
    watched: Deploy,
    healthy_since_ms: Callable[[Allocation], int | None] = get_healthy_since_ms,
) -> dict[str, int | None]:
    """Return when each judged service can pass: once it has a replica that has been healthy for its
    whole period. So the period starts again after a reboot or a restart.

    A service has None while it is being restarted, or has no healthy replica in an explicit watch.
    """
    ends_ms: dict[str, int | None] = {}
    for change in list_judged_changes(state, watched):
        name = change.service
        start_ms = _find_last_start_ms(state, watched, change)
        spec = state.live_spec(name)
        if spec and state.desired_replicas(spec) and not change.was_failing:
            running = state.running_deploy_for_workload(name)
            is_restarting = running and running.origin.kind == "restart" and not running.committed
            times_ms = list(filter(None, map(healthy_since_ms, list_replicas(state, name))))
            if is_restarting or (change.has_explicit_watch and not times_ms):
                ends_ms[name] = None
                continue
            start_ms = max(start_ms, min(times_ms, default=0))
        ends_ms[name] = start_ms + change.watch_period_ms
    return ends_ms


def _find_last_start_ms(state: State, watched: Deploy, change: ServiceChange) -> int:
    """Return when a service's period last began: at the switch, at a revert to its version, or
    after a counted failure. A replica that has used up its failures no longer holds up the others.
    """
    origin = get_origin_of_service(state, watched, change.service)
    times_ms = [
        revision.at_ms
        for revision in state.services[change.service].revisions
        if (deploy := state.deploys.get(revision.deploy)) and (deploy is origin or deploy.is_revert)
    ]
    if change.default_watch_ms and not change.was_failing:
        times_ms += [
            max(alloc.started_ms, alloc.healthy_ms)
            for alloc in list_replicas(state, change.service)
            if 0 < alloc.failures < MAX_WORKER_FAILURES
        ]
    return max(times_ms, default=0)


def can_pass_alone(state: State, watched: Deploy, service: str) -> bool:
    """Return True if a service's period is its own, so that it does not wait for the others."""
    spec = state.live_spec(service)
    return service in watched.inherited or bool(spec and spec.watch_ms)


def make_pass_records(state: State, watched: Deploy, names: Iterable[str]) -> list[AnyCommand]:
    """Return the commands that record the pass of single services, each with its own deploy."""
    handovers: dict[str, WatchHandover] = {}
    generations = {}
    for name in names:
        origin = get_origin_of_service(state, watched, name)
        if handover := handovers.get(origin.id, origin.handover):
            handovers[origin.id] = replace(handover, passed=(*handover.passed, name))
        elif live := state.live_revision(name):
            generations[name] = live.generation
    own = [ExtendDeployWatch(watched.id, 0, passed=generations)] if generations else []
    return [*(EndDeployWatch(key, handover=item) for key, item in handovers.items()), *own]


def find_alloc_failing_explicit_watch(state: State, watched: Deploy) -> Allocation | None:
    """Return a failed replica if more than half of a service's have crashed or turned unhealthy.

    Only replicas that were healthy before count. Those that were lost with their node are no longer
    live, and those that a reboot has stopped have no failure.
    """
    for change in list_judged_changes(state, watched):
        failed = [
            alloc
            for alloc in (list_replicas(state, change.service) if change.has_explicit_watch else ())
            if alloc.healthy_ms and alloc.status not in ("healthy", "stopping")
            if not alloc.reason or get_failure_kind(alloc) != "other"
        ]
        if is_most_of_service(state, change.service, len(failed)):
            return max(failed, key=lambda alloc: (alloc.restarts, alloc.id))
    return None
