"""Handlers that plan, rehearse or preview a deploy, without changing what runs in production."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.calls import deploys as calls
from reconciler.api.calls import plans as plan_calls
from reconciler.api.calls import rehearsals as rehearsal_calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.commit_plans import build_commit_plan_request, digest_consequences
from reconciler.api.server.deploy_events import DEPLOY_HEADER
from reconciler.api.server.endpoint_definitions import RequestContext, cancel_on_disconnect
from reconciler.api.server.handlers.deploys.manifest_requests import (
    STRATEGIES,
    ManifestCall,
    parse_deploy_request,
)
from reconciler.api.server.handlers.deploys.start import validate_rollback_target
from reconciler.api.server.handlers.deploys.stream import stream_deploy_events
from reconciler.api.server.hidden_values import hide_values
from reconciler.api.server.lookups import require_source
from reconciler.api.server.named_commits import (
    describe_left_out_commits,
    expand_commit_id,
    list_left_out_commits,
    read_commit_to_release,
)
from reconciler.api.server.views.release_reviews import build_release_review
from reconciler.api.server.views.releases import build_release_row
from reconciler.api.sse import encode_sse_event
from reconciler.api.types.plans import (
    DeployPlanResponse,
    HotfixBaseResponse,
    ServiceRollbackPlanResponse,
    SourceRollbackPlanResponse,
)
from reconciler.errors import MillError, Unavailable, Unprocessable
from reconciler.executor.leader.admission.change_requests import (
    ChangeRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.hotfix_review import (
    list_deployed_commits,
    list_hotfix_ids,
)
from reconciler.executor.leader.admission.hotfix_variables import (
    find_hotfix_variables,
    list_hotfix_sources,
)
from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.secret_encryption import decrypt_latest_secret_version
from reconciler.fsm.state_records import Source
from reconciler.git.forges.commit_status_reporter import CommitStatus, send_status_once
from reconciler.git.repository_url import validate_branch_name
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.git_commit_annotations import add_git_commits_to_plan
from reconciler.plan.plan_json import (
    AlarmPlan,
    LogExportPlan,
    PlanView,
    SecretPlan,
    ServicePlan,
    TaskPlan,
)
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.release_steps import decide_release_steps
from reconciler.plan.releases.rollback_targets import (
    find_service_rollback_target,
    find_source_rollback_target,
)
from reconciler.plan.releases.running_deploys import (
    describe_unswitched_deploy,
    find_unswitched_deploy,
)
from reconciler.plan.releases.status import find_live_commit


async def plan_deploy(ctx: RequestContext, call: plan_calls.PlanDeploy) -> DeployPlanResponse:
    """Return the changes that deploying a manifest would make."""
    request = _parse_dry_run_request(ctx, call)
    view = await cancel_on_disconnect(ctx.request, ctx.server_dependencies.deploys.plan(request))
    return DeployPlanResponse(index=ctx.local_cluster_state.index, **msgspec.structs.asdict(view))


async def find_hotfix_base(
    ctx: RequestContext, call: plan_calls.FindHotfixBase
) -> HotfixBaseResponse:
    """Return what a client needs before it can send a hotfix: variables may select its files."""
    plan_call = plan_calls.PlanDeploy(call.body, var=call.var, environment=call.environment)
    request = parse_deploy_request(ctx, plan_call)
    deploys = ctx.server_dependencies.deploys
    reading = await cancel_on_disconnect(
        ctx.request, deploys.parse_manifest(request.files, request.variables, request.origin.token)
    )
    state = await ctx.read_cluster_state()
    sources = list(list_hotfix_sources(reading, state, request))
    return HotfixBaseResponse(
        index=state.index,
        variables=find_hotfix_variables(reading, state, request).values,
        commits={
            source.name: tuple(commit.id for commit in commits)
            for source in sources
            if (commits := list_deployed_commits(state, source))
        },
        accepts_listings=True,
        hotfixes={source.name: list_hotfix_ids(state, source.name) for source in sources},
    )


async def rehearse_deploy(ctx: RequestContext, call: rehearsal_calls.RehearseDeploy) -> Response:
    """Simulate deploying a manifest, and stream the results after each scenario."""
    return await _stream_rehearsal(
        ctx, ctx.server_dependencies.deploys.rehearse(_parse_dry_run_request(ctx, call))
    )


async def rehearse_service(ctx: RequestContext, call: rehearsal_calls.RehearseService) -> Response:
    """Simulate a restart, rollback or scale of a service, and stream the results."""
    name = call.name
    origin = ctx.build_deploy_trigger
    request: ChangeRequest
    match call.change:
        case "scale":
            request = ScaleRequest(
                name, 1 if call.replicas is None else call.replicas, origin("scale")
            )
        case "rollback":
            request = RollbackRequest(
                name, None, origin("rollback"), restore_access=call.restore_access
            )
        case _:
            request = RestartRequest((name,), origin("restart"))
    return await _stream_rehearsal(ctx, ctx.server_dependencies.deploys.rehearse(request))


async def _stream_rehearsal(
    ctx: RequestContext, results: AsyncGenerator[RehearsalReport]
) -> Response:
    first = await cancel_on_disconnect(ctx.request, anext(results))

    access = LogAccess(ctx.local_cluster_state, ctx.token)

    async def frames() -> AsyncGenerator[bytes]:
        yield encode_sse_event("progress", hide_values(access, first))
        with contextlib.suppress(Unavailable):  # the rehearsal was interrupted; end the stream
            async for result in results:
                kind = "done" if result.worlds else "progress"
                yield encode_sse_event(kind, hide_values(access, result))

    return responses.event_stream_response(ctx, frames(), release=results.aclose)


def _parse_dry_run_request(ctx: RequestContext, call: ManifestCall) -> DeployRequest:
    """Parse the request for a plan or rehearsal.

    A read-only token cannot read secrets, so its requests never send credentials out of the
    cluster.
    """
    request = parse_deploy_request(ctx, call)
    return replace(request, is_untrusted=ctx.token is None or ctx.token.role == "read")


PLAN_STATUS_SUFFIX = "/plan"
"""Appended to the name of the deploy's commit status, so that the forge shows both statuses."""
_SHORT_COMMIT_RE = re.compile(r"[0-9a-f]{7,39}")
_FULL_COMMIT_RE = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


