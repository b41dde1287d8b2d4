"""Handlers that list, add, sync, suspend, resume and remove git sources."""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint import Endpoint, QueryParam, RequestContext
from reconciler.api.server.gate_bypass import bypass_gates_for_head
from reconciler.api.server.handlers.source_responses import (
    build_git_source_response,
    build_source_row,
    require_source,
)
from reconciler.api.server.handlers.webhooks import generate_webhook_secret
from reconciler.api.server.source_permissions import check_token_may_resume_source
from reconciler.api.server.source_settings import prepare_repository, validate_source
from reconciler.api.types.answers import Removed
from reconciler.api.types.sources import SourceAnswer, SourceBody, SourceList
from reconciler.executor.leader.admission.build_inputs import check_nodes_support_no_cache
from reconciler.git.decide import SyncOptions
from reconciler.git.location import parse_location


async def list_sources(ctx: RequestContext) -> Response:
    """List all sources, sorted by name."""
    state = await ctx.read_state()
    rows = tuple(
        build_source_row(state.sources[name], state, ctx.backend) for name in sorted(state.sources)
    )
    return responses.json_response(
        SourceList(index=state.index, sources=rows, stale=responses.stale_read_flag(ctx))
    )


async def show_source(ctx: RequestContext) -> Response:
    """Return the settings and sync status of one git source."""
    return build_git_source_response(ctx, await ctx.read_state(), ctx.path_param("name"))


async def add_source(ctx: RequestContext) -> Response:
    """Add a git source to the cluster. Unless it is suspended, check it for commits immediately."""
    body = ctx.decode_body(SourceBody)
    source = validate_source(ctx.state, body)
    if body.suspended:
        source = replace(source, status="suspended")
    if source.name not in ctx.state.sources:  # otherwise adding it fails, and must change nothing
        await prepare_repository(ctx, source, body.object_format or None)
    await ctx.backend.sources.add(source)
    is_hosted = parse_location(source.url).kind == "own"
    secret = "" if is_hosted else await generate_webhook_secret(ctx, source.name)
    return build_git_source_response(ctx, ctx.state, source.name, status=201, secret=secret)


async def sync_source(ctx: RequestContext) -> Response:
    """Check a git source for new commits now, without waiting for its next poll."""
    name = require_source(ctx.state, ctx.path_param("name")).name
    no_cache = ctx.query_flag("no_cache")
    if no_cache:
        check_nodes_support_no_cache(ctx.state)
    if ctx.query_flag("now"):
        await bypass_gates_for_head(ctx, ctx.state.sources[name])
    await ctx.backend.sources.sync(
        name,
        SyncOptions(
            forced=ctx.query_flag("retry") or no_cache,
            allow_empty=ctx.query_flag("allow_empty"),
            discard_hotfix=ctx.query_flag("discard_hotfix"),
            no_cache=no_cache,
        ),
    )
    return build_git_source_response(ctx, ctx.state, name, status=202)


async def suspend_source(ctx: RequestContext) -> Response:
    """Stop polling a source until it is resumed. Its services keep running."""
    name = require_source(ctx.state, ctx.path_param("name")).name
    await ctx.backend.sources.suspend(name)
    return build_git_source_response(ctx, ctx.state, name)


async def resume_source(ctx: RequestContext) -> Response:
    """Resume the automatic deploys of a paused git source, and check it for new commits now."""
    check_token_may_resume_source(ctx, ctx.path_param("name"))
    name = require_source(ctx.state, ctx.path_param("name")).name
    await ctx.backend.sources.resume(name)
    return build_git_source_response(ctx, ctx.state, name)


async def remove_source(ctx: RequestContext) -> Response:
    """Remove a source and, with `prune`, its services."""
    name = require_source(ctx.state, ctx.path_param("name")).name
    await ctx.backend.sources.remove(name, prune=ctx.query_flag("prune"))
    return responses.json_response(Removed(index=ctx.state.index, name=name))


CALLS = (
    Endpoint(
        "GET",
        "/v1/sources",
        list_sources,
        "List sources",
        role="read",
        served_by="read",
        response_type=SourceList,
    ),
    Endpoint(
        "POST",
        "/v1/sources",
        add_source,
        "Add a source",
        role="admin",
        served_by="lead",
        response_type=SourceAnswer,
        status=201,
        body_type=SourceBody,
    ),
    Endpoint(
        "GET",
        "/v1/sources/{name}",
        show_source,
        "Get a source",
        role="read",
        served_by="read",
        response_type=SourceAnswer,
    ),
    Endpoint(
        "DELETE",
        "/v1/sources/{name}",
        remove_source,
        "Remove a source",
        role="admin",
        served_by="lead",
        response_type=Removed,
        query=(QueryParam("prune", "Also remove its services", "flag"),),
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/sync",
        sync_source,
        "Sync a source now",
        role="deploy",
        served_by="lead",
        response_type=SourceAnswer,
        status=202,
        query=(
            QueryParam(
                "allow_empty", "Deploy even if that removes all of the source's services", "flag"
            ),
            QueryParam("retry", "Deploy even a version that was rolled back", "flag"),
            QueryParam("discard_hotfix", "Discard manual changes (hotfixes)", "flag"),
            QueryParam("no_cache", "Rebuild every image without the build cache", "flag"),
            QueryParam(
                "now", "Bypass the release gates once (role admin)", "flag", is_audited=True
            ),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/suspend",
        suspend_source,
        "Suspend a source; its services keep running",
        role="admin",
        served_by="lead",
        response_type=SourceAnswer,
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/resume",
        resume_source,
        "Resume a source",
        role="deploy",
        served_by="lead",
        response_type=SourceAnswer,
        checks_service_scope=True,
    ),
)
