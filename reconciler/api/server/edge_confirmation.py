"""Name the nodes whose ingress has not applied a change of access."""

from __future__ import annotations

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.executor.leader.nodes.status_commands import list_nodes_without_agent
from reconciler.ledger.draft_ledger import DraftLedger

EDGE_CONFIRM_TIMEOUT_S = 2.0
"""A script relies on the change as soon as the call returns, so the call confirms it. A healthy
edge needs milliseconds."""


async def describe_unconfirmed_edges(ctx: RequestContext) -> str:
    """Wait for the edges to serve the current state. Return a warning if some do not, or ""."""
    if isinstance(ctx.server_dependencies.ledger, DraftLedger):
        return ""  # nothing is committed yet
    nodes = await _wait_for_edges(ctx, ctx.local_cluster_state.index)
    if not nodes:
        return ""
    return f"the ingress of {', '.join(nodes)} has not confirmed the change yet; see: mill status"


async def _wait_for_edges(ctx: RequestContext, index: int) -> list[str]:
    agents = ctx.server_dependencies.deploys.agents()
    if agents is None:  # this node is no longer the leader, so it cannot tell
        return sorted(ctx.local_cluster_state.nodes)

    def list_lagging_nodes() -> list[str]:
        return [
            agent.node
            for agent in agents.agents_serving_traffic()
            if agent.edge_index < index or agent.heartbeat.edge_error
        ]

    await agents.wait_until_or_timeout(EDGE_CONFIRM_TIMEOUT_S, lambda: not list_lagging_nodes())
    return sorted(
        {*list_lagging_nodes(), *list_nodes_without_agent(ctx.local_cluster_state, agents)}
    )
