"""Collect the current metrics of all nodes for an API request."""

from __future__ import annotations

import asyncio

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.errors import MillError
from reconciler.executor.agent.metrics import METRICS_RPC, MetricsRequest, NodeMetrics

NODE_METRICS_TIMEOUT_S = 3.0
"""A node that has not responded by then is omitted, since a scrape times out after 10 s."""


async def collect_node_metrics(
    ctx: RequestContext,
    *,
    with_time_series: bool = False,
    recent: bool = False,
    timeout_s: float = NODE_METRICS_TIMEOUT_S,
) -> dict[str, NodeMetrics]:
    """Fetch the metrics of every node that responds, by node name."""
    peers = ctx.server_dependencies.peers
    if peers is None:
        return {}
    up = [
        name
        for name, node in sorted(ctx.local_cluster_state.nodes.items())
        if node.status != "down"
    ]
    results = await asyncio.gather(
        *(
            peers.call(name, METRICS_RPC, MetricsRequest(with_time_series, recent), timeout_s)
            for name in up
        ),
        return_exceptions=True,
    )
    for error in results:
        if isinstance(error, BaseException) and not isinstance(error, MillError):
            raise error
    return {
        name: result
        for name, result in zip(up, results, strict=True)
        if isinstance(result, NodeMetrics)
    }
