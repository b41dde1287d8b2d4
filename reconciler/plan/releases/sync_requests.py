"""Decide which options of `mill git sync` apply to a commit. Pure.

A request is stored before it is acknowledged. The first successful fetch after it binds it to the
fetched commit, and it is used up when that commit's deploy starts or is refused.

The exception is `--no-cache` on a source with gates, where a commit may wait for days and is often
replaced. That option passes from commit to commit until a deploy starts with it. It is also the
only option that outlasts a change of the source's settings.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reconciler.fsm.commands import RecordPendingSync
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PendingSync, Source
from reconciler.fsm.successfully_deployed_commits import list_workloads_with_hotfix
from reconciler.plan.releases.hotfixes import find_running_hotfix

REQUEST_LIFETIME_MS = 3_600_000
"""How long an unbound request or an automatic retry lasts. A later deploy would be unexpected."""


class SyncOptions(msgspec.Struct, frozen=True):
    """A user's options for the deploy of a commit.

    `forced` retries a commit that was rolled back. `allow_empty` allows removing all services.
    `discard_hotfix` discards all manual changes, and `discards` those of the listed services.
    `no_cache` builds every image again, without cached steps. `rollbacks` are the services whose
    rollback a resume ends. `allow_unsafe` names the workloads that may lose their data.
    """

    forced: bool = False
    allow_empty: bool = False
    discard_hotfix: bool = False
    discarded_changes: tuple[str, ...] | None = None
    """If set, `discard_hotfix` applies only to these results of `identify_manual_changes`."""
    discards: tuple[str, ...] = ()
    no_cache: bool = False
    rollbacks: tuple[str, ...] = ()
    allow_unsafe: tuple[str, ...] = ()
    by: str = ""
    """The user who gave the options."""

    @property
    def requires_redeploy(self) -> bool:
        """True if the branch must be deployed again even though it has not moved."""
        return self.discard_hotfix or bool(self.discards) or self.no_cache


def identify_manual_changes(state: State, source: str) -> dict[str, str]:
    """Return a source's manually changed workloads, by a key that differs for each change."""
    changes = {}
    for name in list_workloads_with_hotfix(state, source):
        if hotfix := find_running_hotfix(state, name):
            changes[f"{name} {hotfix.deploy.id}"] = name
        elif running := state.live_revision(name) or state.tasks.get(name):
            changes[f"{name} {running.spec_hash} {running.digest}"] = name
    return changes


def list_unexpired_requests(source: Source, now_ms: int) -> list[PendingSync]:
    return [item for item in source.sync_requests if now_ms < item.at_ms + REQUEST_LIFETIME_MS]


def bind_requests(
    source: Source, requests: Sequence[PendingSync], commit: str
) -> PendingSync | None:
    """Return the pending sync options of a commit that was fetched after `requests`."""
    items = [item for item in requests if item.commit in ("", commit)]
    pending = source.pending_sync
    if pending and pending.commit == commit:
        items.append(pending)
    elif rebuild := find_gated_rebuild(source):
        items.append(rebuild)
    discards = [item.discarded_changes for item in items if item.discarded_changes is not None]
    bound = PendingSync(
        commit=commit,
        retry=any(item.retry for item in items),
        allow_empty=any(item.allow_empty for item in items),
        allow_unsafe=tuple(sorted({name for item in items for name in item.allow_unsafe})),
        no_cache=any(item.no_cache for item in items),
        discarded_changes=tuple(sorted(set().union(*discards))) if discards else None,
    )
    if bound == PendingSync(commit=commit):
        return None
    return msgspec.structs.replace(bound, by=next((item.by for item in items if item.by), ""))


def find_gated_rebuild(source: Source) -> PendingSync | None:
    """Return a gated source's pending `--no-cache` for a new commit, without the other options."""
    pending = source.pending_sync
    if source.gates and pending and pending.no_cache and pending.commit != source.applied:
        return PendingSync(commit=pending.commit, no_cache=True, by=pending.by)
    return None


def plan_kept_rebuilds(before: Source, after: Source, now_ms: int) -> list[RecordPendingSync]:
    """Return the commands that store again each `--no-cache` that a change of settings has dropped.

    The other options were given for a plan that no longer applies. `UpdateSource` cannot keep this
    one itself, because nodes of format 20 would then compute another state.
    """
    requests = [
        PendingSync(commit=item.commit, no_cache=True, at_ms=item.at_ms)
        for item in list_unexpired_requests(before, now_ms)
        if item.no_cache and item not in after.sync_requests
    ]
    commands = []
    pending = after.pending_sync
    if pending is None and before.pending_sync and before.pending_sync.no_cache:
        if after.history_changed and not find_gated_rebuild(before):
            # The source may now follow other commits, so the next fetch chooses one.
            requests.append(PendingSync(commit="", no_cache=True, at_ms=now_ms))
        else:
            pending = PendingSync(commit=before.pending_sync.commit, no_cache=True)
            commands.append(RecordPendingSync(after.name, pending))
    return commands + [RecordPendingSync(after.name, pending, added=item) for item in requests]


def describe_gated_rebuild(commit: str) -> str:
    return (
        f"nothing is rebuilt until the gates open; --no-cache then applies to {commit[:7]}, or to "
        "the commit that replaces it"
    )


def find_sync_options(source: Source, commit: str) -> SyncOptions:
    """Return the options that a stored request and a resume give to a source's commit."""
    resume = source.resume
    pending = source.pending_sync
    if pending is None or pending.commit != commit:
        pending = PendingSync(commit=commit)
    return SyncOptions(
        forced=pending.retry or bool(resume and resume.is_retry and resume.commit == commit),
        allow_empty=pending.allow_empty,
        allow_unsafe=pending.allow_unsafe,
        by=pending.by,
        discard_hotfix=pending.discarded_changes is not None,
        discarded_changes=pending.discarded_changes,
        # A revert ends a hold only if it has the running images.
        no_cache=pending.no_cache and source.hold is None,
        rollbacks=source.hold.services if source.hold else source.resumed,
    )
