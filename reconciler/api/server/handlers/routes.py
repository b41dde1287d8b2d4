"""The handler for routes, which map a host and path to a service."""

from __future__ import annotations

from msgspec import UNSET

from reconciler.api.calls import routes as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.project_filter import make_project_filter
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.types.rows import RouteList


async def list_routes(ctx: RequestContext, call: calls.ListRoutes) -> RouteList:
    """List all routes, sorted by host and path."""
    state = await ctx.read_cluster_state()
    is_listed = make_project_filter(state, call.project)
    routes = live_route_rows(state, ctx.server_dependencies)
    ports = build_listen_port_rows(state, ctx.server_dependencies.ports)
    return RouteList(
        index=state.index,
        routes=tuple(row for row in routes if is_listed(row.service)),
        ports=tuple(row for row in ports if is_listed(row.service)) or UNSET,
        stale=responses.stale_read_response_field(ctx),
    )


CALLS = bind(calls.ListRoutes.handled_by(list_routes))
