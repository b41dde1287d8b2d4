"""Decide what to do about a source, given its state and the result of a poll. The decisions are
pure.

Nothing is written if nothing changed: a command is None if the state already matches it.
"""

from __future__ import annotations

from typing import assert_never

import msgspec

from reconciler.errors import MillError
from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS, workloads_owned_by_source
from reconciler.fsm.commands import RecordSourcePoll
from reconciler.fsm.images import find_workloads_without_image
from reconciler.fsm.source_deploy_holds import source_status_including_deploy_hold
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source, SourceStatus, hosted_repository_name
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    BranchUnchanged,
    CommitManifests,
    CommitRejected,
    PollResult,
    RepositoryUnreachable,
)
from reconciler.git.sources.preview_decisions import reject_unapproved_commit
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.delayed_retry import RETRY_NOTICE, find_deploy_to_retry
from reconciler.plan.releases.hotfix_changes import list_missing_hotfixes
from reconciler.plan.releases.obstacles import services_owned_by_source
from reconciler.plan.releases.sync_requests import SyncOptions

MAX_REASON_CHARS = 2_000
MAX_BACKOFF_S = 300.0
MAX_RETRY_AFTER_S = 3600.0
POLL_JITTER_RATIO = 0.1


class CommitDeployed(msgspec.Struct, frozen=True):
    """The sync result for a git commit that is now deployed. `deploy` is the deploy's id, or "" if
    nothing had to change.
    """

    deploy: str = ""


class CommitInvalid(msgspec.Struct, frozen=True):
    """The manifest was rejected before any change. `problems` has one `file:line:col: reason` per
    line.
    """

    problems: str


class CommitRolledBack(msgspec.Struct, frozen=True):
    """The deploy ran but did not succeed: it was rolled back, or a user cancelled it."""

    deploy: str
    reason: str


class CommitCannotDeployYet(msgspec.Struct, frozen=True):
    """The cluster cannot accept the commit now: another deploy is running, capacity is short, or a
    name is in use.
    """

    reason: str


class RetryableFailure(msgspec.Struct, frozen=True):
    """The deploy failed for an external reason, such as an unreachable registry or a lost node."""

    reason: str


class WouldRemoveAllServices(msgspec.Struct, frozen=True):
    """The commit would remove every service of the source, and no user has confirmed that."""

    reason: str


class CommitPreviouslyRolledBack(msgspec.Struct, frozen=True):
    """The commit contains a version that was rolled back before, so nothing was changed."""

    reason: str


class WouldDiscardHotfix(msgspec.Struct, frozen=True):
    """The commit would discard a manual change, and no user has confirmed that."""

    reason: str


class HeldByHotfix(msgspec.Struct, frozen=True):
    """The commit lacks the changes of a hotfix that it may not replace. `reason` has the advice."""

    reason: str
    workloads: tuple[str, ...]

    @classmethod
    def from_deploy(cls, deploy: Deploy, reason: str) -> HeldByHotfix:
        return cls(reason, tuple(item.workload for item in list_missing_hotfixes(deploy, "hold")))


SyncResult = (
    CommitDeployed
    | CommitInvalid
    | CommitRolledBack
    | CommitCannotDeployYet
    | RetryableFailure
    | WouldRemoveAllServices
    | CommitPreviouslyRolledBack
    | WouldDiscardHotfix
    | HeldByHotfix
)


class NoDeployDecision(msgspec.Struct, frozen=True):
    """The decision to deploy nothing after polling a git source. The commit `head` is dealt with,
    and need not be read again.
    """

    command: RecordSourcePoll | None
    head: str = ""


class DeployCommitDecision(msgspec.Struct, frozen=True):
    """The decision to apply a commit as one deploy."""

    commit: CommitManifests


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


