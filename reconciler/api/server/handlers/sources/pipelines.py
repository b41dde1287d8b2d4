"""The handler that lists pipelines."""

from __future__ import annotations

from functools import partial

from reconciler.api.calls.pipelines import ListPipelines
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.commit_log_cache import CommitRange
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.views.pipelines import PipelineRowBuilder, find_commit_range
from reconciler.api.types.pipelines import PipelineList
from reconciler.git.reader.reader_messages import CommitHistory
from reconciler.plan.pipelines import group_into_pipelines
from reconciler.plan.releases.status import find_live_commit
from reconciler.util.containment import map_contained


async def list_pipelines(ctx: RequestContext, _call: ListPipelines) -> PipelineList:
    """List the pipelines. A stale read reads no repository, and reports health as unknown."""
    state = await ctx.read_cluster_state()
    pipelines = {stages[-1].name: stages for stages in group_into_pipelines(state)}
    logs = {}
    if not ctx.allows_stale_read:
        ranges = (
            find_commit_range(state, source, stages)
            for stages in pipelines.values()
            for source in reversed(stages)
        )
        logs = await ctx.server_context.commit_logs.read(
            {
                key: partial(_read_commit_log, ctx, key)
                for key in ranges
                if key.live and key.head not in ("", key.live)
            }
        )
    builder = PipelineRowBuilder(
        state, ctx.server_dependencies, logs, is_stale=ctx.allows_stale_read
    )
    return PipelineList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        pipelines=map_contained("source", pipelines, lambda name: builder.build(pipelines[name])),
    )


async def _read_commit_log(ctx: RequestContext, key: CommitRange) -> CommitHistory | None:
    state = ctx.local_cluster_state
    source = state.sources.get(key.source)
    if source is None or find_live_commit(state, source) != key.live:
        return None
    log = await ctx.server_dependencies.sources.list_commits_since_applied(key.source, key.head)
    return log if isinstance(log, CommitHistory) else None


CALLS = bind(ListPipelines.handled_by(list_pipelines))
