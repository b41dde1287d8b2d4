"""Handlers that plan, start, follow, cancel and list deploys. Restarts, rollbacks and scaling are
deploys too.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.deploy_events import (
    DEPLOY_HEADER,
    deploy_start_log_index,
    encode_deploy_event,
    follow_deploy_with_build_output,
    parse_last_event_id,
)
from reconciler.api.server.endpoint_definitions import (
    LOCAL_STALE_PARAM,
    Endpoint,
    InvalidQueryError,
    QueryParam,
    RequestContext,
    cancel_on_disconnect,
    deploy_idempotency_key,
)
from reconciler.api.server.error_responses import error_to_problem_details
from reconciler.api.server.frame_batching import batch_frames
from reconciler.api.server.lookups import require_source
from reconciler.api.server.request_bodies import read_manifest_files
from reconciler.api.server.scope import (
    check_services_in_token_scope,
    check_source_in_token_scope,
    reject_service_scoped_token,
    require_accessible_service,
    services_allowed_for_token,
)
from reconciler.api.server.views.deploys import build_deploy_record
from reconciler.api.sse import cancel_and_wait, encode_sse_event, interleave_streams
from reconciler.api.types.rows import (
    DeployList,
    DeployPlanResponse,
    DeployResponse,
    DetachedDeployResponse,
    QueuedDeployRejectedEvent,
    RollbackServiceRequest,
    ScaleServiceRequest,
)
from reconciler.api.types.sources import RollbackSourceRequest
from reconciler.errors import Conflict, MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.leader.admission.deploy_admission import AdmittedDeploy
from reconciler.executor.leader.admission.deploy_operations import find_deploy_by_idempotency_key
from reconciler.executor.leader.admission.environments import find_environment_source
from reconciler.executor.leader.admission.predeploy_builds import ProgressCallback
from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport
from reconciler.executor.requests import (
    DEFAULT_PULL_BUDGET_MS,
    DeployRequest,
    PreDeployBuildFailedError,
    PreDeployMessage,
)
from reconciler.fsm.events import (
    BuildOutputEvent,
    DeployFailedEvent,
    Event,
    ImagePulledEvent,
    ImagePullProgressEvent,
)
from reconciler.fsm.secret_encryption import decrypt_latest_secret_version
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployTrigger, Source
from reconciler.git.commit_status_reporter import CommitStatus, send_status_once
from reconciler.git.repository_url import validate_branch_name
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS
from reconciler.language.spec import Strategy
from reconciler.plan.plan_json import AlarmPlan, PlanView, SecretPlan, ServicePlan, TaskPlan

DEFAULT_DEPLOY_LIMIT, MAX_DEPLOY_LIMIT = 100, 1_000
MAX_VARIABLES = 1_000
MAX_HOLD_REASON_CHARS = 200

_STRATEGIES: dict[str, Strategy] = {
    "auto": "auto",
    "surge": "surge",
    "rolling": "rolling",
    "recreate": "recreate",
}


async def start_deploy(ctx: RequestContext) -> Response:
    """Validate the request's manifest, start its deploy and stream the deploy's events.

    With `detach`, return the stream's URL instead.
    """
    request = await _parse_deploy_request(ctx)
    await cancel_on_disconnect(
        ctx.request, ctx.server_dependencies.deploys.warm_manifest_parse_cache(request)
    )
    if services_allowed_for_token(ctx):
        await _check_deploy_scope(ctx, request)
    wait = ctx.get_bool_query_param("wait")
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.start(
            request,
            notify if wait else None,
            build_first=wait and not ctx.get_bool_query_param("detach"),
        ),
    )


async def _check_deploy_scope(ctx: RequestContext, request: DeployRequest) -> None:
    """Raise a 403 error if a deploy affects anything outside the token's service scope."""
    if request.prune:  # pruning removes services that the manifest does not name
        reject_service_scoped_token(ctx, "prune")
    if find_deploy_by_idempotency_key(ctx.local_cluster_state, request.key) is not None:
        return  # a retry of the caller's own deploy, which may still be running
    # The plan lists everything that the manifest names, including unchanged services.
    deploy_plan = await ctx.server_dependencies.deploys.plan(request)
    check_services_in_token_scope(
        ctx,
        [
            *(service.name for service in deploy_plan.services),
            *(task.name for task in deploy_plan.tasks),
            *(alarm.name for alarm in deploy_plan.alarms or ()),
        ],
    )


