"""The handler for routes, which map a host and path to a service."""

from __future__ import annotations

from msgspec import UNSET

from reconciler.api.calls import routes as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.types.rows import RouteList


async def list_routes(ctx: RequestContext, _call: calls.ListRoutes) -> RouteList:
    """List all routes, sorted by host and path."""
    state = await ctx.read_cluster_state()
    return RouteList(
        index=state.index,
        routes=live_route_rows(state, ctx.server_dependencies),
        ports=build_listen_port_rows(state, ctx.server_dependencies.ports) or UNSET,
        stale=responses.stale_read_response_field(ctx),
    )


CALLS = bind(calls.ListRoutes.handled_by(list_routes))
