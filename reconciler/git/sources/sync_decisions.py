"""Decide what to do about a source, given its state and the result of a poll. The decisions are
pure.

Nothing is written if nothing changed: a command is None if the state already matches it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import assert_never

from msgspec.structs import replace

from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS, workloads_owned_by_source
from reconciler.fsm.commands import RecordSourcePoll
from reconciler.fsm.images import find_workloads_without_image
from reconciler.fsm.source_deploy_holds import source_status_including_deploy_hold
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    Obstacle,
    Source,
    SourceStatus,
    hosted_repository_name,
)
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.delayed_retry import find_deploy_to_retry
from reconciler.plan.releases.failed_rebuilds import is_failed_rebuild
from reconciler.plan.releases.hotfix_changes import needs_redeploy_to_end_hotfix
from reconciler.plan.releases.obstacle_effects import (
    EFFECTS,
    describe_obstacles,
    list_obstacles_of_deploy,
)
from reconciler.plan.releases.obstacles import (
    GATE_KINDS,
    RETRY_KINDS,
    CandidateCommit,
    add_sync_command,
    list_obstacles,
    services_owned_by_source,
)
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.plan.stored_reasons import announces_retry, is_cancelled_by_user

MAX_REASON_CHARS = 50_000
"""It leaves room for a refusal that advises on over a hundred directories."""
MAX_STORED_OBSTACLES = 10
_DERIVED_KINDS = ("suspended", "hold", "failed", "cancelled", *GATE_KINDS)
"""The state already shows these obstacles, so they are not stored."""
MAX_BACKOFF_S = 300.0
MAX_RETRY_AFTER_S = 3600.0
POLL_JITTER_RATIO = 0.1


def last_deployed_or_failed_commit(source: Source) -> str:
    """Return a source's head commit if it is already deployed or quarantined (not retried after a
    failure), otherwise "".
    """
    if source.head and (_is_applied(source, source.head) or source.head in source.quarantined):
        return source.head
    return ""


def _is_applied(source: Source, sha: str) -> bool:
    """Return True if a commit is already deployed, and need not be deployed again to undo a
    rollback or to apply new settings.
    """
    return sha == source.applied and not source.resumed and not _is_applied_commit_outdated(source)


def _is_applied_commit_outdated(source: Source) -> bool:
    """Return True if the applied commit runs with older settings than the source has now.

    Either its deploy with the new ones is pending, or that deploy was rolled back.
    """
    return bool(source.redeploy_index) or source.applied in source.quarantined


def needs_redeploy_to_rebuild_lost_image(state: State, source: Source) -> bool:
    """Return True if the applied commit must be deployed again to rebuild a lost image."""
    lost = find_workloads_without_image(state, source.name)
    return any(workload.source == source.name for workload in lost.values())


def get_fetched_head(fetched: PollResult) -> str:
    """Return the commit that a poll has found, or "" if it has found none."""
    if isinstance(fetched, CommitManifests | BranchUnchanged):
        return fetched.sha
    return "" if isinstance(fetched, RepositoryUnreachable) else fetched.head


def decide_sync_action(
    state: State, source: Source, fetched: PollResult, options: SyncOptions
) -> CommitManifests | RecordSourcePoll | None:
    """Return the commit that a source needs to deploy, or else the update of its status."""
    match fetched:
        case RepositoryUnreachable(reason):
            earlier = (item for item in source.obstacles if item.kind != "unreachable")
            return make_sync_result_command(source, "", [Obstacle("unreachable", reason), *earlier])
        case BranchOrPathMissing(reason, "") if source.tags:
            return make_source_status_command(source, "waiting", reason)
        case BranchOrPathMissing(_, "") if hosted_repository_name(source.url) and not source.head:
            reason = (
                f"nothing was pushed to {source.branch} yet; in "
                f"your app's directory, run: mill git remote {source.name}"
            )
            return make_source_status_command(source, "waiting", reason)
        case BranchOrPathMissing(reason, ""):
            obstacle = Obstacle("invalid", reason, is_branch_missing=True)
            return make_sync_result_command(source, "", [obstacle])
        case BranchOrPathMissing(reason, head) | CommitRejected(reason, head):
            return make_sync_result_command(source, head, [Obstacle("invalid", reason)])
        case BranchUnchanged(sha):
            return _observe_unchanged(state, source, sha)
        case CommitManifests(sha):
            if _is_applied(source, sha) and not (
                options.requires_redeploy
                or source.hold
                or needs_redeploy_to_end_hotfix(state, source)
                or needs_redeploy_to_rebuild_lost_image(state, source)
            ):
                return make_source_status_command(source, "synced", head=sha)
            removes_all = options.allow_empty and any(workloads_owned_by_source(state, source.name))
            if fetched.files or removes_all or services_owned_by_source(state, source.name):
                return fetched
            # If it counted as applied, it would skip the gates once the path is corrected.
            applied = "" if source.gates else sha
            reason = f"no .mill file found in {source.path}"
            return make_source_status_command(source, "synced", reason, head=sha, applied=applied)
        case _:
            assert_never(fetched)


def _observe_unchanged(state: State, source: Source, sha: str) -> RecordSourcePoll | None:
    if _is_applied(source, sha) and not needs_redeploy_to_rebuild_lost_image(state, source):
        return make_source_status_command(
            source, "synced", source.reason if source.status == "synced" else "", head=sha
        )
    is_outdated = announces_retry(source) and not find_deploy_to_retry(state, source)
    is_recorded = source.status in ("failing", "held") and source.head == sha and not is_outdated
    if is_recorded or sha not in source.quarantined:
        return None
    obstacles = list_obstacles(state, source, CandidateCommit(sha), SyncOptions())
    return make_sync_result_command(source, sha, obstacles)


def make_sync_result_command(
    source: Source, sha: str, obstacles: Sequence[Obstacle], note: str = ""
) -> RecordSourcePoll | None:
    """Return the command that records a commit's obstacles, or that it is deployed."""
    if not obstacles:
        return make_source_status_command(source, "synced", head=sha, applied=sha)
    effect = EFFECTS[obstacles[0].kind]
    prefix = effect.prefix and f"{sha[:SHORT_COMMIT_CHARS]} {effect.prefix}: "
    stored = [replace(o, text=_truncate(o.text)) for o in obstacles if o.kind not in _DERIVED_KINDS]
    return make_source_status_command(
        source,
        effect.status,
        prefix + describe_obstacles(obstacles) + note,
        head=sha,
        quarantine=sha if obstacles[0].kind in RETRY_KINDS else "",
        obstacles=tuple(stored[:MAX_STORED_OBSTACLES]),
    )