async def plan_deploy(ctx: RequestContext) -> Response:
    """Return the changes that deploying a manifest would make."""
    request = await _parse_dry_run_request(ctx)
    view = await cancel_on_disconnect(ctx.request, ctx.server_dependencies.deploys.plan(request))
    return responses.json_response(
        DeployPlanResponse(index=ctx.local_cluster_state.index, **msgspec.structs.asdict(view))
    )


async def rehearse_deploy(ctx: RequestContext) -> Response:
    """Simulate deploying a manifest, and stream the results after each scenario."""
    return await _stream_rehearsal(
        ctx, ctx.server_dependencies.deploys.rehearse(await _parse_dry_run_request(ctx))
    )


async def rehearse_service(ctx: RequestContext) -> Response:
    """Simulate a restart, rollback or scale of a service, and stream the results."""
    deploys, name = ctx.server_dependencies.deploys, ctx.path_param("name")

    def admit(state: State) -> Awaitable[AdmittedDeploy]:
        match ctx.get_str_query_param("change"):
            case "scale":
                return deploys.admission.admit_scale(
                    state,
                    name,
                    ctx.get_int_query_param("replicas", 1),
                    ctx.build_deploy_trigger("scale"),
                )
            case "rollback":
                return deploys.admission.admit_rollback(
                    state, name, None, ctx.build_deploy_trigger("rollback")
                )
            case _:
                return deploys.admission.admit_restart(
                    state, (name,), ctx.build_deploy_trigger("restart")
                )

    return await _stream_rehearsal(ctx, deploys.rehearse_change(admit))


async def _stream_rehearsal(
    ctx: RequestContext, results: AsyncGenerator[RehearsalReport, None]
) -> Response:
    first = await cancel_on_disconnect(ctx.request, anext(results))

    async def frames() -> AsyncGenerator[bytes, None]:
        yield encode_sse_event("progress", first)
        with contextlib.suppress(Unavailable):  # the rehearsal was interrupted; end the stream
            async for result in results:
                yield encode_sse_event("done" if result.worlds else "progress", result)

    return responses.event_stream_response(ctx, frames(), release=results.aclose)


async def restart_services(ctx: RequestContext) -> Response:
    """Start a deploy that replaces the containers of services without changing their specs."""
    names = sorted({ctx.path_param("name"), *ctx.get_list_query_param("also")})
    services, key = (
        [require_accessible_service(ctx, name) for name in names],
        deploy_idempotency_key(ctx),
    )
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.restart(
            services, ctx.build_deploy_trigger("restart"), key, notify
        ),
    )


async def rollback_services(ctx: RequestContext) -> Response:
    """Start a deploy that rolls services back to an earlier revision."""
    name = require_accessible_service(ctx, ctx.path_param("name"))
    also = [require_accessible_service(ctx, other) for other in ctx.get_list_query_param("also")]
    body = ctx.decode_body(RollbackServiceRequest)
    to, reason = body.to, _validate_hold_reason(body.reason or "")
    if body.hold:  # a hold stops the deploys of every service of the source
        sources = {
            ctx.local_cluster_state.services[service_name].owner for service_name in (name, *also)
        } - {"manual"}
        for source in sorted(sources):
            check_source_in_token_scope(ctx, source)
    if to is not None and to < 1:
        raise Unprocessable(f"invalid revision {to}", hint="revisions are numbered from 1")
    key = deploy_idempotency_key(ctx)
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.rollback(
            name,
            to,
            ctx.build_deploy_trigger("rollback"),
            key,
            notify,
            also=also,
            hold=bool(body.hold),
            reason=reason,
        ),
    )


