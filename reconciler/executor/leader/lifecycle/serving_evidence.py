"""Find out whether a watched version still serves, although its replicas fail their probes."""

from __future__ import annotations

import asyncio
from typing import Literal

import msgspec

from reconciler.executor.agent.http_error_counts import ResponseCountsQuery
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.alloc_status import alloc_condition_from_report
from reconciler.executor.leader.lifecycle.error_rate_monitor import QueryNode, try_query_node
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.error_rate_rollback import (
    ERROR_WINDOW_S,
    ResponseCounts,
    merge_response_counts,
)
from reconciler.plan.releases.watch_scope import list_watched_services
from reconciler.plan.restart_policy import is_routed_while_unhealthy
from reconciler.plan.stored_reasons import is_probe_failure, is_refused_probe
from reconciler.plan.worker_failures import list_replicas

MIN_FAILED_REQUESTS = 3
"""One visit to a broken page says nothing about the other pages."""
MIN_WINDOW_S = 3
"""The access log lags by a second, and is counted in whole seconds."""

ServingVerdict = Literal["serving", "unknown", "down"]
"""`down`: the version has crashed, or gets requests and answers none below 500. `unknown`: it runs,
but has recently passed no probe and had too few requests to tell.
"""


class ServingEvidence(msgspec.Struct, frozen=True):
    """Judges the services of a watch by their agents' reports and by the access logs."""

    ledger: Ledger
    agents: AgentPool
    query_node: QueryNode | None

    async def judge_services(self, deploy: Deploy) -> dict[str, ServingVerdict]:
        names = list_watched_services(self.ledger.state, deploy)
        return {name: await self._judge(deploy, name) for name in names}

    async def _judge(self, deploy: Deploy, service: str) -> ServingVerdict:
        replicas = list_replicas(self.ledger.state, service)
        if any(alloc.status == "healthy" or alloc.is_busy for alloc in replicas):
            return "serving"
        reports = {a.id: self._get_report(a) for a in replicas if is_routed_while_unhealthy(a)}
        running = {
            alloc_id: report
            for alloc_id, report in reports.items()
            if report is None or (report.phase == "running" and not report.refuses)
        }
        if not running:
            # A slow start of the old version can outlast the five minutes before healing's restart.
            is_restarting = any(
                is_probe_failure(alloc.reason) and not is_refused_probe(alloc.reason)
                for alloc in replicas
                if alloc.id not in reports
            )
            return "unknown" if is_restarting else "down"
        counts = await self._count_responses(tuple(running), self._get_window_s(deploy, service))
        if counts.requests > counts.errors:
            return "serving"
        return "down" if counts.errors >= MIN_FAILED_REQUESTS else "unknown"

    def _get_report(self, alloc: Allocation) -> AllocReport | None:
        agent = self.agents.get_if_connected(alloc.node)
        report = agent.allocs.get(alloc.id) if agent else None
        return None if alloc_condition_from_report(alloc, report) == "unheard" else report

    def _get_window_s(self, deploy: Deploy, service: str) -> int:
        """Return a recent period that lies safely within the series of failed probes."""
        spec = self.ledger.state.live_spec(service)
        window_ms = (spec.health.unhealthy - 1) * spec.health.interval_ms // 2 if spec else 0
        if deploy.pending_revert:
            window_ms += self.ledger.clock.wall_ms() - deploy.pending_revert.since_ms
        return min(max(window_ms // 1000, MIN_WINDOW_S), ERROR_WINDOW_S)

    async def _count_responses(self, allocs: tuple[str, ...], window_s: int) -> ResponseCounts:
        """Sum the counts of all nodes. If one does not respond, errors prove nothing."""
        if self.query_node is None:
            return ResponseCounts()
        query = ResponseCountsQuery(
            new_allocs=allocs, old_allocs=(), switch_age_s=0, window_s=window_s
        )
        nodes = [node.name for node in self.ledger.state.nodes.values() if node.status != "down"]
        reports = await asyncio.gather(*(try_query_node(self.query_node, n, query) for n in nodes))
        counts = merge_response_counts(report.new for report in reports if report)
        return counts if all(reports) else ResponseCounts(requests=counts.requests - counts.errors)
