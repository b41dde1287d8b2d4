"""The handler that queries the audit logs of all nodes."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.audit_log import AUDIT_QUERY_RPC, AuditQuery, AuditQueryResult
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.time_params import parse_time_param
from reconciler.api.types.tokens import AuditList
from reconciler.errors import MillError

DEFAULT_ROWS, MAX_ROWS = 1_000, 10_000
PEER_QUERY_TIMEOUT_S = 5.0
AUDIT_MIN_FORMAT = 5
"""The first format version whose nodes have an audit log."""


# -- querying --------------------------------------------------------------------------------------


async def list_audit_records(ctx: RequestContext) -> Response:
    """List the newest audit records of all nodes, oldest first."""
    backend, state = ctx.server_dependencies, ctx.local_cluster_state
    limit = ctx.get_int_query_param("limit", DEFAULT_ROWS)
    query = AuditQuery(
        limit,
        parse_time_param(ctx.get_str_query_param("since"), backend.clock.wall_ms()),
        ctx.get_str_query_param("by"),
        ctx.get_str_query_param("name"),
    )

    async def query_node(node: str) -> AuditQueryResult:
        if node == backend.node and backend.audit is not None:
            return await backend.audit.query(query)
        if state.nodes[node].format < AUDIT_MIN_FORMAT:
            return AuditQueryResult(
                (), "the node runs an older version of mill, which has no audit log"
            )
        if backend.peers is None or state.nodes[node].status == "down":
            return AuditQueryResult((), "the node is not responding")
        try:
            return await backend.peers.call(node, AUDIT_QUERY_RPC, query, PEER_QUERY_TIMEOUT_S)
        except MillError as error:
            return AuditQueryResult((), error.what)

    names = sorted(state.nodes)
    results = await asyncio.gather(*map(query_node, names))
    rows = sorted((row for result in results for row in result.rows), key=lambda row: row.at)
    return responses.json_response(
        AuditList(
            index=state.index,
            calls=tuple(rows[-limit:]),
            missing={
                name: result.error
                for name, result in zip(names, results, strict=True)
                if result.error
            },
        )
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/audit",
        list_audit_records,
        "List audit records of changes, secret reads and exec sessions",
        role="admin",
        served_by="here",
        response_type=AuditList,
        audit_exempt=True,
        query=(
            QueryParam(
                "since", "Only records newer than a duration such as `10m`, or an RFC 3339 time"
            ),
            QueryParam("by", "Only calls made with the token that has this name or ID"),
            QueryParam(
                "name", "Only calls about the service, secret, node or other object with this name"
            ),
            QueryParam(
                "limit",
                "Maximum number of records; the newest are returned",
                "integer",
                minimum=1,
                maximum=MAX_ROWS,
            ),
        ),
    ),
)