async def rollback_source(ctx: RequestContext) -> Response:
    """Roll all services of a git source back to an earlier commit, and pause the source's automatic
    deploys.
    """
    check_source_in_token_scope(ctx, ctx.path_param("name"))
    name = require_source(ctx.local_cluster_state, ctx.path_param("name")).name
    body, key = ctx.decode_body(RollbackSourceRequest), deploy_idempotency_key(ctx)
    if body.to and not re.fullmatch(r"[0-9a-fA-F]{4,64}", body.to):
        raise Unprocessable(
            f"{body.to[:80]!r} is not a commit ID", hint="give 4 to 64 hexadecimal digits"
        )
    reason = _validate_hold_reason(body.reason)
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.rollback_source(
            name, body.to.lower(), ctx.build_deploy_trigger("rollback"), key, notify, reason=reason
        ),
    )


def _validate_hold_reason(text: str) -> str:
    if len(text) > MAX_HOLD_REASON_CHARS or not text.isprintable():
        raise Unprocessable(
            "cannot pause (hold) the git source's deploys: the reason is too long, or contains "
            "control characters",
            hint=f"write one line of at most {MAX_HOLD_REASON_CHARS} characters",
        )
    return text


async def scale_service(ctx: RequestContext) -> Response:
    """Start a deploy that changes a service's replica count."""
    name = require_accessible_service(ctx, ctx.path_param("name"))
    replicas = ctx.decode_body(ScaleServiceRequest).replicas
    if not 0 <= replicas <= MAX_REPLICAS:
        raise Unprocessable(
            f"invalid number of replicas: {replicas}", hint=f"use a number from 0 to {MAX_REPLICAS}"
        )
    key = deploy_idempotency_key(ctx)
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.scale(
            name, replicas, ctx.build_deploy_trigger("scale"), key, notify
        ),
    )


async def remove_services(ctx: RequestContext) -> Response:
    """Start a deploy that permanently removes services and their allocations."""
    names = sorted({ctx.path_param("name"), *ctx.get_list_query_param("also")})
    check_services_in_token_scope(ctx, names)  # existence is checked later: a retry finds them gone
    key = deploy_idempotency_key(ctx)
    return await _start_and_respond(
        ctx,
        lambda notify: ctx.server_dependencies.deploys.remove_services(
            names, ctx.build_deploy_trigger("manual"), key, notify
        ),
    )


async def list_deploys(ctx: RequestContext) -> Response:
    """List deploys and builds, newest first."""
    state = await ctx.read_cluster_state()
    now_ms = ctx.server_dependencies.clock.wall_ms()
    newest = sorted(state.deploys.values(), key=deploy_start_log_index, reverse=True)
    builds = ctx.server_dependencies.deploys.builds
    merged = heapq.merge(
        newest, builds.list_as_deploy_records(), key=lambda row: row.started_ms, reverse=True
    )
    build_ids = builds.build_ids_by_deploy()
    rows = tuple(
        replace(build_deploy_record(deploy, now_ms), build=build_ids.get(deploy.id, UNSET))
        for deploy in list(merged)[: ctx.get_int_query_param("limit", DEFAULT_DEPLOY_LIMIT)]
    )
    return responses.json_response(
        DeployList(index=state.index, deploys=rows, stale=responses.stale_read_response_field(ctx))
    )


async def show_deploy(ctx: RequestContext) -> Response:
    """Return the record of one deploy."""
    state = await ctx.read_cluster_state()
    return _deploy_response(ctx, state, _find_deploy(ctx, state, ctx.path_param("id")))


async def follow_deploy(ctx: RequestContext) -> Response:
    """Stream a deploy's events from this node's state, from the start or after Last-Event-ID."""
    deploy_id = ctx.path_param("id")
    after = parse_last_event_id(ctx) or 0
    if deploy_id not in ctx.local_cluster_state.deploys and not ctx.allows_stale_read:
        # A follower may not have replicated the deploy yet, so let the leader decide whether it
        # exists.
        await ctx.read_cluster_state()
    deploy_id = _find_deploy(ctx, ctx.local_cluster_state, deploy_id).id
    if (build := ctx.server_dependencies.deploys.builds.get(deploy_id)) is not None:
        steps = build.stream_progress()
        return responses.event_stream_response(
            ctx,
            _stream_queued_deploy(ctx, None, steps),
            {DEPLOY_HEADER: deploy_id},
            release=steps.aclose,
        )
    return responses.event_stream_response(
        ctx, _stream_deploy_events(ctx, deploy_id, after), {DEPLOY_HEADER: deploy_id}
    )


