"""List the commits between two commits, inside a git reader process."""

from __future__ import annotations

from collections import deque
from collections.abc import Container

from dulwich.object_store import BaseObjectStore
from dulwich.objects import Commit, ObjectID, ShaFile

from reconciler.git.reader.reader_messages import (
    CommitHistory,
    CommitSummary,
    GitReadLimits,
    ReadLog,
)
from reconciler.git.reader.remote_fetch import (
    MAX_HISTORY_COMMITS,
    FetchTooLargeError,
    fetch_pack,
    open_local_repo,
    sanitize_first_line,
)

GitObjects = BaseObjectStore | dict[ObjectID, ShaFile]


def read_commit_log(target: ReadLog, limits: GitReadLimits) -> CommitHistory:
    """List up to `target.limit` commits that `target.commit` has and `target.since` lacks."""
    if target.location.kind == "folder":
        return CommitHistory(())
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            return _list_new_commits(repo.object_store, target)
    try:
        fetched = fetch_pack(target, limits, target.limit + 1, b"tree:0")
    except FetchTooLargeError:  # the server ignored the filter and sent trees too
        return CommitHistory(())
    return _list_new_commits(fetched[1], target) if fetched else CommitHistory(())


def _list_new_commits(objects: GitObjects, target: ReadLog) -> CommitHistory:
    old = _walk(objects, target.since, (), MAX_HISTORY_COMMITS)
    new = _walk(objects, target.commit, old, target.limit + 1)
    parents = {parent for commit in new.values() for parent in commit.parents}
    # The sort is stable, so commits of the same second stay in the order of their ancestry.
    commits = sorted(new.items(), key=lambda item: -item[1].commit_time)[: target.limit]
    summaries = tuple(
        CommitSummary(
            sha.decode(),
            sanitize_first_line(commit.message.strip()),
            sanitize_first_line(commit.author),
        )
        for sha, commit in commits
    )
    return CommitHistory(
        tuple(summary.sha for summary in summaries),
        summaries,
        is_complete=len(new) <= target.limit
        and target.since.encode() in parents
        and all(parent in new or parent in old for parent in parents),
    )


def _walk(
    objects: GitObjects, start: str, excluded: Container[ObjectID], limit: int
) -> dict[ObjectID, Commit]:
    """Return up to `limit` of a commit and its ancestors, breadth first."""
    commits: dict[ObjectID, Commit] = {}
    pending = deque([ObjectID(start.encode())])
    while pending and len(commits) < limit:
        sha = pending.popleft()
        if sha in commits or sha in excluded or sha not in objects:
            continue
        if isinstance(commit := objects[sha], Commit):
            commits[sha] = commit
            pending += commit.parents
    return commits
