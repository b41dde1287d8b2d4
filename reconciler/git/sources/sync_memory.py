"""What the leader remembers between two polls of a source, and the decisions based on it. Pure.

Losing this memory, as after a change of leader, costs only one more read of the repository. Times
are seconds on a monotonic clock.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import (
    BranchUnchanged,
    CommitManifests,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.git.sources.sync_decisions import (
    CommitCannotDeployYet,
    CommitInvalid,
    RetryableFailure,
    SyncOptions,
    SyncResult,
    last_deployed_or_failed_commit,
    needs_redeploy_to_rebuild_lost_image,
)

REPAIR_RETRY_DELAY_S = 60.0
"""The time between attempts to rebuild a lost image while a newer commit is gated."""


class SyncMemory(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a source's earlier polls.

    - `settled_head`: the commit that is dealt with, and need not be read again.
    - `retry_commit`, `retry_at`, `failed_attempts`: a commit that could not be deployed yet.
    - `failed_polls`, `retry_after_s`: the backoff while the repository is unreachable.
    - `no_cache_pending`: `--no-cache` was requested, and its deploy has not run yet.
    - `next_repair_at`, `repair_problem`: when the running commit may next be deployed again behind
      closed gates, and why that last failed.
    """

    settled_head: str = ""
    retry_commit: CommitManifests | None = None
    retry_at: float = 0.0
    failed_attempts: int = 0
    failed_polls: int = 0
    retry_after_s: float = 0.0
    no_cache_pending: bool = False
    next_repair_at: float = 0.0
    repair_problem: str = ""


def choose_commit_to_skip(
    state: State, source: Source, memory: SyncMemory, options: SyncOptions
) -> str:
    """Return the commit that a poll need not read if it is still the head, or "" to read any."""
    # Trust the remembered head only while the log agrees: a source that was removed and added again
    # starts from scratch.
    is_current = memory.settled_head == source.head
    last = memory.settled_head if is_current else last_deployed_or_failed_commit(source)
    is_image_lost = needs_redeploy_to_rebuild_lost_image(state, source)
    is_requested = options.requires_redeploy or (
        options != SyncOptions() and (is_image_lost or last != source.applied)
    )
    is_retried = options.forced and last in source.quarantined
    is_request_unserved = memory.no_cache_pending and memory.failed_polls
    is_inherited = not memory.settled_head and (
        source.pending_sync or (is_image_lost and last not in source.quarantined)
    )
    return "" if is_requested or is_retried or is_request_unserved or is_inherited else last


def substitute_due_retry(memory: SyncMemory, poll_result: PollResult, now: float) -> PollResult:
    """Return the commit that waits for a retry if it is due and still the head, or the result."""
    retry = memory.retry_commit
    if retry is not None and poll_result == BranchUnchanged(retry.sha) and now >= memory.retry_at:
        return retry
    return poll_result


def remember_poll(memory: SyncMemory, poll_result: PollResult, head: str) -> SyncMemory:
    """Return the memory after a poll that leads to no deploy."""
    if memory.retry_commit is not None and memory.retry_commit.sha != head:
        memory = replace(memory, retry_commit=None, failed_attempts=0)
    failures, wait_s = 0, 0.0
    if isinstance(poll_result, RepositoryUnreachable):
        failures, wait_s = memory.failed_polls + 1, poll_result.wait_s
    return replace(memory, settled_head=head, failed_polls=failures, retry_after_s=wait_s)


def remember_gated_commit(memory: SyncMemory, commit: CommitManifests) -> SyncMemory:
    """Return the memory that makes each poll evaluate the gates of `commit` again."""
    return replace(
        memory,
        settled_head=commit.sha,
        retry_commit=commit,
        retry_at=0.0,
        failed_attempts=0,
        failed_polls=0,
        retry_after_s=0.0,
    )


def remember_deploy(
    memory: SyncMemory,
    commit: CommitManifests,
    options: SyncOptions,
    result: SyncResult,
    retry_at: float,
) -> SyncMemory:
    """Return the memory after an attempt to deploy a commit. A failed one waits until `retry_at`.

    Polling for new commits continues as usual; only retries of this commit back off.
    """
    has_failed = isinstance(result, CommitInvalid | RetryableFailure)
    is_pending = has_failed or isinstance(result, CommitCannotDeployYet)
    return replace(
        memory,
        settled_head=commit.sha,
        retry_commit=commit if is_pending else None,
        retry_at=retry_at if has_failed else 0.0,
        failed_attempts=memory.failed_attempts + 1 if has_failed else 0,
        failed_polls=0,
        no_cache_pending=options.no_cache and is_pending,
    )


def decide_repair(
    state: State, source: Source, memory: SyncMemory, options: SyncOptions, now: float
) -> SyncOptions | None:
    """Return the options with which to deploy the running commit again while a newer one is gated,
    or None. That discards a hotfix, applies settings or replaces a lost image.

    Without gates, the deploy of the newer commit would do that. A resumed source is different: its
    running commit is the one that was rolled back, so it waits for the newer one.
    """
    if source.hold or not source.applied:
        return None
    discards = tuple(name for name in options.discards if name not in source.resumed)
    has_new_settings = source.redeploy_index and not (source.history_changed or source.resumed)
    is_outdated = (
        now >= memory.next_repair_at
        and source.applied not in source.quarantined
        and (has_new_settings or needs_redeploy_to_rebuild_lost_image(state, source))
    )
    if options.discard_hotfix or discards or is_outdated:
        return SyncOptions(discard_hotfix=options.discard_hotfix, discards=discards)
    return None