async def cancel_deploy(ctx: RequestContext) -> Response:
    """Cancel a running deploy. Its event stream reports when the rollback is complete."""
    deploy = _find_deploy(ctx, ctx.local_cluster_state, ctx.path_param("id"))
    check_services_in_token_scope(
        ctx,
        (
            *(change.service for change in deploy.changes),
            *(change.task for change in deploy.tasks),
            *(change.alarm for change in deploy.alarms),
        ),
    )
    if deploy.is_finished:
        raise Conflict(
            f"cannot cancel {deploy.id}: it has already finished ({deploy.outcome})",
            hint="list the deploys with: mill deploys",
        )
    await ctx.server_dependencies.deploys.cancel(deploy.id)
    state = ctx.local_cluster_state
    return _deploy_response(ctx, state, _find_deploy(ctx, state, deploy.id), status=202)


async def _parse_deploy_request(ctx: RequestContext) -> DeployRequest:
    strategy = ctx.get_str_query_param("strategy")
    files = await read_manifest_files(ctx.request.headers, ctx.body)
    source = _requested_environment_source(ctx)
    return DeployRequest(
        files=files,
        variables=dict(source.variables if source else ()) | _parse_variables(ctx),
        environment_source=source.name if source else "",
        prune=ctx.get_bool_query_param("prune"),
        strategy=_STRATEGIES[strategy] if strategy else None,
        pull_budget_ms=ctx.get_int_query_param("timeout", DEFAULT_PULL_BUDGET_MS),
        origin=replace(
            ctx.build_deploy_trigger("manual"), no_cache=ctx.get_bool_query_param("no_cache")
        ),
        key=deploy_idempotency_key(ctx, files),
        privileged=ctx.token is not None and ctx.token.role == "admin",
        allowed_services=services_allowed_for_token(ctx),
    )


def _requested_environment_source(ctx: RequestContext) -> Source | None:
    """Return the source of the environment that a manual deploy targets, or None for production."""
    if "environment" not in ctx.query:
        return None
    if ctx.get_bool_query_param(
        "prune"
    ):  # it would remove the manually deployed services of production
        raise Unprocessable(
            "cannot prune in a manual deploy to an environment",
            hint="omit --prune, and remove the service from the environment's repository",
        )
    return find_environment_source(ctx.local_cluster_state, ctx.get_str_query_param("environment"))


async def _parse_dry_run_request(ctx: RequestContext) -> DeployRequest:
    """Parse the request for a plan or rehearsal.

    A read-only token cannot read secrets, so its requests never send credentials out of the
    cluster.
    """
    request = await _parse_deploy_request(ctx)
    return replace(request, is_untrusted=ctx.token is None or ctx.token.role == "read")


def _parse_variables(ctx: RequestContext) -> dict[str, str]:
    pairs = ctx.get_list_query_param("var")
    if len(pairs) > MAX_VARIABLES:
        raise InvalidQueryError(
            f"the request has {len(pairs)} variables, which exceeds the limit of {MAX_VARIABLES}",
            hint="pass fewer --var options, or set defaults in the manifests",
        )
    variables: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not name or not equals:
            raise InvalidQueryError(
                f"invalid value for query parameter var: {pair[:40]!r}", hint="write var=NAME=VALUE"
            )
        if name in variables:
            raise InvalidQueryError(
                f"variable {name[:40]} is given twice", hint="pass it only once"
            )
        variables[name] = value
    return variables


def _find_deploy(ctx: RequestContext, state: State, deploy_id: str) -> Deploy:
    """Return the deploy or the build with this id; for a finished build, the deploy it became."""
    build = ctx.server_dependencies.deploys.builds.get(deploy_id)
    if build is not None and not build.deploy_id:
        return build.record
    deploy = state.deploys.get(build.deploy_id if build else deploy_id)
    if deploy is None:
        raise NotFound(f"deploy {deploy_id} not found", hint="list them with: mill deploys")
    return deploy


