"""Handlers that start deploys. Restarts, rollbacks, scaling and removals are deploys too."""

from __future__ import annotations

import re
from functools import partial
from urllib.parse import unquote

from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.calls import deploys as calls
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import (
    RequestContext,
    cancel_on_disconnect,
    deploy_idempotency_key,
    parse_allow_unsafe,
)
from reconciler.api.server.handlers.deploys.manifest_requests import (
    STRATEGIES,
    parse_deploy_request,
)
from reconciler.api.server.handlers.deploys.stream import start_and_respond
from reconciler.api.server.lookups import require_source
from reconciler.api.server.request_bodies import validate_pause_reason
from reconciler.api.server.scope import reject_service_scoped_token, require_accessible_service
from reconciler.api.types.tokens import REASON
from reconciler.errors import Unprocessable, printable
from reconciler.executor.leader.admission.change_requests import (
    ChangeRequest,
    RemovalRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    SourceRollbackRequest,
)
from reconciler.fsm.token_scopes import list_scopes
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS

MAX_STOP_REASON_CHARS = 200


async def start_deploy(ctx: RequestContext, call: calls.StartDeploy) -> Response:
    """Validate the request's manifest, start its deploy and stream the deploy's events.

    With `detach`, return the stream's URL instead.
    """
    request = parse_deploy_request(ctx, call)
    await cancel_on_disconnect(
        ctx.request, ctx.server_dependencies.deploys.warm_manifest_parse_cache(request)
    )
    if request.prune and any(scope.services is not None for scope in request.scopes):
        reject_service_scoped_token(ctx, "prune")
    wait = call.wait
    return await start_and_respond(
        ctx,
        call,
        lambda notify: ctx.server_dependencies.deploys.start(
            request,
            notify if wait else None,
            build_first=wait and not call.detach,
        ),
    )


async def _start_change(
    ctx: RequestContext, call: calls.DeployCall, request: ChangeRequest
) -> Response:
    request = replace(request, scopes=list_scopes(ctx.token))
    return await start_and_respond(
        ctx, call, partial(ctx.server_dependencies.deploys.start, request)
    )


async def restart_services(
    ctx: RequestContext, call: calls.RestartServices | calls.RestartServicesAlias
) -> Response:
    """Start a deploy that replaces the containers of services without changing their specs."""
    names = sorted({call.name, *call.also})
    services = [require_accessible_service(ctx, name) for name in names]
    key = deploy_idempotency_key(ctx)
    request = RestartRequest(
        services,
        ctx.build_deploy_trigger("restart"),
        key,
        parse_allow_unsafe(call.allow_unsafe),
        strategy=STRATEGIES.get(call.strategy),
    )
    return await _start_change(ctx, call, request)


async def rollback_services(ctx: RequestContext, call: calls.RollbackServices) -> Response:
    """Start a deploy that rolls services back to an earlier revision."""
    name = require_accessible_service(ctx, call.name)
    also = [require_accessible_service(ctx, other) for other in call.also]
    body = call.body
    to = body.to
    reason = validate_pause_reason(body.reason or "")
    if to is not None and to < 1:
        raise Unprocessable(f"invalid revision {to}", hint="revisions are numbered from 1")
    key = deploy_idempotency_key(ctx)
    request = RollbackRequest(
        name,
        to,
        ctx.build_deploy_trigger("rollback"),
        key,
        also=also,
        strategy=STRATEGIES.get(call.strategy),
        hold=bool(body.hold),
        reason=reason,
        expected_to=None if body.expected_to is UNSET else body.expected_to,
        keep_routes=bool(body.keep_routes),
        restore_access=bool(body.restore_access),
    )
    return await _start_change(ctx, call, request)


async def rollback_source(ctx: RequestContext, call: calls.RollbackSource) -> Response:
    """Roll all services of a git source back to an earlier commit, and pause the source's automatic
    deploys.
    """
    name = require_source(ctx.local_cluster_state, call.name).name
    body = call.body
    key = deploy_idempotency_key(ctx)
    to = validate_rollback_target(body.to)
    reason = validate_pause_reason(body.reason)
    request = SourceRollbackRequest(
        name,
        to,
        ctx.build_deploy_trigger("rollback"),
        key,
        reason=reason,
        expected_release=body.expected_release or "",
        awaited_deploy=body.awaited_deploy or "",
        keep_secrets=bool(body.keep_secrets),
        restore_access=bool(body.restore_access),
        strategy=STRATEGIES.get(call.strategy),
    )
    return await _start_change(ctx, call, request)


def validate_rollback_target(to: str) -> str:
    """Return a commit ID or a release ID in lower case. Raises Unprocessable for anything else."""
    if to and not re.fullmatch(r"[0-9a-fA-F]{4,64}|d-[0-9]{1,20}", to):
        raise Unprocessable(
            f"{to[:80]!r} is not a commit ID",
            hint="give 4 to 64 hexadecimal digits, or a release such as d-12",
        )
    return to.lower()


async def scale_service(ctx: RequestContext, call: calls.ScaleService) -> Response:
    """Start a deploy that changes a service's replica count."""
    name = require_accessible_service(ctx, call.name)
    replicas = call.body.replicas
    if not 0 <= replicas <= MAX_REPLICAS:
        raise Unprocessable(
            f"invalid number of replicas: {replicas}", hint=f"use a number from 0 to {MAX_REPLICAS}"
        )
    key = deploy_idempotency_key(ctx)
    origin = ctx.build_deploy_trigger("scale")
    if not replicas:
        why = unquote(ctx.request.headers.get(REASON, "")).strip()
        reason = printable(why)[:MAX_STOP_REASON_CHARS]
        origin = replace(origin, subject=reason, is_unexplained_stop=not reason)
    return await _start_change(ctx, call, ScaleRequest(name, replicas, origin, key))


async def remove_services(ctx: RequestContext, call: calls.RemoveServices) -> Response:
    """Start a deploy that permanently removes services and their allocations."""
    names = sorted({call.name, *call.also})  # existence is checked later: a retry finds them gone
    key = deploy_idempotency_key(ctx)
    request = RemovalRequest(names, ctx.build_deploy_trigger("manual"), key)
    return await _start_change(ctx, call, request)


CALLS = bind(
    calls.StartDeploy.handled_by(start_deploy),
    calls.RestartServices.handled_by(restart_services),
    calls.RestartServicesAlias.handled_by(restart_services),
    calls.RollbackServices.handled_by(rollback_services),
    calls.RollbackSource.handled_by(rollback_source),
    calls.ScaleService.handled_by(scale_service),
    calls.RemoveServices.handled_by(remove_services),
)