# The default options are frozen, so sharing them is safe.
def decide_sync_action(
    state: State,
    source: Source,
    poll_result: PollResult,
    options: SyncOptions = SyncOptions(),  # noqa: B008
) -> NoDeployDecision | DeployCommitDecision:
    """Decide whether to deploy a commit or only update the source's status after a poll."""
    poll_result = reject_unapproved_commit(state, source, poll_result)
    match poll_result:
        case RepositoryUnreachable(reason):
            return NoDeployDecision(make_source_status_command(source, "unreachable", reason))
        case BranchOrPathMissing(reason, "") if source.tags:
            return NoDeployDecision(make_source_status_command(source, "waiting", reason))
        case BranchOrPathMissing(_, "") if hosted_repository_name(source.url) and not source.head:
            return NoDeployDecision(
                make_source_status_command(
                    source,
                    "waiting",
                    f"nothing was pushed to {source.branch} yet; in "
                    f"your app's directory, run: mill git remote {source.name}",
                )
            )
        case BranchOrPathMissing(reason, head) | CommitRejected(reason, head):
            return NoDeployDecision(
                make_source_status_command(source, "failing", reason, head=head), head
            )
        case BranchUnchanged(sha):
            return NoDeployDecision(_observe_unchanged(state, source, sha), sha)
        case CommitManifests(sha):
            if (
                _is_applied(source, sha)
                and not options.requires_redeploy
                and not needs_redeploy_to_rebuild_lost_image(state, source)
                and source.hold is None
            ):
                return NoDeployDecision(make_source_status_command(source, "synced", head=sha), sha)
            if sha in source.quarantined and not options.forced:
                return NoDeployDecision(_observe_quarantined(state, source, sha), sha)
            if not poll_result.files:
                return _decide_without_manifests(state, source, poll_result, options)
            return DeployCommitDecision(poll_result)
        case _:
            assert_never(poll_result)


def _observe_unchanged(state: State, source: Source, sha: str) -> RecordSourcePoll | None:
    if _is_applied(source, sha) and not needs_redeploy_to_rebuild_lost_image(state, source):
        return make_source_status_command(
            source, "synced", source.reason if source.status == "synced" else "", head=sha
        )
    if sha in source.quarantined:
        return _observe_quarantined(state, source, sha)
    return None


def _observe_quarantined(state: State, source: Source, sha: str) -> RecordSourcePoll | None:
    is_outdated = source.reason.endswith(RETRY_NOTICE) and not find_deploy_to_retry(state, source)
    if source.status == "failing" and source.head == sha and not is_outdated:
        return None
    deploy = find_last_git_deploy(state, source.name, sha)
    reason = deploy.failure.reason if deploy and deploy.failure else "it was rolled back before"
    return make_source_status_command(
        source,
        "failing",
        _format_rollback_reason(sha, deploy.id if deploy else "", reason),
        head=sha,
    )


def _decide_without_manifests(
    state: State, source: Source, commit: CommitManifests, options: SyncOptions
) -> NoDeployDecision | DeployCommitDecision:
    sha = commit.sha
    reason = f"no .mill file found in {source.path}"
    if options.allow_empty and any(workloads_owned_by_source(state, source.name)):
        return DeployCommitDecision(commit)
    if not services_owned_by_source(state, source.name):
        # Do not record it as applied: after the path is corrected, it would deploy without passing
        # the gates.
        applied = "" if source.gates else sha
        return NoDeployDecision(
            make_source_status_command(source, "synced", reason, head=sha, applied=applied), sha
        )
    return NoDeployDecision(_observe_held(source, sha, reason), sha)


def _observe_held(source: Source, sha: str, reason: str) -> RecordSourcePoll | None:
    return make_source_status_command(
        source,
        "held",
        f"{sha[:SHORT_COMMIT_CHARS]} would remove every service of this source: {reason}; to "
        f"confirm, run: mill git sync {source.name} --allow-empty",
        head=sha,
    )


