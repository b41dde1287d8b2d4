"""Find the commit that a user has named in a plan, an approval or a release."""

from __future__ import annotations

from typing import NamedTuple

from reconciler.api.server.commit_plans import build_commit_plan_request
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.errors import Conflict
from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS
from reconciler.fsm.state_records import GateVerdict, Source
from reconciler.git.reader.reader_messages import CommitHistory, CommitManifests, CommitSummary
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.tested_commits import list_tested_commits

MAX_NAMED_COMMITS = 20


class ReleasedCommit(NamedTuple):
    """A commit to release, and the state of its gates.

    `is_chosen` is True if the user named it instead of the source's next commit. It then becomes
    the next commit only once it is approved.
    """

    manifests: CommitManifests
    verdict: GateVerdict | None
    is_chosen: bool = False


async def expand_commit_id(ctx: RequestContext, source: Source, prefix: str) -> str:
    """Return the full id of a recent commit, or `prefix` if that matches none or several."""
    state = ctx.local_cluster_state
    known = {source.head, find_branch_head(source)}
    for name in (source.name, source.gates.after if source.gates else ""):
        known.update(item.commit for item in find_release_history(state, name).commit_releases)
    if matches := [commit for commit in known if commit.startswith(prefix)]:
        return matches[0] if len(matches) == 1 else prefix
    sources = ctx.server_dependencies.sources
    head = await sources.find_head(source.name)
    if not head or head.startswith(prefix):
        return head or prefix
    return await sources.find_ancestor(source.name, prefix, head) or prefix


def find_tested_commit(ctx: RequestContext, source: Source, prefix: str) -> str:
    """Return the only commit with this prefix that awaits approval after staging, or ""."""
    now_ms = ctx.server_dependencies.clock.wall_ms()
    tested = list_tested_commits(ctx.local_cluster_state, source, now_ms)
    matches = [commit for commit in tested if commit.startswith(prefix.lower())]
    return matches[0] if len(matches) == 1 and len(prefix) >= SHORT_COMMIT_CHARS else ""


async def read_commit_to_release(
    ctx: RequestContext, source: Source, prefix: str
) -> ReleasedCommit:
    """Return the named commit if it has passed staging, and otherwise the source's next commit.

    Raises Conflict if the named commit has passed, but can no longer be released.
    """
    sources = ctx.server_dependencies.sources
    commit = find_tested_commit(ctx, source, prefix)
    alternative = ""
    try:
        fetched, verdict = await sources.read_next_commit(source.name)
        if commit in ("", fetched.sha):
            return ReleasedCommit(fetched, verdict)
        alternative = f"; the next commit of {source.name} is {fetched.sha[:7]}"
    except Conflict:  # a rejected later commit says nothing about the named one
        if not commit:
            raise
    try:
        return await _read_chosen_commit(ctx, source, commit)
    except Conflict as error:
        raise Conflict(error.what + alternative, hint=error.hint) from error


async def _read_chosen_commit(ctx: RequestContext, source: Source, commit: str) -> ReleasedCommit:
    fetched, verdict = await ctx.server_dependencies.sources.read_tested_commit(source.name, commit)
    request = build_commit_plan_request(ctx.local_cluster_state, source, fetched)
    if parts := (await ctx.server_dependencies.deploys.plan(request)).rolled_back:
        raise Conflict(
            f"cannot release {commit[:7]} to {source.name}: its version of {parts[0].name} has "
            f"failed or was rolled back in deploy {parts[0].deploy}",
            hint=f"review the next commit with: mill git release {source.name} --dry-run",
        )
    return ReleasedCommit(fetched, verdict, is_chosen=True)


async def list_left_out_commits(
    ctx: RequestContext, source: Source, commit: str
) -> list[CommitSummary]:
    """Return the commits that follow a tested one, newest first."""
    now_ms = ctx.server_dependencies.clock.wall_ms()
    tested = list_tested_commits(ctx.local_cluster_state, source, now_ms)
    if commit not in tested:
        return []
    passed = [CommitSummary(sha, "", "") for sha in tested[: tested.index(commit)]]
    if not passed and find_branch_head(source) == commit:
        return []
    sources = ctx.server_dependencies.sources
    if head := await sources.find_head(source.name):
        history = await sources.list_commits_since_applied(source.name, head, since=commit)
        if isinstance(history, CommitHistory) and not history.is_diverged:
            return list(history.summaries)
    return passed


def describe_left_out_commits(commits: list[CommitSummary]) -> str:
    """Name the commits that a release leaves out, and the reverts among them."""
    names = [f'{c.sha[:7]} "{c.subject}"' if c.subject else c.sha[:7] for c in commits]
    more = len(names) - MAX_NAMED_COMMITS
    listed = ", ".join(names[:MAX_NAMED_COMMITS]) + (f" and {more} more" if more > 0 else "")
    if len(names) == 1:
        text = f"this leaves out {listed}, which needs its own approval"
    else:
        text = (
            f"this leaves out {len(names)} later commits, which need their own approval: {listed}"
        )
    if reverts := [commit.sha[:7] for commit in commits if commit.is_revert]:
        text += f"; it may release a change that was reverted by {', '.join(reverts)}"
    return text
