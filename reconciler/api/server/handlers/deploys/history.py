"""Handlers that list, show, follow and cancel deploys, and list the releases that they made."""

from __future__ import annotations

import asyncio
import heapq
import re

import msgspec
from msgspec import UNSET
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.calls import deploys as calls
from reconciler.api.calls.releases import ListReleases, ShowCommitProgress
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.call_permissions import find_deploy_or_build, list_changed_names
from reconciler.api.server.commit_plans import build_commit_plan_request
from reconciler.api.server.deploy_events import DEPLOY_HEADER, parse_last_event_id
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.handlers.deploys.stream import stream_deploy_events, stream_queued_deploy
from reconciler.api.server.lookups import require_source
from reconciler.api.server.project_filter import make_project_filter
from reconciler.api.server.views.deploys import build_deploy_record
from reconciler.api.server.views.releases import build_release_row
from reconciler.api.server.views.source_warnings import list_deploy_warnings
from reconciler.api.types.releases import CommitProgressResponse, ReleaseList
from reconciler.api.types.rows import DeployList, DeployRecord, DeployResponse
from reconciler.errors import Conflict, MillError, NotFound, Unavailable, Unprocessable
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source
from reconciler.git.reader.reader_messages import RepositoryUnreachable
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.releases.cancel_holds import build_hold_of_cancel
from reconciler.plan.releases.commit_progress import (
    find_commit_progress,
    find_kept_rollbacks,
    keeps_running_versions,
    needs_plan_to_compare,
)
from reconciler.plan.releases.history import find_release_history, find_release_of_deploy
from reconciler.plan.releases.status import find_live_commit
from reconciler.util.containment import map_contained

DEFAULT_DEPLOY_LIMIT = 100
PLAN_TIMEOUT_S = 10.0
"""A silent registry or forge must not make `mill git wait` hang."""


async def list_deploys(ctx: RequestContext, call: calls.ListDeploys) -> DeployList:
    """List deploys and builds, newest first."""
    state = await ctx.read_cluster_state()
    is_listed = make_project_filter(state, call.project)
    now_ms = ctx.server_dependencies.clock.wall_ms()
    newest = sorted(state.deploys.values(), key=deploy_order, reverse=True)
    builds = ctx.server_dependencies.deploys.builds
    merged = heapq.merge(
        newest, builds.list_as_deploy_records(), key=lambda row: row.started_ms, reverse=True
    )
    listed = [
        deploy
        for deploy in merged
        if not call.project or any(map(is_listed, list_changed_names(deploy)))
    ]
    build_ids = builds.build_ids_by_deploy()
    access = LogAccess(state, ctx.token)
    shown = {deploy.id: deploy for deploy in listed[: call.limit or DEFAULT_DEPLOY_LIMIT]}
    rows = map_contained(
        "deploy",
        shown,
        lambda key: replace(
            _build_record(ctx, state, access, shown[key], now_ms), build=build_ids.get(key, UNSET)
        ),
    )
    return DeployList(
        index=state.index, deploys=rows, stale=responses.stale_read_response_field(ctx)
    )


async def list_releases(ctx: RequestContext, call: ListReleases) -> ReleaseList:
    """List the recorded releases of a source, newest first."""
    state = await ctx.read_cluster_state()
    history = find_release_history(state, require_source(state, call.name).name)
    return ReleaseList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        releases=tuple(map(build_release_row, reversed(history.releases.values()))),
    )


async def show_commit_progress(
    ctx: RequestContext, call: ShowCommitProgress
) -> CommitProgressResponse:
    """Return whether a commit is running, has failed, or was replaced by a later commit."""
    state = await ctx.read_cluster_state()
    source = require_source(state, call.name)
    if not re.fullmatch(r"[0-9a-f]{4,64}", call.commit):
        raise Unprocessable(
            f"cannot look up the commit {call.commit!r}: expected 4 to 64 hexadecimal digits",
            hint="use the output of: git rev-parse HEAD",
        )
    live = find_live_commit(state, source)
    result, reason = find_commit_progress(state, source, call.commit)
    response = CommitProgressResponse(index=state.index, result=result, live=live, reason=reason)
    if warnings := list_deploy_warnings(state, ctx.server_dependencies, source.name, call.commit):
        response = replace(response, warnings=tuple(warnings))
    commit = None
    if result == "pending" and live and not live.startswith(call.commit):
        commit = await ctx.server_dependencies.sources.find_ancestor(source.name, call.commit, live)
        if commit == "":  # not deployed yet: skip the rollbacks, whose lookup would fetch again
            return response
    if kept := await _list_earlier_rollbacks(ctx, source, call.commit, live):
        response = replace(response, kept_rollbacks=kept)
    if not commit:
        return response
    if needs_plan_to_compare(state, source, commit) and await _has_empty_plan(ctx, source, commit):
        return replace(response, result="running")
    return replace(response, result="superseded")


