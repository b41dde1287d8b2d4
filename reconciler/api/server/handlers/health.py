"""Handlers for the liveness and readiness checks, which need no token."""

from __future__ import annotations

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.server.error_responses import NoLeaderError
from reconciler.api.types.rows import LivenessResponse, ReadinessResponse


async def handle_liveness_check(ctx: RequestContext) -> Response:
    """Report that the process is alive and its event loop is running."""
    return responses.json_response(LivenessResponse("ok", ctx.server_dependencies.node))


async def handle_readiness_check(ctx: RequestContext) -> Response:
    """Report that the node has the cluster state and knows the leader."""
    leader = ctx.server_dependencies.ledger.leader
    if leader is None or not ctx.local_cluster_state.cluster:
        raise NoLeaderError(
            "readiness check failed: this node does not know of a leader",
            hint="try again in a second",
        )
    return responses.json_response(ReadinessResponse("ready", ctx.server_dependencies.node, leader))


CALLS = (
    Endpoint(
        "GET",
        "/healthz",
        handle_liveness_check,
        "Check that the node is alive",
        role="read",
        served_by="here",
        response_type=LivenessResponse,
        public=True,
    ),
    Endpoint(
        "GET",
        "/readyz",
        handle_readiness_check,
        "Check that the node is ready: it knows the leader",
        role="read",
        served_by="here",
        response_type=ReadinessResponse,
        public=True,
    ),
)
