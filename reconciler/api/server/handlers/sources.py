"""Handlers that list, add, sync, suspend, resume and remove git sources."""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.handlers.webhooks import generate_webhook_secret
from reconciler.api.server.lookups import require_source
from reconciler.api.server.release_gate_bypass import bypass_release_gates_for_newest_commit
from reconciler.api.server.scope import check_token_may_resume_source
from reconciler.api.server.source_settings import prepare_repository, validate_source
from reconciler.api.server.views.sources import build_git_source_response, build_source_row
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.sources import AddSourceRequest, GitSourceResponse, SourceList
from reconciler.executor.leader.admission.rebuild_decisions import check_nodes_support_no_cache
from reconciler.git.repository_url import parse_location
from reconciler.git.sync_decisions import SyncOptions


async def list_sources(ctx: RequestContext) -> Response:
    """List all sources, sorted by name."""
    state = await ctx.read_cluster_state()
    rows = tuple(
        build_source_row(state.sources[name], state, ctx.server_dependencies)
        for name in sorted(state.sources)
    )
    return responses.json_response(
        SourceList(index=state.index, sources=rows, stale=responses.stale_read_response_field(ctx))
    )


async def show_source(ctx: RequestContext) -> Response:
    """Return the settings and sync status of one git source."""
    return build_git_source_response(ctx, await ctx.read_cluster_state(), ctx.path_param("name"))


async def add_source(ctx: RequestContext) -> Response:
    """Add a git source to the cluster. Unless it is suspended, check it for commits immediately."""
    body = ctx.decode_body(AddSourceRequest)
    source = validate_source(ctx.local_cluster_state, body)
    if body.suspended:
        source = replace(source, status="suspended")
    if (
        source.name not in ctx.local_cluster_state.sources
    ):  # otherwise adding it fails, and must change nothing
        await prepare_repository(ctx, source, body.object_format or None)
    await ctx.server_dependencies.sources.add(source)
    is_hosted = parse_location(source.url).kind == "own"
    secret = "" if is_hosted else await generate_webhook_secret(ctx, source.name)
    return build_git_source_response(
        ctx, ctx.local_cluster_state, source.name, status=201, secret=secret
    )


async def sync_source(ctx: RequestContext) -> Response:
    """Check a git source for new commits now, without waiting for its next poll."""
    name = require_source(ctx.local_cluster_state, ctx.path_param("name")).name
    no_cache = ctx.get_bool_query_param("no_cache")
    if no_cache:
        check_nodes_support_no_cache(ctx.local_cluster_state)
    if ctx.get_bool_query_param("now"):
        await bypass_release_gates_for_newest_commit(ctx, ctx.local_cluster_state.sources[name])
    await ctx.server_dependencies.sources.sync(
        name,
        SyncOptions(
            forced=ctx.get_bool_query_param("retry") or no_cache,
            allow_empty=ctx.get_bool_query_param("allow_empty"),
            discard_hotfix=ctx.get_bool_query_param("discard_hotfix"),
            no_cache=no_cache,
        ),
    )
    return build_git_source_response(ctx, ctx.local_cluster_state, name, status=202)


async def suspend_source(ctx: RequestContext) -> Response:
    """Stop polling a source until it is resumed. Its services keep running."""
    name = require_source(ctx.local_cluster_state, ctx.path_param("name")).name
    await ctx.server_dependencies.sources.suspend(name)
    return build_git_source_response(ctx, ctx.local_cluster_state, name)


async def resume_source(ctx: RequestContext) -> Response:
    """Resume the automatic deploys of a paused git source, and check it for new commits now."""
    check_token_may_resume_source(ctx, ctx.path_param("name"))
    name = require_source(ctx.local_cluster_state, ctx.path_param("name")).name
    await ctx.server_dependencies.sources.resume(name)
    return build_git_source_response(ctx, ctx.local_cluster_state, name)


async def remove_source(ctx: RequestContext) -> Response:
    """Remove a source and, with `prune`, its services."""
    name = require_source(ctx.local_cluster_state, ctx.path_param("name")).name
    await ctx.server_dependencies.sources.remove(name, prune=ctx.get_bool_query_param("prune"))
    return responses.json_response(
        DeletedResourceResponse(index=ctx.local_cluster_state.index, name=name)
    )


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
        response_type=GitSourceResponse,
        status=201,
        body_type=AddSourceRequest,
    ),
    Endpoint(
        "GET",
        "/v1/sources/{name}",
        show_source,
        "Get a source",
        role="read",
        served_by="read",
        response_type=GitSourceResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/sources/{name}",
        remove_source,
        "Remove a source",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
        query=(QueryParam("prune", "Also remove its services", "flag"),),
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/sync",
        sync_source,
        "Sync a source now",
        role="deploy",
        served_by="lead",
        response_type=GitSourceResponse,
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
        response_type=GitSourceResponse,
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/resume",
        resume_source,
        "Resume a source",
        role="deploy",
        served_by="lead",
        response_type=GitSourceResponse,
        checks_service_scope=True,
    ),
)
