"""Track the drains, moves and reboots whose failed requests say nothing about a release."""

from __future__ import annotations

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State
from reconciler.language.spec import list_needed_services
from reconciler.plan.dependency_order import is_meant_to_run
from reconciler.plan.error_rate_rollback import ERROR_WINDOW_S
from reconciler.plan.missing_containers import MISSING_CONTAINER_REASONS

SETTLE_S = 5.0
"""Requests can fail for this long after an outage, while the app replaces its connections."""


class PlannedOutageTracker:
    """Says whether a service's error counts may include a reboot or a dependency's maintenance.

    It sees an outage only if it is polled during that outage.
    """

    def __init__(self) -> None:
        self._stopped: set[str] = set()
        self._last_down_s: dict[str, float] = {}
        self._rebooted_s: dict[tuple[str, str, int], float] = {}
        """When each missing container was noticed, by service, node and number of restarts."""

    def list_rebooted_nodes(
        self, state: State, agents: AgentPool, service: str, now_s: float
    ) -> set[str]:
        """Return the nodes that have recently lost a service's container, or have yet to say so.

        During a shutdown, the ingress still sends requests to the stopped container.
        """
        nodes = set()
        for alloc in state.active_allocs_of_service(service):
            agent = agents.get_if_connected(alloc.node)
            if agent is None:
                nodes.add(alloc.node)
                continue
            report = agent.allocs.get(alloc.id)
            reasons = (alloc.reason, report.local_restart_reason if report else "")
            is_missing = alloc.status == "healthy" and report is None
            if alloc.live and (is_missing or MISSING_CONTAINER_REASONS.intersection(reasons)):
                self._rebooted_s.setdefault((service, alloc.node, alloc.restarts), now_s)
        for (name, node, _), at_s in self._rebooted_s.items():
            if name == service and now_s <= at_s + ERROR_WINDOW_S + SETTLE_S:
                nodes.add(node)
        return nodes

    def affects_errors_of(self, state: State, service: str, now_s: float) -> bool:
        spec = state.live_spec(service)
        names = list_needed_services(spec) - {service} if spec else set()
        for name in names:
            allocs = state.active_allocs_of_service(name)
            if not is_meant_to_run(state, name) or any(a.status == "healthy" for a in allocs):
                self._stopped.discard(name)
            elif name in self._stopped or _is_in_maintenance(state, name):
                self._stopped.add(name)
                self._last_down_s[service] = now_s
        last_down_s = self._last_down_s.get(service)
        return last_down_s is not None and now_s <= last_down_s + ERROR_WINDOW_S + SETTLE_S


def _is_in_maintenance(state: State, service: str) -> bool:
    """Return True if a service's volume is moving, or it was last healthy on a draining node."""
    spec = state.live_spec(service)
    volumes = (state.volumes.get(volume.name) for volume in spec.volumes) if spec else ()
    if any(volume and volume.move for volume in volumes):
        return True
    allocs = find_allocs_of_service(state.allocations, service)
    last = max(allocs, key=lambda alloc: alloc.healthy_ms, default=None)
    node = state.nodes.get(last.node) if last else None
    return node is not None and node.status == "draining"
