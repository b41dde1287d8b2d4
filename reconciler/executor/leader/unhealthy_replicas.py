"""Decide when a replica that runs but is not healthy restarts. Pure.

A failed probe does not make a replica useless: it may be busy, or only its health path may be
broken. The leader's healing and a node's local restarts share these rules. `has_served` means that
the replica's current container has been healthy.
"""

from __future__ import annotations

from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.language.spec import ServiceSpec
from reconciler.plan.dependency_order import is_meant_to_run
from reconciler.plan.restart_policy import HANG_TIMEOUT_S, REPEATED_RESTART_WAIT_S
from reconciler.plan.serving import (
    has_healthy_replica,
    select_unhealthy_routing,
    was_restarted_for_probes,
)
from reconciler.plan.worker_failures import list_replicas

RECONNECT_MS = 10_000
"""The time for a replica to reconnect, once its dependency is healthy again."""


def needs_restart(
    state: State,
    alloc: Allocation,
    report: AllocReport,
    *,
    has_served: bool,
    unhealthy_s: float,
    now_ms: int,
) -> bool:
    """Return True if a replica that has been unhealthy for `unhealthy_s` needs a restart."""
    if report.refuses:
        return True
    spec = state.live_spec(alloc.service)
    if spec is None or has_healthy_replica(state, alloc.service):
        return not has_served or unhealthy_s >= HANG_TIMEOUT_S
    is_uncured = not has_served and report.responds and was_restarted_for_probes(alloc, report)
    if is_uncured and unhealthy_s < REPEATED_RESTART_WAIT_S:
        return False
    if not spec.routes:
        return not has_served or unhealthy_s >= HANG_TIMEOUT_S
    if not (has_served or select_unhealthy_routing(state, alloc, report, has_served=False)):
        return True
    if report.responds and _lacks_dependency(state, spec, now_ms):
        return False  # the new container would wait for the dependency, and serve nothing
    return unhealthy_s >= HANG_TIMEOUT_S


def _lacks_dependency(state: State, spec: ServiceSpec, now_ms: int) -> bool:
    """Return True if a service in `depends_on` is down, or if the probes cannot yet have seen its
    recovery. With a longer wait, a dependency that often restarts would prevent every restart.
    """
    recovery_ms = RECONNECT_MS + spec.health.healthy * spec.health.interval_ms
    return any(
        is_meant_to_run(state, name)
        and not any(
            alloc.status == "healthy" and now_ms - alloc.healthy_ms >= recovery_ms
            for alloc in list_replicas(state, name)
        )
        for name in spec.depends_on
    )
