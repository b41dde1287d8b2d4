"""Decide whether a replica is serving, for routing, drains, watches and alarms. Pure.

The rules differ because a mistake has a different cost for each caller. Routing requires a response
to a probe, because a false positive fails requests. A drain or a watch requires proof of failure,
because a false negative stops the last serving replica. For an alarm, the result only affects the
message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal, Protocol

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    PROBE_FAILURES,
    Allocation,
    Deploy,
    FailureKind,
    UnhealthyRouting,
)
from reconciler.plan.error_rate_rollback import ERROR_WINDOW_S, ResponseCounts
from reconciler.plan.restart_policy import has_served_since_start
from reconciler.plan.service_traffic import ServiceTraffic
from reconciler.plan.stored_reasons import fails_probes, get_failure_kind, read_failure_kind
from reconciler.plan.worker_failures import list_replicas

MAX_SIGN_AGE_MS = 120_000
"""How long a served request counts as evidence. On a site with little traffic, an alarm's message
must not change between requests.
"""
MIN_FAILED_REQUESTS = 3
"""The failed requests needed for the verdict `down`. One failure may be a single broken page."""
MIN_WINDOW_S = 3
"""The access log lags by a second, and is counted in whole seconds."""

ServingVerdict = Literal["serving", "unknown", "down"]
"""`down`: the version has crashed, or gets requests and answers none below 500. `unknown`: it runs,
but has recently passed no probe and had too few requests to tell.
"""
SignOfLife = Literal["late probes", "requests", "failed probes"]


class ProbeReport(Protocol):
    """The part of an agent's `AllocReport` that describes the probes."""

    @property
    def phase(self) -> str: ...
    @property
    def healthy(self) -> bool | None: ...
    @property
    def refuses(self) -> bool: ...
    @property
    def responds(self) -> bool: ...
    @property
    def is_busy(self) -> bool: ...
    @property
    def local_restart_reason(self) -> str: ...
    @property
    def local_restart_kind(self) -> FailureKind | None: ...


# -- by the recorded state -------------------------------------------------------------------------


def is_healthy_and_released(alloc: Allocation) -> bool:
    """Return True if a replica is healthy, and its deploy has switched the traffic to it."""
    return alloc.status == "healthy" and (alloc.live or alloc.is_routed_early)


def is_serving(alloc: Allocation) -> bool:
    """Return True if a replica gets its full share of the traffic, so its service is not down."""
    return alloc.is_busy or is_healthy_and_released(alloc)


def has_taken_over(alloc: Allocation) -> bool:
    """Return True if a deploy has switched to this replica."""
    return alloc.live or alloc.is_routed_early or alloc.standby


def has_healthy_replica(state: State, service: str) -> bool:
    """Return True if a replica can take over more traffic, which a busy one cannot."""
    return any(alloc.status == "healthy" for alloc in list_replicas(state, service))


def is_routed_while_unhealthy(alloc: Allocation) -> bool:
    """Return True if a replica fails its probes, but still gets traffic if none is healthy."""
    is_known = has_served_since_start(alloc) or alloc.unhealthy_routing == "last_resort"
    return alloc.status == "running" and is_known and fails_probes(alloc)


def gets_traffic_while_unhealthy(state: State, alloc: Allocation) -> bool:
    """Return True if an unhealthy replica gets requests now, so that clients would miss it."""
    return alloc.is_busy or (
        is_routed_while_unhealthy(alloc) and not has_healthy_replica(state, alloc.service)
    )


# -- healing: should it get traffic? ---------------------------------------------------------------


def was_restarted_for_probes(alloc: Allocation, report: ProbeReport) -> bool:
    """Return True if a replica was once healthy, and failed probes caused its last restart."""
    if report.local_restart_reason:
        kind = report.local_restart_kind or read_failure_kind(report.local_restart_reason)
    else:
        kind = get_failure_kind(alloc)
    return bool(alloc.healthy_ms) and kind in PROBE_FAILURES


