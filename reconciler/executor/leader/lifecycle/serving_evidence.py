"""Find out whether a watched version still serves, although its replicas fail their probes."""

from __future__ import annotations

import msgspec

from reconciler.executor.agent.http_error_counts import ResponseCountsQuery
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.lifecycle.error_rate_monitor import (
    QueryNode,
    list_live_nodes,
    query_nodes,
)
from reconciler.executor.rpc.messages import AllocReport
from reconciler.fsm.state_records import Allocation, Deploy
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.error_rate_rollback import ResponseCounts, merge_response_counts
from reconciler.plan.serving import (
    ServingVerdict,
    accepts_requests,
    compute_watch_window_s,
    is_serving,
    judge_responses,
    judge_stopped_replicas,
)
from reconciler.plan.watch.revert_plan import list_replaced_services
from reconciler.plan.worker_failures import list_replicas


class ServingEvidence(msgspec.Struct, frozen=True):
    """Judges the services of a watch by their agents' reports and by the access logs."""

    ledger: Ledger
    agents: AgentPool
    query_node: QueryNode | None

    async def judge_services(self, deploy: Deploy) -> dict[str, ServingVerdict]:
        names = list_replaced_services(self.ledger.state, deploy)
        return {name: await self._judge(deploy, name) for name in names}

    async def _judge(self, deploy: Deploy, service: str) -> ServingVerdict:
        replicas = list_replicas(self.ledger.state, service)
        if any(map(is_serving, replicas)):
            return "serving"
        running = tuple(a.id for a in replicas if accepts_requests(a, self._get_report(a)))
        if not running:
            return judge_stopped_replicas(replicas)
        now_ms = self.ledger.clock.wall_ms()
        window_s = compute_watch_window_s(self.ledger.state, deploy, service, now_ms)
        return judge_responses(await self._count_responses(running, window_s))

    def _get_report(self, alloc: Allocation) -> AllocReport | None:
        is_current = self.agents.get_condition(alloc) != "unheard"
        return self.agents.get_report(alloc) if is_current else None

    async def _count_responses(self, allocs: tuple[str, ...], window_s: int) -> ResponseCounts:
        """Sum the counts of all nodes. If one does not respond, errors prove nothing."""
        if self.query_node is None:
            return ResponseCounts()
        query = ResponseCountsQuery(
            new_allocs=allocs, old_allocs=(), switch_age_s=0, window_s=window_s
        )
        nodes = list_live_nodes(self.ledger.state)
        reports = await query_nodes(self.query_node, nodes, query)
        counts = merge_response_counts(report.new for report in reports.values())
        successes = ResponseCounts(requests=counts.requests - counts.errors)
        return counts if reports.keys() == nodes else successes
