"""Handlers that list, add, sync, suspend, resume and remove git sources."""

from __future__ import annotations

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint import (
    Endpoint,
    QueryParam,
    RequestContext,
    parse_bounded_duration_ms,
)
from reconciler.api.server.gate_bypass import bypass_gates_for_head
from reconciler.api.server.handlers.source_responses import (
    build_git_source_response,
    build_source_row,
    require_source,
)
from reconciler.api.server.handlers.webhooks import generate_webhook_secret, store_generated_secret
from reconciler.api.server.source_environments import with_validated_environment
from reconciler.api.server.source_permissions import check_token_may_resume_source
from reconciler.api.types.answers import Removed
from reconciler.api.types.sources import SourceAnswer, SourceBody, SourceList
from reconciler.compat import DataFormatRequirement
from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.admission.build_inputs import check_nodes_support_no_cache
from reconciler.fsm.codec import check_all_nodes_support_format
from reconciler.fsm.commands import CreateHostedRepository, DeleteHostedRepository
from reconciler.fsm.records import ForgeKind, ObjectFormat, Source
from reconciler.fsm.sealing import deploy_key_secret_name
from reconciler.fsm.state import State
from reconciler.git.decide import SyncOptions
from reconciler.git.forge import detect_forge
from reconciler.git.location import (
    HEAD,
    check_transport_safe_for_credentials,
    parse_location,
    split_manifest_path,
    validate_branch_name,
)
from reconciler.git.signers import normalize_allowed_signers
from reconciler.git.ssh_keys import check_host_known, generate_deploy_key
from reconciler.git.tag_selection import validate_tag_settings
from reconciler.language.limits import NAME_RE

URL_USER_SINCE = 6
"""Nodes of older formats reject a URL with a user name."""
MIN_POLL_MS = 1_000
MAX_KNOWN_HOSTS_CHARS = 16_384
MAX_SOURCE_ENTRIES = 1_000
"""The limit on a source's services, hosts and variables together; equal to a manifest's service
limit.
"""
MAX_SOURCE_ENTRY_CHARS = 4_096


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
    """Add a git source to the cluster, and check it for commits immediately."""
    body = ctx.decode_body(SourceBody)
    source = with_validated_environment(
        ctx.state,
        _validate_source(ctx.state, body),
        body.environment or "",
        body.environment_host or "",
        body.secrets or (),
    )
    location = parse_location(source.url)
    if body.object_format and location.kind != "own":
        raise Unprocessable(
            "the git object format (SHA-1 or SHA-256) can be set only for a repository in the "
            "cluster",
            hint="omit --object-format: it is detected for other repositories",
        )
    if location.user:
        check_all_nodes_support_format(
            DataFormatRequirement(URL_USER_SINCE, "a user name in a source's URL"), ctx.state
        )
    if location.kind == "ssh":
        await check_host_known(location, source.known_hosts)
        if not source.secret_ref and source.name not in ctx.state.sources:
            await store_generated_secret(
                ctx, deploy_key_secret_name(source.name), generate_deploy_key(location)
            )
    if location.kind == "own":
        await _ensure_hosted_repository(ctx, source, location.path, body.object_format or None)
    await ctx.backend.sources.add(source)
    secret = await generate_webhook_secret(ctx, source.name) if location.kind != "own" else ""
    return build_git_source_response(ctx, ctx.state, source.name, status=201, secret=secret)


async def _ensure_hosted_repository(
    ctx: RequestContext, source: Source, name: str, object_format: ObjectFormat | None
) -> None:
    """Ensure that a new source's cluster-hosted repository exists. It is created only if it has the
    source's name.
    """
    if source.name in ctx.state.sources:
        return
    existing = ctx.state.repositories.get(name)
    if existing is not None:
        if object_format in (None, existing.object_format):
            return
        if existing.refs or name != source.name:
            raise Conflict(
                f"repository {name} already exists and uses {existing.object_format}",
                hint="omit --object-format, or choose another name",
            )
        await ctx.backend.ledger.propose(DeleteHostedRepository(name))  # nothing was pushed to it
    if name != source.name:
        raise NotFound(
            f"repository {name} not found in the cluster",
            hint=f"create it with: mill git add {name}",
        )
    await ctx.backend.ledger.propose(
        CreateHostedRepository(
            name, "main" if source.branch == HEAD else source.branch, object_format or "sha1"
        )
    )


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


def _validate_source(state: State, body: SourceBody) -> Source:
    if not NAME_RE.fullmatch(body.name):
        raise Unprocessable(
            f"invalid source name {body.name[:60]!r}",
            hint="use at most 40 lowercase letters, digits and single '-', starting with a letter",
        )
    poll_ms = parse_bounded_duration_ms(body.poll)
    if poll_ms is None or poll_ms < MIN_POLL_MS:
        raise Unprocessable(
            f"invalid poll interval {body.poll[:40]!r}",
            hint="use a duration from 1s to 30d, such as 10s",
        )
    location = parse_location(body.url)
    split_manifest_path(body.path)
    if body.secret_ref:
        if body.secret_ref not in state.secrets:
            raise Unprocessable(
                f"secret {body.secret_ref[:128]} not found",
                hint=f"create it with: mill secret set {body.secret_ref[:128]}",
            )
        check_transport_safe_for_credentials(location)
    if len(body.known_hosts) > MAX_KNOWN_HOSTS_CHARS:
        raise Unprocessable(
            "cannot add the git source: known_hosts is too long",
            hint="include only the lines for this server",
        )
    kind, api = _resolve_forge(state, body)
    entries = (*body.services, *body.hosts, *body.variables, *body.variables.values())
    if len(entries) > MAX_SOURCE_ENTRIES or any(
        len(entry) > MAX_SOURCE_ENTRY_CHARS for entry in entries
    ):
        raise Unprocessable(
            "the source has too many services, hosts or variables, or one is too long",
            hint=f"use at most {MAX_SOURCE_ENTRIES}, each of at most {MAX_SOURCE_ENTRY_CHARS} "
            "characters",
        )
    return Source(
        name=body.name,
        url=body.url,
        branch=validate_branch_name(body.branch),
        tags=validate_tag_settings(body.tags or "", body.branch, body.url),
        path=body.path,
        poll_ms=poll_ms,
        secret_ref=body.secret_ref,
        services=tuple(sorted(set(body.services))),
        hosts=tuple(sorted({host.lower() for host in body.hosts})),
        variables=tuple(sorted(body.variables.items())),
        known_hosts=body.known_hosts.strip(),
        forge_kind=kind,
        forge_url=api,
        no_rewrites=body.no_rewrites,
        require_signed=normalize_allowed_signers(body.require_signed)
        if body.require_signed
        else "",
        forge_secret=body.forge.secret_ref if body.forge else "",
        privileged=body.privileged,
    )


def _resolve_forge(state: State, body: SourceBody) -> tuple[ForgeKind, str]:
    """Return the kind and API URL of the forge that receives commit statuses, or two
    empty strings.
    """
    if body.forge is None:
        return "", ""
    if body.forge.secret_ref not in state.secrets:
        raise Unprocessable(
            f"secret {body.forge.secret_ref[:128]!r} not found",
            hint="store a token that may set commit statuses with: mill secret set NAME",
        )
    if body.forge.url:
        check_transport_safe_for_credentials(parse_location(body.forge.url.rstrip("/") + "/api"))
    return detect_forge(body.url, body.forge.kind, body.forge.url)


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
