"""Find the obstacles of a source's next commit, and say whether they delay a changed setting."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from msgspec.structs import replace

from reconciler.api.server.commit_plans import build_commit_plan_request
from reconciler.api.server.edge_confirmation import describe_unconfirmed_edges
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.handlers.sources.gates import PLAN_TIMEOUT_S
from reconciler.api.server.lookups import require_source
from reconciler.api.source_display import describe_obstacle
from reconciler.errors import MillError, Unavailable
from reconciler.fsm.source_settings import CONNECTION_SETTINGS
from reconciler.fsm.state_records import GateVerdict
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.git.sources.sync_decisions import find_running_deploy
from reconciler.git.sources.sync_memory import needs_repair
from reconciler.plan.plan_json import PlanView
from reconciler.plan.releases.obstacles import GATE_KINDS
from reconciler.plan.releases.release_steps import decide_release_steps
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.releases.sync_requests import SyncOptions


async def plan_next_commit(
    ctx: RequestContext, name: str, commit: CommitManifests, verdict: GateVerdict | None
) -> PlanView:
    state = ctx.local_cluster_state
    request = build_commit_plan_request(state, require_source(state, name), commit)
    return await ctx.server_dependencies.deploys.plan(replace(request, verdict=verdict))


async def describe_effect_of_settings(
    ctx: RequestContext, name: str, settings: Collection[str]
) -> str:
    """Say whether the changed settings apply now, and otherwise how to apply them."""
    changes_access = not {"auth", "auth_except"}.isdisjoint(settings)
    unconfirmed = await describe_unconfirmed_edges(ctx) if changes_access else ""
    effect = await _describe_effect(ctx, name, settings)
    return f"{effect}, but {unconfirmed}" if unconfirmed else effect


async def _describe_effect(ctx: RequestContext, name: str, settings: Collection[str]) -> str:
    if CONNECTION_SETTINGS.issuperset(settings):
        return "the change applies now"
    if require_source(ctx.local_cluster_state, name).is_suspended:
        return f"the change does not apply yet: {name} is suspended; run: mill git resume {name}"
    try:
        async with asyncio.timeout(PLAN_TIMEOUT_S):
            return await _describe_next_deploy(ctx, name, "variables" in settings)
    except TimeoutError, Unavailable:
        return f"cannot tell yet whether the change applies; check it with: mill git show {name}"
    except MillError as error:
        advice = error.hint or "correct the setting, or push a fix"
        return f"the change does not apply yet: {error.what}; {advice}"


async def _describe_next_deploy(ctx: RequestContext, name: str, has_new_variables: bool) -> str:
    state = ctx.local_cluster_state
    source = require_source(state, name)
    fetched, verdict = await ctx.server_dependencies.sources.read_next_commit(name)
    commit = fetched.sha
    obstacles = (await plan_next_commit(ctx, name, fetched, verdict)).obstacles or ()
    kinds = {item.kind for item in obstacles}
    is_gated = not kinds.isdisjoint(GATE_KINDS) and kinds.isdisjoint(("failed", "cancelled"))
    if is_gated and needs_repair(state, source, SyncOptions()):
        commit = find_live_commit(state, source)
        live = await ctx.server_dependencies.sources.read_commit(name, "", commit)
        obstacles = (await plan_next_commit(ctx, name, live, None)).obstacles or ()
    if not obstacles:
        if running := find_running_deploy(state, name):
            return f"the change applies once deploy {running.id} has ended"
        return f"the change applies now, in a deploy of {commit[:7]}"
    text = "; ".join(map(describe_obstacle, obstacles))
    if decide_release_steps(state, source, commit, obstacles).is_needed:
        text = f"{obstacles[0].text}; to deploy {commit[:7]} with it, run: mill git release {name}"
    if has_new_variables:
        text += "; to set a variable in the running code, check that out and run: "
        text += "mill deploy --hold --var NAME=VALUE"
    return f"the change does not apply yet: {text}"
