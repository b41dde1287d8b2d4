"""The handler that releases a source's next commit: it ends a hold, retries and approves."""

from __future__ import annotations

from reconciler.api.calls import sources as calls
from reconciler.api.server.bind import bind
from reconciler.api.server.commit_plans import check_consequences
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.handlers.sources.gates import record_approval
from reconciler.api.server.handlers.sources.next_commit import plan_next_commit
from reconciler.api.server.lookups import require_source
from reconciler.api.server.named_commits import read_commit_to_release
from reconciler.api.server.views.sources import build_git_source_response
from reconciler.api.source_display import build_release_refusal
from reconciler.api.types.sources import GitSourceResponse
from reconciler.errors import Conflict
from reconciler.fsm.commands import ResumeHeldSource
from reconciler.fsm.state_records import Source
from reconciler.plan.obstacle_json import ReleaseSteps
from reconciler.plan.releases.next_commit import list_source_corrections
from reconciler.plan.releases.release_steps import decide_release_steps
from reconciler.plan.releases.rollback_targets import check_live_release
from reconciler.plan.releases.sync_requests import SyncOptions


async def release_commit(ctx: RequestContext, call: calls.ReleaseCommit) -> GitSourceResponse:
    """Take the steps that the next commit needs, if the request has confirmed all of them."""
    name = call.name
    state = ctx.local_cluster_state
    # End an approval from before a rollback now, or the next poll might withdraw the new one.
    for command in list_source_corrections(state, require_source(state, name)):
        await ctx.server_dependencies.ledger.propose_command(command)
    sources = ctx.server_dependencies.sources
    source = require_source(ctx.local_cluster_state, name)
    fetched, verdict, is_chosen = await read_commit_to_release(ctx, source, call.commit)
    commit = fetched.sha
    if commit != call.commit:
        raise _build_mismatch(call, f"the next commit of {name} is {commit[:7]}")
    plan = await plan_next_commit(ctx, name, fetched, verdict)
    state = ctx.local_cluster_state
    source = require_source(state, name)
    steps = decide_release_steps(state, source, commit, plan.obstacles or (), is_chosen=is_chosen)
    _check_steps_are_confirmed(call, source, steps)
    if steps.is_needed:
        operation = f"cannot release {commit[:7]}"
        check_live_release(state, name, call.release, operation)
        check_consequences(plan, call.consequences, operation, name)

    # Nothing is awaited between the checks and the resume, which therefore ends no newer hold.
    if steps.hold and is_chosen:
        resume = ResumeHeldSource(name, commit, int(steps.hold), ctx.caller_name)
        await ctx.server_dependencies.ledger.propose_command(resume)
    elif steps.hold:
        await sources.resume(name, ctx.caller_name, commit)
    else:
        options = SyncOptions(forced=True, by=ctx.caller_name) if steps.retry else SyncOptions()
        await sources.sync(name, options, commit)
    if steps.approve:
        await record_approval(ctx, name, commit, renews=is_chosen)
    return build_git_source_response(ctx, ctx.local_cluster_state, name)


def _check_steps_are_confirmed(
    call: calls.ReleaseCommit, source: Source, steps: ReleaseSteps
) -> None:
    if steps.blockers:
        raise build_release_refusal(call.name, steps)
    if source.is_suspended:  # since the plan began
        raise _build_mismatch(call, f"{call.name} is suspended")
    if steps.hold not in ("", call.hold):
        raise _build_mismatch(call, f"{call.name} has a hold whose end was not confirmed")
    if steps.retry not in ("", call.retry):
        raise _build_mismatch(call, "it needs a retry that was not confirmed")
    if steps.approve and not call.approve:
        raise _build_mismatch(call, "it needs an approval that was not confirmed")


def _build_mismatch(call: calls.ReleaseCommit, cause: str) -> Conflict:
    return Conflict(
        f"cannot release {call.commit[:7] or 'an unnamed commit'}: {cause}; nothing was changed",
        hint="review and confirm it, in the web UI or on a terminal with: "
        f"mill git release {call.name}",
    )


CALLS = bind(calls.ReleaseCommit.handled_by(release_commit))
