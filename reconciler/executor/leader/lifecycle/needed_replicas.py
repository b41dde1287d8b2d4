"""Give a replica whose probes time out its traffic back, if its siblings cannot carry the load.

Its probes cannot tell a frozen replica from one of which only the health path hangs. So it gets
requests again, and keeps them for as long as it completes some.
"""

from __future__ import annotations

import msgspec

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report
from reconciler.executor.leader.lifecycle.leftover_replicas import collect_reports
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation
from reconciler.plan.restart_policy import has_served_since_start
from reconciler.plan.serving import is_serving

MAX_IDLE_MS = 30_000
"""How long such a replica keeps its traffic without completing a request."""


class NeededReplicaTracker(msgspec.Struct):
    """Remembers since when each unhealthy replica has had its traffic back."""

    _needed_since_ms: dict[str, int] = msgspec.field(default_factory=dict)
    _frozen: set[str] = msgspec.field(default_factory=set)
    """These completed no request with their traffic back, and do not get it again."""
    _seen: set[str] = msgspec.field(default_factory=set)

    def is_needed(
        self,
        state: State,
        agents: AgentPool,
        alloc: Allocation,
        report: AllocReport | None,
        now_ms: int,
    ) -> bool:
        """Account for a replica's newest report, and return True if it should get traffic."""
        is_inherited = False
        if alloc.id not in self._seen:  # Continue with the previous leader's decision.
            self._seen.add(alloc.id)
            is_inherited = alloc.is_busy
            if alloc.status == "running" and not alloc.is_busy and _has_busy_replica(state, alloc):
                self._frozen.add(alloc.id)
        is_unhealthy = alloc_condition_from_report(alloc, report) in ("sick", "up")
        if report is None or report.refuses or not (is_unhealthy and has_served_since_start(alloc)):
            self._needed_since_ms.pop(alloc.id, None)
            self._frozen.discard(alloc.id)
            return False
        if alloc.id not in self._needed_since_ms:
            hangs = report.healthy is False and report.probe_timed_out and not report.responds
            if alloc.id in self._frozen or not hangs:
                return False
            if not (is_inherited or _has_slow_sibling(state, agents, alloc)):
                return False
            self._needed_since_ms[alloc.id] = now_ms
        since_ms = self._needed_since_ms[alloc.id]
        traffic = agents.service_traffic.get(alloc.service)
        served_ms = traffic.find_last_success_ms(alloc.id) if traffic else 0
        if now_ms - max(since_ms, served_ms) < MAX_IDLE_MS:
            return True
        del self._needed_since_ms[alloc.id]
        if served_ms <= since_ms:
            self._frozen.add(alloc.id)
        return False

    def prune(self, state: State) -> None:
        """Forget the allocations that have left the state."""
        for alloc_id in self._seen - state.allocations.keys():
            self._needed_since_ms.pop(alloc_id, None)
            self._frozen.discard(alloc_id)
            self._seen.discard(alloc_id)


def _has_busy_replica(state: State, alloc: Allocation) -> bool:
    return any(other.is_busy for other in state.active_allocs_of_service(alloc.service))


def _has_slow_sibling(state: State, agents: AgentPool, alloc: Allocation) -> bool:
    allocs = state.active_allocs_of_service(alloc.service)
    siblings = (other for other in allocs if other.id != alloc.id and is_serving(other))
    reports = collect_reports(agents, siblings).values()
    return any(report.has_passed_late or report.is_busy for report in reports)