def _deploy_response(
    ctx: RequestContext, state: State, deploy: Deploy, status: int = 200
) -> Response:
    row = build_deploy_record(deploy, ctx.server_dependencies.clock.wall_ms())
    return responses.json_response(
        DeployResponse(
            **msgspec.structs.asdict(row),
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
        ),
        status,
    )


async def _start_and_respond(
    ctx: RequestContext, start: Callable[[ProgressCallback], Awaitable[str]]
) -> Response:
    """Start a deploy and return the response.

    With `wait`, a queued deploy streams its queue status immediately. A client that disconnects
    leaves the queue.
    """
    steps = _iter_queue_updates(start)
    step = await cancel_on_disconnect(ctx.request, anext(steps))
    if (
        not isinstance(step, str)
        and ctx.get_bool_query_param("wait")
        and not ctx.get_bool_query_param("detach")
    ):
        return responses.event_stream_response(
            ctx, _stream_queued_deploy(ctx, step, steps), release=steps.aclose
        )
    while not isinstance(step, str):
        step = await cancel_on_disconnect(ctx.request, anext(steps))
    await steps.aclose()
    return await _started_deploy_response(ctx, step)


async def _iter_queue_updates(
    start: Callable[[ProgressCallback], Awaitable[str]],
) -> AsyncGenerator[PreDeployMessage | str, None]:
    """Start a deploy, yield its status updates while it is queued, and finally yield its ID."""
    updates: asyncio.Queue[PreDeployMessage | None] = asyncio.Queue()
    starting = asyncio.ensure_future(start(updates.put_nowait))
    starting.add_done_callback(lambda _: updates.put_nowait(None))
    try:
        while (update := await updates.get()) is not None:
            yield update
        yield starting.result()
    finally:
        await cancel_and_wait(starting)


async def _stream_queued_deploy(
    ctx: RequestContext,
    first: PreDeployMessage | None,
    steps: AsyncGenerator[PreDeployMessage | str, None],
) -> AsyncGenerator[bytes, None]:
    """Stream queue and build progress, followed by the deploy's events or the reason why it did not
    start.
    """
    if first is not None:
        yield encode_sse_event("progress", first)
    deploy_id = ""
    try:
        async for step in steps:
            if isinstance(step, str):
                deploy_id = step
            else:
                yield encode_sse_event("progress", step)
    except Unavailable:  # no longer the leader: the client retries
        return
    except PreDeployBuildFailedError as error:
        failure = error.failure
        yield encode_sse_event(
            "failed",
            Event(
                0,
                0,
                "",
                DeployFailedEvent(
                    0.0,
                    "cancelled" if failure.cancelled else "rolled_back",
                    failure.service,
                    failure.alloc,
                    failure.node,
                    failure.reason,
                    failure.logs,
                ),
            ).to_wire_format(),
        )
        return
    except MillError as error:
        yield encode_sse_event(
            "failed",
            QueuedDeployRejectedEvent(reason=error.what, problem=error_to_problem_details(error)),
        )
        return
    async with aclosing(_stream_deploy_events(ctx, deploy_id, 0)) as frames:
        async for chunk in frames:
            yield chunk


async def _started_deploy_response(ctx: RequestContext, deploy_id: str) -> Response:
    """Return the event stream of a started deploy or, with `detach`, a 202 with the
    stream's URL.
    """
    headers = {DEPLOY_HEADER: deploy_id}
    if ctx.get_bool_query_param("detach"):
        events = f"/v1/deploys/{deploy_id}/events"
        return responses.json_response(
            DetachedDeployResponse(
                index=ctx.local_cluster_state.index, id=deploy_id, events=events
            ),
            202,
            {**headers, "location": f"/v1/deploys/{deploy_id}"},
        )
    return responses.event_stream_response(ctx, _stream_deploy_events(ctx, deploy_id, 0), headers)


def _stream_deploy_events(
    ctx: RequestContext, deploy_id: str, after: int
) -> AsyncGenerator[bytes, None]:
    return batch_frames(_encode_deploy_events(ctx, deploy_id, after))