def select_unhealthy_routing(
    state: State, alloc: Allocation, report: ProbeReport | None, *, has_served: bool
) -> UnhealthyRouting:
    """Return why a replica gets traffic although it is not healthy, or ""."""
    if report is None or report.phase != "running" or report.healthy or report.refuses:
        return ""
    if has_served:
        if report.healthy is None:  # its agent has restarted, and has no verdict yet
            return alloc.unhealthy_routing
        # Completed requests prove nothing: a stuck replica still serves static files.
        return "busy" if report.is_busy else ""
    spec = state.live_spec(alloc.service)
    if not (spec and spec.routes and was_restarted_for_probes(alloc, report)):
        return ""
    return "last_resort" if report.responds or alloc.unhealthy_routing == "last_resort" else ""


# -- a drain: would its stop lose anything? --------------------------------------------------------


def may_still_serve(
    alloc: Allocation, report: ProbeReport | None, traffic: ServiceTraffic | None, now_ms: int
) -> bool:
    """Return True if a replica responds to its probes, and does not fail all requests."""
    if report is None or not report.responds:
        return False
    since_ms = now_ms - 1000 * ERROR_WINDOW_S
    return traffic is None or not traffic.has_replica_only_failed(alloc.id, since_ms)


# -- a watch: may the new version stop before the old one is healthy? ------------------------------


def accepts_requests(alloc: Allocation, report: ProbeReport | None) -> bool:
    """Return True if an unhealthy replica can get requests, by which a watch then judges it."""
    is_running = report is None or (report.phase == "running" and not report.refuses)
    return is_running and is_routed_while_unhealthy(alloc)


def compute_watch_window_s(state: State, deploy: Deploy, service: str, now_ms: int) -> int:
    """Return a recent period that lies safely within the series of failed probes."""
    spec = state.live_spec(service)
    window_ms = (spec.health.unhealthy - 1) * spec.health.interval_ms // 2 if spec else 0
    if deploy.pending_revert:
        window_ms += now_ms - deploy.pending_revert.since_ms
    return min(max(window_ms // 1000, MIN_WINDOW_S), ERROR_WINDOW_S)


def judge_responses(counts: ResponseCounts) -> ServingVerdict:
    if counts.requests > counts.errors:
        return "serving"
    return "down" if counts.errors >= MIN_FAILED_REQUESTS else "unknown"


def judge_stopped_replicas(replicas: Sequence[Allocation]) -> ServingVerdict:
    """Judge a service of which no replica accepts requests.

    Replicas that are restarting after failed probes give `unknown`. Healing restarts them after
    five minutes, and the old version may take longer than that to start.
    """
    is_restarting = any(
        get_failure_kind(alloc) == "probe"
        for alloc in replicas
        if not is_routed_while_unhealthy(alloc)
    )
    return "unknown" if is_restarting else "down"


def has_confirmed_replica(
    state: State, service: str, is_reported_well: Callable[[Allocation], bool]
) -> bool:
    """Return True if a service is certainly up, and so cannot be the cause of a worker's failure.

    The recorded status is not enough: it stays `healthy` for a while after a power cut.
    """
    replicas = list_replicas(state, service)
    if any(alloc.status == "healthy" and is_reported_well(alloc) for alloc in replicas):
        return True
    unknown = (a for a in find_allocs_of_service(state.allocations, service) if a.is_unknown)
    # If another node reaches its machine, only its agent is down.
    return any((node := state.nodes.get(alloc.node)) and node.reached_by for alloc in unknown)


# -- an alarm: is "down" the right word? -----------------------------------------------------------


def find_sign_of_life(
    replicas: Sequence[Allocation], traffic: ServiceTraffic, since_ms: int, now_ms: int
) -> SignOfLife | None:
    """Return the strongest evidence that a service without a healthy replica serves."""
    if any(alloc.is_busy for alloc in replicas):
        return "late probes"
    if traffic.has_served_since(max(since_ms, now_ms - MAX_SIGN_AGE_MS)):
        return "requests"
    if any(alloc.unhealthy_routing == "last_resort" for alloc in replicas):
        return "failed probes"
    return None