def _truncate(text: str) -> str:
    return text if len(text) <= MAX_REASON_CHARS else text[: MAX_REASON_CHARS - 1] + "…"


def find_unrecorded_deploy_of_previous_leader(
    state: State, source: Source
) -> Deploy | RecordSourcePoll | None:
    """Return what a previous Raft leader left unfinished for a git source.

    That is a running deploy to wait for, or the command that records a finished deploy's result.
    """
    deploy = find_last_git_deploy(state, source.name)
    if deploy is None:
        return None
    if not deploy.is_finished:
        return deploy
    sha = deploy.origin.commit
    is_unrecorded = source.status == "deploying" and source.head == sha
    if source.redeploy_index:
        # The deploy may have used the old settings, so its result says nothing about the new ones.
        # It may also have ended after the change or a suspension replaced the status `deploying`.
        is_live = deploy.outcome == "deployed" and not deploy.is_reverted
        is_newer = sha and source.applied not in ("", sha)
        is_rolled_back = source.hold or source.resumed or sha in source.quarantined
        if is_unrecorded or (is_live and is_newer and not is_rolled_back):
            return make_source_status_command(source, "waiting", applied=sha if is_live else "")
    if not is_unrecorded:
        return None  # the result is already recorded, and the source may have moved on since
    return make_sync_result_command(
        source, sha, list_obstacles_after_deploy(state, source, deploy.id)
    )