async def _encode_deploy_events(
    ctx: RequestContext, deploy_id: str, after: int
) -> AsyncGenerator[bytes, None]:
    ledger = ctx.server_dependencies.ledger
    events = follow_deploy_with_build_output(ctx.server_dependencies, deploy_id, after)
    if not ledger.is_leader:
        async for event in events:
            yield (
                encode_sse_event("progress", event)
                if isinstance(event, BuildOutputEvent)
                else encode_deploy_event(event)
            )
        return
    pulling = False
    async for item in interleave_streams(
        events, ctx.server_dependencies.deploys.stream_image_pull_progress(deploy_id)
    ):
        if isinstance(item, Event):
            yield encode_deploy_event(item)
            pulling = _is_pulling_after(item, pulling)
        elif isinstance(item, BuildOutputEvent):
            yield encode_sse_event("progress", item)
        elif pulling:  # byte counts are only valid from `pulling` to the last `pulled`
            progress = (
                replace(item, total=max(item.total, 0))
                if isinstance(item, ImagePullProgressEvent)
                else item
            )
            yield encode_sse_event("progress", progress)


def _is_pulling_after(event: Event, was_pulling: bool) -> bool:
    match event.data:
        case ImagePullProgressEvent():
            return True
        case ImagePulledEvent(image=""):
            return False
        case _:
            return was_pulling and event.kind == "progress"


# -- planning and previewing a commit before it is merged ------------------------------------------


PLAN_STATUS_SUFFIX = "/plan"
"""Appended to the name of the deploy's commit status, so that the forge shows both statuses."""
_FULL_COMMIT_RE = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


async def plan_source_commit(ctx: RequestContext) -> Response:
    """Return the changes that deploying a commit would make, whether or not it is merged.

    The commit's author may be untrusted, so no credentials leave the cluster except those that read
    the repository.
    """
    source = require_source(ctx.local_cluster_state, ctx.path_param("name"))
    branch, commit = ctx.get_str_query_param("branch"), ctx.get_str_query_param("commit")
    commit = _validate_full_commit(commit) if commit else ""
    forge_token = _decrypt_forge_token(ctx, source) if ctx.get_bool_query_param("post") else ""
    fetched = await ctx.server_dependencies.sources.read_commit(
        source.name, validate_branch_name(branch) if branch else "", commit
    )
    request = DeployRequest(
        files=fetched.files,
        variables=dict(source.variables),
        prune=True,
        owner=source.name,
        is_untrusted=True,
        privileged=source.privileged,
        origin=DeployTrigger(
            kind="git", source=source.name, commit=fetched.sha, subject=fetched.subject
        ),
    )
    try:
        view = await ctx.server_dependencies.deploys.plan(request)
    except MillError as error:
        if forge_token:
            await send_status_once(
                source,
                CommitStatus(fetched.sha, "failing", str(error), PLAN_STATUS_SUFFIX),
                forge_token,
            )
        raise
    post_error = forge_token and await send_status_once(
        source,
        CommitStatus(
            fetched.sha,
            "synced",
            await _summarize_rehearsal(ctx, request) + _summarize_plan(view),
            PLAN_STATUS_SUFFIX,
        ),
        forge_token,
    )
    if post_error:
        view = replace(
            view, warnings=(*view.warnings, f"cannot post the commit status: {post_error}")
        )
    return responses.json_response(
        DeployPlanResponse(index=ctx.local_cluster_state.index, **msgspec.structs.asdict(view))
    )


def _validate_full_commit(commit: str) -> str:
    if not _FULL_COMMIT_RE.fullmatch(commit.lower()):
        raise Unprocessable(
            f"{commit[:80]!r} is not a full commit ID",
            hint="use all 40 hex digits, as git rev-parse prints them",
        )
    return commit.lower()


def _decrypt_forge_token(ctx: RequestContext, source: Source) -> str:
    """Return the token with which commit statuses are posted to the source's forge."""
    secret = ctx.local_cluster_state.secrets.get(source.forge_secret)
    if not source.forge_kind or secret is None:
        raise Unprocessable(
            f"source {source.name} has no forge token for posting commit statuses",
            hint="set one with: mill git set NAME --forge-token SECRET",
        )
    return decrypt_latest_secret_version(ctx.server_dependencies.cluster_key, secret)