def make_sync_result_command(
    source: Source, sha: str, result: SyncResult
) -> RecordSourcePoll | None:
    """Return the command that records the result of applying commit `sha`, or None if nothing
    changed.
    """
    match result:
        case CommitDeployed():
            return make_source_status_command(source, "synced", head=sha, applied=sha)
        case CommitInvalid(problems):
            return make_source_status_command(source, "failing", problems, head=sha)
        case CommitRolledBack(deploy, reason):
            return make_source_status_command(
                source,
                "failing",
                _format_rollback_reason(sha, deploy, reason),
                head=sha,
                quarantine=sha,
            )
        case CommitCannotDeployYet(reason) | RetryableFailure(reason):
            return make_source_status_command(source, "waiting", reason, head=sha)
        case WouldRemoveAllServices(reason):
            return _observe_held(source, sha, reason)
        case CommitPreviouslyRolledBack(reason):
            return make_source_status_command(
                source,
                "failing",
                f"{sha[:SHORT_COMMIT_CHARS]} is not deployed: {reason}",
                head=sha,
                quarantine=sha,
            )
        case WouldDiscardHotfix(reason):
            return make_source_status_command(
                source,
                "held",
                f"{sha[:SHORT_COMMIT_CHARS]} is not deployed: {reason}; to confirm, "
                f"run: mill git sync {source.name} --discard-hotfix",
                head=sha,
            )
        case HeldByHotfix(reason, workloads):
            reason = f"{sha[:SHORT_COMMIT_CHARS]} is not deployed: {reason}"
            return make_source_status_command(source, "held", reason, head=sha, held_by=workloads)
        case _:
            assert_never(result)


def _format_rollback_reason(sha: str, deploy: str, reason: str) -> str:
    by = f" by {deploy}" if deploy else ""
    return f"{sha[:SHORT_COMMIT_CHARS]} was rolled back{by}: {reason}"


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
        is_live = deploy.outcome == "deployed" and not deploy.reverted_by
        is_newer = sha and source.applied not in ("", sha)
        is_rolled_back = source.hold or source.resumed or sha in source.quarantined
        if is_unrecorded or (is_live and is_newer and not is_rolled_back):
            return make_source_status_command(source, "waiting", applied=sha if is_live else "")
    if not is_unrecorded:
        return None  # the result is already recorded, and the source may have moved on since
    if deploy.outcome == "deployed":
        return make_sync_result_command(source, sha, CommitDeployed(deploy.id))
    reason = deploy.failure.reason if deploy.failure else deploy.outcome
    if deploy.failure and deploy.failure.is_held_by_hotfix:
        return make_sync_result_command(source, sha, HeldByHotfix.from_deploy(deploy, reason))
    if deploy.failure and deploy.failure.has_external_cause:
        return make_sync_result_command(source, sha, RetryableFailure(reason))
    return make_sync_result_command(source, sha, CommitRolledBack(deploy.id, reason))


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
    held_by: tuple[str, ...] = (),
) -> RecordSourcePoll | None:
    """Return the command that records this source status, or None if the state already has it."""
    status, reason = source_status_including_deploy_hold(source, status, reason)
    applied = "" if source.hold else applied
    redeployed = source.redeploy_index if applied and status == "synced" else 0
    if len(reason) > MAX_REASON_CHARS:
        reason = reason[: MAX_REASON_CHARS - 1] + "…"
    # Recording a commit as applied again would end its quarantine.
    omits_applied = not applied and _is_applied_commit_outdated(source)
    head, applied = head or source.head, applied or source.applied
    observed = (status, reason, head, applied)
    no_new_quarantine = not quarantine or quarantine in source.quarantined
    if (
        no_new_quarantine
        and not redeployed
        and held_by == source.held_by
        and observed
        == (
            source.status,
            source.reason,
            source.head,
            source.applied,
        )
    ):
        return None
    return RecordSourcePoll(
        name=source.name,
        status=status,
        reason=reason,
        head=head,
        applied="" if omits_applied else applied,
        quarantine="" if no_new_quarantine else quarantine,
        redeployed=redeployed,
        held_by=held_by,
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


def format_error_with_hint(error: MillError) -> str:
    """Format an error and its hint on one line, for a source's `reason`."""
    return f"{error}; {error.hint}" if error.hint else str(error)
