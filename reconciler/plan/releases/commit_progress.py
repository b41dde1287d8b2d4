"""Say what has become of a commit that is not a source's live one, as far as the state shows."""

from __future__ import annotations

from typing import Literal, NamedTuple

from reconciler.fsm.deploy_ids import deploy_number, deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source
from reconciler.plan.plan_json import PlanView, ServicePlan, TaskPlan
from reconciler.plan.releases.history import (
    Release,
    ReleaseHistory,
    find_release_history,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.rollback_targets import list_rolled_back_services
from reconciler.plan.releases.running import list_differences_from_git
from reconciler.plan.worker_order import add_dependency_advice


class CommitProgress(NamedTuple):
    """`running`: the live release has the commit's versions. `failed`: it was rejected or rolled
    back, for `reason`. `pending`: it may still be deployed, or its result is unknown.
    """

    result: Literal["running", "failed", "pending"]
    reason: str = ""


def find_commit_progress(state: State, source: Source, commit: str) -> CommitProgress:
    """Return the progress of a commit, whose id may be abbreviated."""
    history = find_release_history(state, source.name)
    releases = [item for item in history.commit_releases if item.commit.startswith(commit)]
    good = [item for item in releases if item.state != "rolled_back"]
    if good and history.live and _has_versions_of(history.live, good[-1]):
        return CommitProgress("running")
    names = list_rolled_back_services(history, good[-1]) if good else []
    if names := [name for name in names if not _follows_rollbacks_of(history, good[0], name)]:
        return CommitProgress("failed", f"its version of {', '.join(names)} was rolled back")
    if good or source.applied.startswith(commit):
        return CommitProgress("pending")
    if source.head.startswith(commit):  # it may be retried, so the source's status decides
        return CommitProgress("pending")
    if releases:
        return CommitProgress("failed", _describe_rollback(releases[-1].reason))
    if not any(item.startswith(commit) for item in (*source.quarantined, *source.rejected)):
        return CommitProgress("pending")
    for deploy in reversed(list_deploys_of_source(state, source.name)):
        failure = deploy.failure
        if failure and not failure.is_held_by_hotfix and deploy.origin.commit.startswith(commit):
            reason = add_dependency_advice(_describe_rollback(failure.reason), deploy)
            return CommitProgress("failed", reason)
    return CommitProgress("failed", "it was rejected")


def _follows_rollbacks_of(history: ReleaseHistory, release: Release, service: str) -> bool:
    """Return True if every rollback of a service preceded a release."""
    return all(
        deploy_number(item.deploy.id) < deploy_number(release.id)
        for item in (*history.rollbacks, *history.failed_rollbacks)
        if item.deploy.find_service_change(service)
    )


def find_kept_rollbacks(state: State, source: Source) -> dict[str, str]:
    """Return the workloads whose manual rollback a later commit has kept, each with the commit that
    was live at that rollback.
    """
    history = find_release_history(state, source.name)
    live = history.live_commit_release
    if live is None or source.hold:
        return {}
    commits = {
        item.deploy.id: item.release.commit
        for item in history.rollbacks
        if deploy_number(item.deploy.id) < deploy_number(live.id)
    }
    return {
        item.name: commits[item.deploy.id]
        for item in list_differences_from_git(state, source)
        if item.deploy and item.deploy.id in commits
    }


def find_last_deploy_of_commit(state: State, source: str, commit: str) -> Deploy | None:
    """Return a source's last deploy of a commit, whose id may be abbreviated."""
    for deploy in reversed(list_deploys_of_source(state, source)):
        if is_commit_deploy(deploy, source) and deploy.origin.commit.startswith(commit):
            return deploy
    return None


def list_deploys_with_current_warnings(state: State, source: str, commit: str) -> list[Deploy]:
    """Return the last deploy of `commit`. If `commit` is empty, return the deploys of the live
    versions, and the last commit deploy, rollback and automatic rollback since then.
    """
    if commit:
        last = find_last_deploy_of_commit(state, source, commit)
        return [last] if last else []
    history = find_release_history(state, source)
    live = history.live_commit_release
    later = {
        deploy.origin.kind: deploy
        for deploy in list_deploys_of_source(state, source)
        if deploy.origin.kind in ("git", "rollback", "watch")
        and deploy.id not in history.releases
        and (live is None or deploy_order(deploy) > deploy_order(live.deploy))
    }
    if live is None:
        return list(later.values())
    first = _find_first_release_of_versions(history, live)
    return [live.deploy, *([first.deploy] if first is not live else []), *later.values()]


def _find_first_release_of_versions(history: ReleaseHistory, release: Release) -> Release:
    """Return the release that introduced the versions, skipping releases that changed none."""
    for earlier in reversed(history.commit_releases):
        if earlier.state == "rolled_back" or deploy_order(earlier.deploy) >= deploy_order(
            release.deploy
        ):
            continue
        old = earlier.workloads
        new = release.workloads
        is_same = old.keys() == new.keys() and all(old[name].is_same_as(new[name]) for name in old)
        # The history omits a discarded hotfix from the earlier releases too.
        inputs = release.deploy.inputs
        ends_hotfix = (inputs and inputs.discarded) or {*earlier.hotfixed} - {*release.hotfixed}
        if not is_same or ends_hotfix or release.deploy.origin.no_cache:
            break
        release = earlier
    return release


def needs_plan_to_compare(state: State, source: Source, commit: str) -> bool:
    """Return True if only a plan can show that a commit's versions run: it made no release, because
    it was skipped or changed nothing. A plan shows a hotfix that it keeps as unchanged.
    """
    history = find_release_history(state, source.name)
    if history.live is None or history.live.hotfixed:
        return False
    return all(release.commit != commit for release in history.commit_releases)


def keeps_running_versions(plan: PlanView) -> bool:
    """Return True if all that a planned commit declares is running, at any scale."""
    workloads: tuple[ServicePlan | TaskPlan, ...] = (*plan.services, *plan.tasks)
    return not plan.secrets and all(
        item.action in ("unchanged", "remove")
        or (item.action == "update" and [change.field for change in item.changes] == ["replicas"])
        for item in workloads
    )


def _describe_rollback(reason: str) -> str:
    return f"it was rolled back: {reason}" if reason else "it was rolled back"


def _has_versions_of(live: Release, earlier: Release) -> bool:
    """Return True if a release runs every version of an earlier release, at any scale."""
    if deploy_number(live.id) < deploy_number(earlier.id):
        return False
    pins = {pin.name: pin for pin in live.secrets}
    if any(pins.get(pin.name, pin) != pin for pin in earlier.secrets):
        return False
    running = live.workloads
    return all(
        name in running and running[name].is_same_at_any_scale(version.committed or version)
        for name, version in earlier.workloads.items()
        if not version.runs_only_in_deploys
    )