async def _summarize_rehearsal(ctx: RequestContext, request: DeployRequest) -> str:
    """Simulate a deploy without injected failures and return its verdict, or "" if it cannot run
    now.
    """
    try:
        async with aclosing(ctx.server_dependencies.deploys.rehearse(request)) as results:
            baseline = await anext(results)
    except MillError:
        return ""
    return f"{baseline.verdict}: {baseline.lines[0]}; "


def _summarize_plan(plan: PlanView) -> str:
    """Summarize a plan, as in "update web, create api". Unchanged items are omitted."""
    planned: tuple[ServicePlan | TaskPlan | AlarmPlan | SecretPlan, ...] = (
        *plan.services,
        *plan.tasks,
        *(plan.alarms or ()),
        *(plan.secrets or ()),
    )
    actions = [f"{item.action} {item.name}" for item in planned if item.action != "unchanged"]
    return ", ".join(actions) or "no changes"


async def deploy_commit_preview(ctx: RequestContext) -> Response:
    """Deploy a temporary preview of a commit.

    The stream stays open after the deploy, and the preview is removed when it closes, so a
    disconnected client leaves nothing behind.
    """
    sources = ctx.server_dependencies.sources
    source = require_source(ctx.local_cluster_state, ctx.path_param("name"))
    commit = await sources.read_commit(
        source.name, "", _validate_full_commit(ctx.get_str_query_param("commit"))
    )
    name, deploy_id = await cancel_on_disconnect(
        ctx.request, sources.start_commit_preview(source, commit)
    )

    async def frames() -> AsyncGenerator[bytes, None]:
        async with aclosing(_stream_deploy_events(ctx, deploy_id, 0)) as events:
            async for frame in events:
                yield frame
        await ctx.server_dependencies.ledger.wait_until(
            lambda state: any(  # a later deploy removes it, e.g. to free capacity
                deploy.origin.source == name and deploy_start_log_index(deploy) > int(deploy_id[2:])
                for deploy in state.deploys.values()
            )
        )

    return responses.event_stream_response(
        ctx, frames(), {DEPLOY_HEADER: deploy_id}, release=partial(sources.end_commit_preview, name)
    )


_ALSO_PARAM = QueryParam(
    "also", "Another service to include in the same deploy; may be repeated", "list"
)
_WAIT_PARAMS = (
    QueryParam(
        "detach",
        "Respond with 202 and the URL of the event stream as soon as the deploy starts",
        "flag",
    ),
    QueryParam(
        "wait", "Wait for conflicting deploys to finish, and report them in the stream", "flag"
    ),
)
_MANIFEST_PARAMS = (
    QueryParam("prune", "Remove the owner's services that are not in the manifest", "flag"),
    QueryParam(
        "strategy",
        "Deploy strategy for all services, overriding the manifest",
        values=tuple(_STRATEGIES),
    ),
    QueryParam("timeout", "Timeout for image pulls, such as 5m", "duration"),
    QueryParam("var", "NAME=VALUE, which sets ${var.NAME}; may be repeated", "list"),
    QueryParam("no_cache", "Rebuild every image without the build cache", "flag"),
    QueryParam("environment", "Environment to deploy to, such as staging (default: production)"),
)
_deploy_endpoint = partial(
    Endpoint,
    role="deploy",
    served_by="lead",
    checks_service_scope=True,
    response_type=DetachedDeployResponse,
    status=202,
    streams="deploy",
    query=_WAIT_PARAMS,
)
"""Builds an endpoint that starts a deploy."""

