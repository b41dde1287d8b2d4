"""Handlers that turn a service's maintenance mode on and off."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.api.calls import maintenance as calls
from reconciler.api.server.bind import bind
from reconciler.api.server.edge_confirmation import describe_unconfirmed_edges
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.scope import require_accessible_service
from reconciler.api.server.views.services import build_maintenance_row
from reconciler.api.types.maintenance import MaintenanceResponse
from reconciler.edge.routing_table import render_maintenance_message
from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.commands import SetMaintenanceMode
from reconciler.fsm.state import State
from reconciler.language.routes import MAX_PAGE_BYTES


async def start_maintenance(
    ctx: RequestContext, call: calls.StartMaintenance
) -> MaintenanceResponse:
    """Answer a service's routes with the maintenance page. No deploy, gate or hold delays that."""
    name = require_accessible_service(ctx, call.name)
    state = ctx.local_cluster_state
    message = call.body.message if call.body.message.strip() else ""
    if len(render_maintenance_message(message).encode()) > MAX_PAGE_BYTES:
        raise Unprocessable(
            f"cannot turn on maintenance mode for {name}: the message exceeds the limit of "
            f"{MAX_PAGE_BYTES // 1000} KB",
            hint="shorten the message",
        )
    spec = state.live_spec(name)
    # A first deploy may be about to publish routes.
    if spec is not None and all(route.redirect for route in spec.routes):
        raise Conflict(
            f"cannot turn on maintenance mode for {name}: no route leads to it",
            hint=f"choose a service from `mill routes`, or stop this one: mill scale {name}=0",
        )
    return await _set_mode(ctx, SetMaintenanceMode(name, True, ctx.caller_name, message))


async def end_maintenance(ctx: RequestContext, call: calls.EndMaintenance) -> MaintenanceResponse:
    """Send a service's requests to its containers again."""
    name = require_accessible_service(ctx, call.name)
    state = await ctx.read_cluster_state()
    if name in state.services and state.services[name].maintenance is None:
        # Without a log entry, the cluster can still go back to a version that lacks this mode.
        return _build_response(state, name, "")
    return await _set_mode(ctx, SetMaintenanceMode(name, False, ctx.caller_name))


async def _set_mode(ctx: RequestContext, command: SetMaintenanceMode) -> MaintenanceResponse:
    await ctx.server_dependencies.ledger.propose_command(command)
    state = ctx.local_cluster_state
    return _build_response(state, command.service, await describe_unconfirmed_edges(ctx))


def _build_response(state: State, name: str, unconfirmed: str) -> MaintenanceResponse:
    service = state.services.get(name)
    mode = service.maintenance if service else None
    warnings = list(_list_open_routes(state, name) if mode else _list_closed_routes(state, name))
    if unconfirmed:
        warnings.append(unconfirmed)
    notes = (
        "workers and scheduled tasks keep running",
        f"`watch_errors` sees no requests to {name} meanwhile, so it cannot roll a release back",
        f"`mill forward {name}` still reaches the app",
    )
    return MaintenanceResponse(
        index=state.index,
        service=name,
        maintenance=build_maintenance_row(mode) if mode else None,
        notes=notes if mode else (),
        warnings=tuple(warnings),
    )


def _list_open_routes(state: State, name: str) -> Iterator[str]:
    """Describe the routes of other services that still send visitors to a service."""
    for other, service in sorted(state.services.items()):
        spec = state.live_spec(other)
        for route in spec.routes if spec and not service.maintenance else ():
            if not route.maintenance and any(share.service == name for share in route.split):
                yield (
                    f"the `split` of {route.host}{route.path} still sends visitors to {name}; "
                    f"to close that route too, run: mill maintenance on {other}"
                )


def _list_closed_routes(state: State, name: str) -> Iterator[str]:
    """Describe the routes of a service whose manifest has a maintenance page."""
    spec = state.live_spec(name)
    for route in spec.routes if spec else ():
        if route.maintenance:
            yield (
                f"{route.host}{route.path} still shows the page of its `maintenance` attribute; "
                "deploy without that attribute"
            )


CALLS = bind(
    calls.StartMaintenance.handled_by(start_maintenance),
    calls.EndMaintenance.handled_by(end_maintenance),
)
