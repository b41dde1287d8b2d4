"""Track which allocations and services a pass of the healing loop has to examine."""

from __future__ import annotations

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state import State
from reconciler.fsm.state_differences import find_changed_and_removed, find_changed_services
from reconciler.fsm.state_records import Allocation

RESYNC_INTERVAL_S = 10.0
"""Examine everything this often, even without new log entries or reports."""


class HealingWorklist:
    """The allocations and services that the healing loop must examine, because they changed.

    The loop removes an entry once it needs nothing. So the reports of a deploy do not make it
    examine all the other allocations again.
    """

    def __init__(self) -> None:
        self.allocs: set[str] = set()
        self.services: set[str] = set()
        self._state = State()
        self._reports: dict[str, dict[str, AllocReport]] = {}
        self._resynced_at = float("-inf")

    def is_resync_due(self, now: float) -> bool:
        return now - self._resynced_at >= RESYNC_INTERVAL_S

    def add_changes(self, state: State, agents: AgentPool, now: float) -> None:
        """Add whatever differs from the previous call: records, and the agents' reports."""
        if self.is_resync_due(now) or _node_statuses(state) != _node_statuses(self._state):
            self.allocs, self.services = set(state.allocations), set(state.services)
            self._resynced_at = now
        else:
            for allocs in find_changed_and_removed(self._state.allocations, state.allocations):
                self.allocs.update(alloc.id for alloc in allocs)
                self.services.update(alloc.service for alloc in allocs)
            self.services |= find_changed_services(self._state, state)
        reports = {a.node: dict(a.allocs) for a in agents.all_connections() if a.connected}
        for node in reports.keys() | self._reports.keys():
            before = self._reports.get(node, {})
            after = reports.get(node, {})
            for differing in find_changed_and_removed(before, after):
                self.allocs.update(report.alloc for report in differing)
        self._state = state
        self._reports = reports

    def remove_alloc_if_healthy(self, alloc: Allocation) -> None:
        """Remove an allocation that is healthy by both its record and its report, unless it has
        hit a limit that is not recorded yet.
        """
        report = self._reports.get(alloc.node, {}).get(alloc.id)
        if (
            report is not None
            and alloc.status == "healthy"
            and alloc_condition_from_report(alloc, report) == "well"
            and report.oom_kills <= alloc.oom_kills
            and report.refused_forks <= alloc.refused_forks
        ):
            self.allocs.discard(alloc.id)


def _node_statuses(state: State) -> dict[str, str]:
    return {node.name: node.status for node in state.nodes.values()}