async def plan_source_commit(
    ctx: RequestContext, call: plan_calls.PlanSourceCommit
) -> DeployPlanResponse:
    """Return the changes that deploying a commit would make, whether or not it is merged.

    The commit's author may be untrusted, so no credentials leave the cluster except those that read
    the repository.
    """
    source = require_source(ctx.local_cluster_state, call.name)
    branch = call.branch
    commit = call.commit
    if _SHORT_COMMIT_RE.fullmatch(commit.lower()):
        commit = await expand_commit_id(ctx, source, commit.lower())
    commit = _validate_full_commit(commit) if commit else ""
    forge_token = _decrypt_forge_token(ctx, source) if call.post else ""
    sources = ctx.server_dependencies.sources
    if call.next and (branch or commit):
        raise Unprocessable(
            "cannot plan both the next commit and a named one", hint="omit the parameter next"
        )
    is_chosen = False
    if call.next:
        fetched, verdict, is_chosen = await read_commit_to_release(ctx, source, call.tested)
        request = build_commit_plan_request(ctx.local_cluster_state, source, fetched)
        request = replace(request, verdict=verdict)
    else:
        branch = validate_branch_name(branch) if branch else ""
        fetched = await sources.read_commit(source.name, branch, commit)
        request = build_commit_plan_request(ctx.local_cluster_state, source, fetched)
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
    live = find_live_commit(ctx.local_cluster_state, source)
    history = (
        await ctx.server_dependencies.sources.list_commits_since_applied(source.name, fetched.sha)
        if live not in ("", fetched.sha)
        else None
    )
    left_out = await list_left_out_commits(ctx, source, fetched.sha)
    state = ctx.local_cluster_state
    source = require_source(state, source.name)
    steps = decide_release_steps(
        state, source, fetched.sha, view.obstacles or (), is_chosen=is_chosen
    )
    review = build_release_review(source, live, fetched, view, history)
    if left_out:
        review = replace(review, notices=(*review.notices, describe_left_out_commits(left_out)))
    return DeployPlanResponse(
        index=state.index,
        commit=fetched.sha,
        subject=fetched.subject,
        consequences=digest_consequences(view),
        next_release=replace(steps, left_out=tuple(commit.sha for commit in left_out)),
        review=review,
        **msgspec.structs.asdict(view),
    )