async def _list_earlier_rollbacks(
    ctx: RequestContext, source: Source, commit: str, live: str
) -> tuple[str, ...]:
    """Return the workloads that still run a rollback from before the deploy of a commit."""
    kept = find_kept_rollbacks(ctx.local_cluster_state, source)
    earlier = set()
    for base in set(kept.values()) - {live}:
        later: tuple[str, ...] = (live,)
        if not live.startswith(commit):  # it may have been pushed with others, and have no deploy
            sources = ctx.server_dependencies.sources
            history = await sources.list_commits_since_applied(source.name, live, since=base)
            if isinstance(history, RepositoryUnreachable):
                raise Unavailable(history.reason, hint="try again once the repository can be read")
            later = history.commits if history.is_complete else ()
        if any(item.startswith(commit) for item in later):
            earlier.add(base)
    return tuple(name for name, base in kept.items() if base in earlier)


async def _has_empty_plan(ctx: RequestContext, source: Source, commit: str) -> bool:
    """Return True if a commit's plan shows that its versions run; False also if there is none."""
    dependencies = ctx.server_dependencies
    try:
        async with asyncio.timeout(PLAN_TIMEOUT_S):
            fetched = await dependencies.sources.read_commit(source.name, "", commit)
            request = build_commit_plan_request(ctx.local_cluster_state, source, fetched)
            return keeps_running_versions(await dependencies.deploys.plan(request))
    except MillError, TimeoutError:
        return False


async def show_deploy(ctx: RequestContext, call: calls.ShowDeploy) -> DeployResponse:
    """Return the record of one deploy."""
    state = await ctx.read_cluster_state()
    return _deploy_response(ctx, state, _find_deploy(ctx, state, call.id))


async def follow_deploy(ctx: RequestContext, call: calls.FollowDeploy) -> Response:
    """Stream a deploy's events from this node's state, from the start or after Last-Event-ID."""
    deploy_id = call.id
    after = parse_last_event_id(ctx) or 0
    if deploy_id not in ctx.local_cluster_state.deploys and not ctx.allows_stale_read:
        # A follower may not have replicated the deploy yet, so let the leader decide whether it
        # exists.
        await ctx.read_cluster_state()
    deploy_id = _find_deploy(ctx, ctx.local_cluster_state, deploy_id).id
    if (build := ctx.server_dependencies.deploys.builds.get(deploy_id)) is not None:
        steps = build.stream_progress()
        access = LogAccess(ctx.local_cluster_state, ctx.token)
        return responses.event_stream_response(
            ctx,
            stream_queued_deploy(
                ctx, None, steps, lambda name: access.can_read_in_deploy(name, build.record)
            ),
            {DEPLOY_HEADER: deploy_id},
            release=steps.aclose,
        )
    return responses.event_stream_response(
        ctx, stream_deploy_events(ctx, deploy_id, after), {DEPLOY_HEADER: deploy_id}
    )


async def cancel_deploy(ctx: RequestContext, call: calls.CancelDeploy) -> DeployResponse:
    """Cancel a running deploy. Its event stream reports when the rollback is complete."""
    deploy = _find_deploy(ctx, ctx.local_cluster_state, call.id)
    if deploy.is_finished:
        raise Conflict(
            f"cannot cancel {deploy.id}: it has already finished ({deploy.outcome})",
            hint="list the deploys with: mill deploys",
        )
    hold = None
    if call.hold:
        hold = build_hold_of_cancel(ctx.local_cluster_state, deploy, ctx.caller_name)
    await ctx.server_dependencies.deploys.cancel(deploy.id, hold, ctx.caller_name)
    state = ctx.local_cluster_state
    return _deploy_response(ctx, state, _find_deploy(ctx, state, deploy.id))


def _find_deploy(ctx: RequestContext, state: State, deploy_id: str) -> Deploy:
    """Return the deploy or the build with this id; for a finished build, the deploy it became."""
    deploy = find_deploy_or_build(ctx, deploy_id, state)
    if deploy is None:
        raise NotFound(f"deploy {deploy_id} not found", hint="list them with: mill deploys")
    return deploy


def _build_record(
    ctx: RequestContext, state: State, access: LogAccess, deploy: Deploy, now_ms: int
) -> DeployRecord:
    release = find_release_of_deploy(state, deploy)
    rolled_back_by = release.rolled_back_by if release else ""
    build_wait = ctx.server_dependencies.health.describe_build_wait(deploy.id)
    return replace(
        build_deploy_record(state, access, deploy, now_ms, build_wait),
        rolled_back_by=rolled_back_by or UNSET,
    )


def _deploy_response(ctx: RequestContext, state: State, deploy: Deploy) -> DeployResponse:
    access = LogAccess(state, ctx.token)
    row = _build_record(ctx, state, access, deploy, ctx.server_dependencies.clock.wall_ms())
    return DeployResponse(
        **msgspec.structs.asdict(row),
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
    )


CALLS = bind(
    calls.ListDeploys.handled_by(list_deploys),
    ListReleases.handled_by(list_releases),
    ShowCommitProgress.handled_by(show_commit_progress),
    calls.ShowDeploy.handled_by(show_deploy),
    calls.FollowDeploy.handled_by(follow_deploy),
    calls.CancelDeploy.handled_by(cancel_deploy),
)