def list_obstacles_after_deploy(
    state: State, source: Source, deploy_id: str, options: SyncOptions | None = None
) -> list[Obstacle]:
    """Return the obstacles that a finished deploy leaves. A failed rebuild leaves none, because its
    commit still runs.
    """
    obstacles = list_obstacles_of_deploy(state, deploy_id)
    if obstacles and obstacles[0].is_unsafe:
        return add_sync_command(source, obstacles, options or SyncOptions())
    if not obstacles or obstacles[0].kind not in RETRY_KINDS:
        return obstacles
    deploy = state.deploys[deploy_id]
    is_lacking_image = needs_redeploy_to_rebuild_lost_image(state, source)
    is_running = _is_applied(source, deploy.origin.commit) and not is_lacking_image
    return [] if is_running and is_failed_rebuild(state, source, deploy) else obstacles


def is_rebuild_postponed(
    state: State, source: Source, commit: str, obstacles: Sequence[Obstacle]
) -> bool:
    """Return True if `--no-cache` outlasts an attempt to deploy a commit.

    It does if the attempt is repeated, or if a gated source has refused a new commit. It never
    outlasts a failure, which the rebuild may have caused, and would then cause for every commit.
    """
    if not obstacles:
        return False
    if EFFECTS[obstacles[0].kind].retry != "never":
        return True
    if source.gates is None or commit == source.applied:
        return False
    if source.pending_sync is not None:  # the start of a deploy would have deleted it
        return True
    deploy = find_last_git_deploy(state, source.name, commit)
    if deploy is None or deploy.failure is None or is_cancelled_by_user(deploy):
        return False
    return deploy.failure.cancelled  # by the review of its images


def find_running_deploy(state: State, source: str) -> Deploy | None:
    """Return the source's running deploy, or None."""
    return next(
        (
            deploy
            for deploy in state.running_deploys()
            if deploy.origin.kind == "git" and deploy.origin.source == source
        ),
        None,
    )


def make_source_status_command(
    source: Source,
    status: SourceStatus,
    reason: str = "",
    *,
    head: str = "",
    applied: str = "",
    quarantine: str = "",
    obstacles: tuple[Obstacle, ...] = (),
) -> RecordSourcePoll | None:
    """Return the command that records this source status, or None if the state already has it."""
    status, reason = source_status_including_deploy_hold(source, status, reason)
    applied = "" if source.hold else applied
    redeployed = source.redeploy_index if applied and status == "synced" else 0
    reason = _truncate(reason)
    # Recording a commit as applied again would end its quarantine.
    omits_applied = not applied and _is_applied_commit_outdated(source)
    head = head or source.head
    applied = applied or source.applied
    recorded = (source.status, source.reason, source.head, source.applied, source.obstacles)
    is_recorded = (status, reason, head, applied, obstacles) == recorded
    no_new_quarantine = not quarantine or quarantine in source.quarantined
    if is_recorded and no_new_quarantine and not redeployed:
        return None
    return RecordSourcePoll(
        name=source.name,
        status=status,
        reason=reason,
        head=head,
        applied="" if omits_applied else applied,
        quarantine="" if no_new_quarantine else quarantine,
        redeployed=redeployed,
        held_by=tuple(name for o in obstacles if o.kind == "hotfix" for name in o.workloads),
        obstacles=obstacles,
    )


def next_poll_delay_s(
    poll_ms: int, misses: int, random_fraction: float, retry_after_s: float = 0.0
) -> float:
    """Return the delay until the next poll: the poll interval, doubled per failure up to 5 minutes.

    `random_fraction` in [0, 1) adds up to 10 % of jitter either way, so that sources do not poll in
    step. A server's `retry_after_s` is honoured up to an hour.
    """
    poll_s = poll_ms / 1000
    wait_s = max(poll_s, min(MAX_BACKOFF_S, poll_s * 2.0 ** min(misses, 30)))
    spread_s = wait_s * (1 - POLL_JITTER_RATIO + 2 * POLL_JITTER_RATIO * random_fraction)
    return max(
        spread_s, min(retry_after_s, MAX_RETRY_AFTER_S) * (1 + POLL_JITTER_RATIO * random_fraction)
    )
