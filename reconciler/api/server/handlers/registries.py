"""Handlers for the mirrors of image registries."""

from __future__ import annotations

from reconciler.api.calls import registries as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.registries import RegistryList, RegistryResponse, RegistryRow
from reconciler.errors import NotFound, Unprocessable
from reconciler.fsm.commands import SetRegistryMirrors
from reconciler.oci.mirror_settings import MAX_MIRRORS, check_registry_name, normalize_mirror_url


async def list_registries(ctx: RequestContext, _call: calls.ListRegistries) -> RegistryList:
    """List the registries that have mirrors, sorted by name."""
    state = await ctx.read_cluster_state()
    rows = tuple(
        RegistryRow(name=name, mirrors=mirrors)
        for name, mirrors in sorted(state.registry_mirrors.items())
    )
    return RegistryList(
        index=state.index, registries=rows, stale=responses.stale_read_response_field(ctx)
    )


async def set_registry_mirrors(
    ctx: RequestContext, call: calls.SetRegistryMirrors
) -> RegistryResponse:
    """Replace the mirrors of a registry."""
    check_registry_name(call.name)
    mirrors = tuple(dict.fromkeys(map(normalize_mirror_url, call.body.mirrors)))
    if not 0 < len(mirrors) <= MAX_MIRRORS:
        raise Unprocessable(
            f"cannot set the mirrors of {call.name}: expected 1 to {MAX_MIRRORS} URLs, got "
            f"{len(mirrors)}",
            hint=f"list fewer, or remove all of them with: mill registry remove {call.name}",
        )
    await ctx.server_dependencies.ledger.propose_command(
        SetRegistryMirrors(call.name, mirrors, ctx.caller_name)
    )
    return RegistryResponse(name=call.name, mirrors=mirrors, index=ctx.local_cluster_state.index)


async def remove_registry_mirrors(
    ctx: RequestContext, call: calls.RemoveRegistryMirrors
) -> DeletedResourceResponse:
    """Remove the mirrors of a registry, so that nodes contact only the registry itself."""
    if call.name not in ctx.local_cluster_state.registry_mirrors:
        raise NotFound(
            f"cannot remove the mirrors of {call.name[:70]}: it has none",
            hint="list them with: mill registry list",
        )
    await ctx.server_dependencies.ledger.propose_command(
        SetRegistryMirrors(call.name, (), ctx.caller_name)
    )
    return DeletedResourceResponse(index=ctx.local_cluster_state.index, name=call.name)


CALLS = bind(
    calls.ListRegistries.handled_by(list_registries),
    calls.SetRegistryMirrors.handled_by(set_registry_mirrors),
    calls.RemoveRegistryMirrors.handled_by(remove_registry_mirrors),
)