async def plan_source_rollback(
    ctx: RequestContext, call: plan_calls.PlanSourceRollback
) -> SourceRollbackPlanResponse:
    """Return the target and the changes of a source's rollback, without starting it."""
    state = await ctx.read_cluster_state()
    to = validate_rollback_target(call.to)
    name = require_source(state, call.name).name
    admitted = await ctx.server_dependencies.deploys.admission.admit_dry_run(
        state,
        SourceRollbackRequest(
            name,
            to,
            ctx.build_deploy_trigger("rollback"),
            keep_secrets=call.keep_secrets,
            restore_access=call.restore_access,
            strategy=STRATEGIES.get(call.strategy),
        ),
    )
    if admitted.start.hold:  # the target may depend on the caller's rights
        to = admitted.start.hold.release or to
    target = find_source_rollback_target(state, name, to, keeps_secrets=call.keep_secrets)
    live = find_release_history(state, name).live
    view = add_git_commits_to_plan(admitted.view, state, target.deploy.origin)
    if awaited := find_unswitched_deploy(state, name):
        warning = f"{describe_unswitched_deploy(state, awaited)}; the rollback waits for it"
        view = replace(view, warnings=(*view.warnings, f"{warning}, and undoes it too"))
    return SourceRollbackPlanResponse(
        awaited_deploy=awaited.id if awaited else msgspec.UNSET,
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        target=build_release_row(target),
        keeps_access=admitted.keeps_access or msgspec.UNSET,
        earlier_rollback=view.warnings[0] if state.sources[name].hold else msgspec.UNSET,
        live=build_release_row(live) if live else msgspec.UNSET,
        **msgspec.structs.asdict(replace(view, release=live.id if live else msgspec.UNSET)),
    )


async def plan_service_rollback(
    ctx: RequestContext, call: plan_calls.PlanServiceRollback
) -> ServiceRollbackPlanResponse:
    """Return the changes of a rollback of services, without starting it."""
    state = await ctx.read_cluster_state()
    origin = ctx.build_deploy_trigger("rollback")
    admitted = await ctx.server_dependencies.deploys.admission.admit_dry_run(
        state,
        RollbackRequest(
            call.name,
            call.to,
            origin,
            also=call.also,
            hold=call.hold,
            keep_routes=call.keep_routes,
            restore_access=call.restore_access,
            strategy=STRATEGIES.get(call.strategy),
        ),
    )
    target, _ = find_service_rollback_target(
        state, state.services[call.name], call.to, keeps_routes=call.keep_routes
    )
    return ServiceRollbackPlanResponse(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        summary=admitted.start.origin.subject,
        revision=target.number,
        keeps_access=admitted.keeps_access or msgspec.UNSET,
        **msgspec.structs.asdict(admitted.view),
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
    planned: tuple[ServicePlan | TaskPlan | AlarmPlan | LogExportPlan | SecretPlan, ...] = (
        *plan.services,
        *plan.tasks,
        *(plan.alarms or ()),
        *(replace(item, name=f"log export {item.name}") for item in plan.log_exports or ()),
        *(plan.secrets or ()),
    )
    actions = [f"{part.name} was rolled back before" for part in plan.rolled_back or ()] + [
        f"{item.name} may have changed"
        if isinstance(item, SecretPlan) and item.unconfirmed
        else f"{item.action} {item.name}"
        for item in planned
        if item.action != "unchanged"
    ]
    return ", ".join(actions) or "no changes"


async def deploy_commit_preview(ctx: RequestContext, call: calls.DeployCommitPreview) -> Response:
    """Deploy a temporary preview of a commit.

    The stream stays open after the deploy, and the preview is removed when it closes, so a
    disconnected client leaves nothing behind.
    """
    sources = ctx.server_dependencies.sources
    source = require_source(ctx.local_cluster_state, call.name)
    commit = await sources.read_commit(source.name, "", _validate_full_commit(call.commit))
    name, deploy_id = await cancel_on_disconnect(
        ctx.request, sources.start_commit_preview(source, commit)
    )

    async def frames() -> AsyncGenerator[bytes]:
        async with aclosing(stream_deploy_events(ctx, deploy_id, 0)) as events:
            async for frame in events:
                yield frame
        await ctx.server_dependencies.ledger.wait_until(
            lambda state: any(  # a later deploy removes it, e.g. to free capacity
                deploy.origin.source == name and deploy_order(deploy) > deploy_number(deploy_id)
                for deploy in state.deploys.values()
            )
        )

    return responses.event_stream_response(
        ctx, frames(), {DEPLOY_HEADER: deploy_id}, release=partial(sources.end_commit_preview, name)
    )


CALLS = bind(
    plan_calls.PlanDeploy.handled_by(plan_deploy),
    plan_calls.FindHotfixBase.handled_by(find_hotfix_base),
    rehearsal_calls.RehearseDeploy.handled_by(rehearse_deploy),
    rehearsal_calls.RehearseService.handled_by(rehearse_service),
    plan_calls.PlanSourceCommit.handled_by(plan_source_commit),
    plan_calls.PlanServiceRollback.handled_by(plan_service_rollback),
    plan_calls.PlanSourceRollback.handled_by(plan_source_rollback),
    calls.DeployCommitPreview.handled_by(deploy_commit_preview),
)