CALLS = (
    Endpoint(
        "POST",
        "/v1/sources/{name}/plan",
        plan_source_commit,
        "Plan the deploy of a commit of a source",
        role="read",
        served_by="lead",
        response_type=DeployPlanResponse,
        audit_exempt=True,
        query=(
            QueryParam("branch", "Branch to plan instead of the source's branch"),
            QueryParam("commit", "Commit to plan instead of the head of the branch"),
            QueryParam("post", "Post the result to the forge as a commit status", "flag"),
        ),
    ),
    Endpoint(
        "POST",
        "/v1/sources/{name}/try",
        deploy_commit_preview,
        "Create a temporary preview of a commit, which is removed when the client disconnects",
        role="deploy",
        served_by="lead",
        streams="deploy",
        query=(QueryParam("commit", "Full ID of the commit"),),
    ),
    _deploy_endpoint(
        "POST",
        "/v1/deploy",
        start_deploy,
        "Deploy a manifest",
        accepts_manifest=True,
        query=(*_MANIFEST_PARAMS, *_WAIT_PARAMS),
    ),
    Endpoint(
        "POST",
        "/v1/plan",
        plan_deploy,
        "Plan the deploy of a manifest",
        role="read",
        served_by="lead",
        response_type=DeployPlanResponse,
        accepts_manifest=True,
        query=_MANIFEST_PARAMS,
        audit_exempt=True,
    ),
    Endpoint(
        "POST",
        "/v1/rehearse",
        rehearse_deploy,
        "Rehearse the deploy of a manifest under simulated failures",
        role="read",
        served_by="lead",
        streams="rehearsal",
        accepts_manifest=True,
        query=_MANIFEST_PARAMS,
        audit_exempt=True,
    ),
    Endpoint(
        "POST",
        "/v1/services/{name}/rehearse",
        rehearse_service,
        "Rehearse a restart, rollback or scale of a service",
        role="read",
        served_by="lead",
        streams="rehearsal",
        audit_exempt=True,
        query=(
            QueryParam("change", "Operation to rehearse", values=("restart", "rollback", "scale")),
            QueryParam(
                "replicas",
                "New number of replicas, if `change` is `scale`",
                "integer",
                minimum=0,
                maximum=MAX_REPLICAS,
            ),
        ),
    ),
    Endpoint(
        "GET",
        "/v1/deploys",
        list_deploys,
        "List deploys, newest first",
        role="read",
        served_by="read",
        response_type=DeployList,
        query=(
            QueryParam(
                "limit", "Maximum number of deploys", "integer", minimum=1, maximum=MAX_DEPLOY_LIMIT
            ),
        ),
    ),
    Endpoint(
        "GET",
        "/v1/deploys/{id}",
        show_deploy,
        "Get a deploy",
        role="read",
        served_by="read",
        response_type=DeployResponse,
    ),
    Endpoint(
        "GET",
        "/v1/deploys/{id}/events",
        follow_deploy,
        "Stream a deploy's events, from the start or after Last-Event-ID",
        role="read",
        served_by="here",
        streams="deploy",
        query=(LOCAL_STALE_PARAM,),
    ),
    Endpoint(
        "POST",
        "/v1/deploys/{id}/cancel",
        cancel_deploy,
        "Cancel a running deploy and roll it back",
        role="deploy",
        served_by="lead",
        checks_service_scope=True,
        response_type=DeployResponse,
        status=202,
    ),
    _deploy_endpoint(
        "POST",
        "/v1/services/{name}/restart",
        restart_services,
        "Restart a service",
        query=(_ALSO_PARAM, *_WAIT_PARAMS),
    ),
    _deploy_endpoint(
        "POST",
        "/v1/restart/{name}",
        restart_services,
        "Restart a service (alias of /v1/services/{name}/restart)",
        query=(_ALSO_PARAM, *_WAIT_PARAMS),
    ),
    _deploy_endpoint(
        "POST",
        "/v1/services/{name}/rollback",
        rollback_services,
        "Roll a service back to an earlier revision",
        body_type=RollbackServiceRequest,
        query=(_ALSO_PARAM, *_WAIT_PARAMS),
    ),
    _deploy_endpoint(
        "POST",
        "/v1/sources/{name}/rollback",
        rollback_source,
        "Roll a source back to an earlier commit",
        body_type=RollbackSourceRequest,
    ),
    _deploy_endpoint(
        "POST",
        "/v1/services/{name}/scale",
        scale_service,
        "Scale a service",
        body_type=ScaleServiceRequest,
    ),
    _deploy_endpoint(
        "DELETE",
        "/v1/services/{name}",
        remove_services,
        "Remove a service",
        query=(_ALSO_PARAM, *_WAIT_PARAMS),
    ),
)
