"""Decide whether a commit can still be released after later ones have passed staging. Pure.

`State.commit_images` has only the newest commits, and cannot keep more: `apply` reads it, so nodes
of two versions would diverge. Instead, the leader retains the stage's deploys, revisions and task
versions (`retention.py`), which keeps their images in use for older nodes too.
"""

from __future__ import annotations

from itertools import takewhile

from reconciler.fsm.apply_release_gates import find_approval
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.images import CommitImages, WorkloadImage
from reconciler.fsm.images_by_commit import find_commit_images, list_later_stages, name_in_manifest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CommitApproval, Deploy, Source
from reconciler.plan.releases.history import (
    Release,
    find_release_history,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.promotion import find_promotable_commits
from reconciler.plan.releases.versions import list_changes, list_versions
from reconciler.plan.stored_reasons import is_routine_wait

MAX_LATER_COMMITS = 10
"""A commit's images are kept while at most this many later commits have passed the stage."""


def list_tested_commits(state: State, source: Source, now_ms: int) -> list[str]:
    """Return the commits among which an approval chooses, newest first: those that have passed the
    earlier stage since the running one.
    """
    gates = source.gates
    if gates is None or not (gates.after and gates.approval) or source.tags:
        return []
    passed = find_promotable_commits(state, gates.after, now_ms).commits
    return list(takewhile(lambda commit: commit != source.applied, passed))


def list_releases_awaiting_approval(state: State, stage: str) -> list[Release]:
    """Return the releases of a stage whose images a later stage may still need, oldest first."""
    commits: set[str] = set()
    for source in list_later_stages(state, stage):
        tested = list_tested_commits(state, source, state.time_ms)
        commits.update(tested[: MAX_LATER_COMMITS + 1])
        commits.update(commit for commit in tested if find_approval(source, commit))
    return [r for r in find_release_history(state, stage).commit_releases if r.commit in commits]


def find_staged_images(state: State, stage: str, commit: str) -> CommitImages | None:
    """Return all images that a stage ran for a commit, or None if any is no longer recorded."""
    if record := find_commit_images(state, stage, commit):
        return record
    release = _find_release(state, stage, commit)
    if release is None or release.hotfixed or _lacks_workloads(state, stage, release):
        return None
    images = []
    for version in release.workloads.values():
        if (spec := version.spec) is None:
            return None
        images.append(WorkloadImage(name_in_manifest(spec), spec.image, version.digest, spec.build))
    return CommitImages(commit, tuple(images))


def list_staged_images(state: State, stage: str) -> list[WorkloadImage]:
    """Return the images of all commits that a later stage may take over from a stage."""
    commits = {record.commit for record in state.commit_images.get(stage, ())}
    commits.update(release.commit for release in list_releases_awaiting_approval(state, stage))
    records = (find_staged_images(state, stage, commit) for commit in sorted(commits))
    return [image for record in records if record for image in record.images]


def describe_later_failure(state: State, source: Source, stage: str, commit: str) -> str:
    """Return why a commit's pass on a stage no longer counts, or "".

    The commit's plan shows the other versions that have failed on `source` itself.
    """
    release = _find_release(state, stage, commit)
    if release is None:
        return f"{stage} no longer has a record of its deploy"
    if commit in source.quarantined:
        return f"it has failed or was cancelled on {source.name}"
    later = _list_later_deploys(state, stage, release)
    for deploy in later:
        failure = deploy.failure
        if failure is None or failure.has_external_cause or failure.cancelled:
            continue
        failed = list_versions(state, deploy).get(failure.service)
        own = release.workloads.get(failure.service)
        has_new_secrets = any(change.changes_value for change in deploy.secrets)
        if failed and own and own.is_same_as(failed) and not has_new_secrets:
            return f"its version of {failure.service} has since failed in deploy {deploy.id}"
    # A plan compares a commit only with the rollbacks since the last release.
    history = find_release_history(state, source.name)
    descendants = {commit, *(deploy.origin.commit for deploy in later)}
    for item in history.rollbacks:
        if item.release.commit in descendants and item not in history.rollbacks_since_last_release:
            return f"its changes were rolled back by deploy {item.deploy.id}"
    return ""


def has_lost_precedence(
    state: State, source: Source, stage: str, approval: CommitApproval, newest: str
) -> bool:
    """Return True if an approved commit must give way to `newest`, which has passed after it.

    The approver could not know of a later failure or rollback. And a commit that the source
    refuses must not hide the commit that fixes the cause.
    """
    if not approval.outlasts_later_commits:
        return True
    for deploy in list_deploys_of_source(state, source.name):
        # Count only rollbacks and failed commits, whose records are retained. Other records expire
        # after a day, and the approval would then regain its precedence.
        cause = state.deploys.get(deploy.reverts, deploy)
        has_failed = cause.failure is not None and not cause.failure.has_external_cause
        is_setback = cause.origin.kind == "rollback" or (cause.origin.kind == "git" and has_failed)
        if is_setback and deploy.started_ms >= approval.at_ms:
            return True
    successor = source.head  # once a source has moved on, it does not come back
    if successor == approval.commit:
        is_blocked = source.status == "waiting" and not is_routine_wait(source.reason)
        if not is_blocked and source.status not in ("held", "failing"):
            return False
        successor = newest
    own = _find_release(state, stage, approval.commit)
    return any(
        deploy.origin.commit == successor
        and max(deploy.ended_ms, deploy.watch_passed_ms) > approval.at_ms
        for deploy in (_list_later_deploys(state, stage, own) if own else ())
    )


def find_newest_commit_at_approval(state: State, stage: str, approval: CommitApproval) -> str:
    """Return the last commit that a stage had begun to deploy when a commit was approved."""
    release = _find_release(state, stage, approval.commit)
    for deploy in reversed(_list_later_deploys(state, stage, release) if release else ()):
        if is_commit_deploy(deploy, stage) and deploy.started_ms <= approval.at_ms:
            return deploy.origin.commit
    return approval.commit


def find_newest_staged_commit(state: State, stage: str) -> str:
    """Return the last commit that a stage has begun to deploy, or ""."""
    deploys = reversed(list_deploys_of_source(state, stage))
    return next((deploy.origin.commit for deploy in deploys if is_commit_deploy(deploy, stage)), "")


def _find_release(state: State, stage: str, commit: str) -> Release | None:
    releases = reversed(find_release_history(state, stage).commit_releases)
    return next((r for r in releases if r.commit == commit and r.state != "rolled_back"), None)


def _list_later_deploys(state: State, stage: str, release: Release) -> list[Deploy]:
    deploys = list_deploys_of_source(state, stage)
    return [deploy for deploy in deploys if deploy_order(deploy) > deploy_order(release.deploy)]


def _lacks_workloads(state: State, stage: str, release: Release) -> bool:
    """Return True if a release omits a workload because the deploy of its version was trimmed."""
    names = {name for name, service in state.services.items() if service.owner == stage}
    names |= {name for name, task in state.tasks.items() if task.owner == stage}
    for deploy in _list_later_deploys(state, stage, release):
        names -= {name for name, c in list_changes(deploy).items() if c.action == "create"}
    return not names <= release.workloads.keys()
