"""Describe a running deploy to a user whose command it delays or blocks."""

from __future__ import annotations

from collections.abc import Collection

from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, Deploy
from reconciler.plan.data.upgrades import list_missing_backups
from reconciler.plan.releases.hotfixes import MAX_CHANGES_IN_ADVICE, join_with_limit
from reconciler.plan.releases.versions import list_changes


def find_unswitched_deploy(
    state: State, source: str, services: Collection[str] = ()
) -> Deploy | None:
    """Return a source's commit or hotfix deploy that has pulled its images but not switched.

    Such a deploy may already affect clients, but is not the live release. If `services` is given,
    the deploy must change one of them.
    """
    for deploy in state.running_deploys():
        if deploy.origin.kind not in ("git", "manual") or deploy.committed or not deploy.pulls_done:
            continue
        for name, change in list_changes(deploy).items():
            is_named = not services or name in services
            if is_named and change.action != "unchanged" and change.owner == source:
                return deploy
    return None


def can_cancel(deploy: Deploy) -> bool:
    return deploy.outcome == "running" and not deploy.committed


def describe_activity(state: State, deploy: Deploy) -> str:
    """Return a deploy's current activity, such as `running the task migrate`."""
    if deploy.outcome == "rolling_back":
        return "rolling back"
    for run in state.runs.values():
        if run.deploy == deploy.id and run.status not in ENDED_STATUSES:
            return f"running the task {run.name}"
    if deploy.committed:
        return "finishing after its switch"
    if images_still_to_build(state, deploy):
        return "still building"
    if not deploy.pulls_done:
        return "pulling images"
    if deploy.data_rollback:
        return f"restoring the data of {deploy.data_rollback.service}"
    if volumes := list_missing_backups(state, deploy):
        return f"backing up volume {volumes[0]} before an upgrade"
    if deploy.waiting_since_ms:
        return "waiting for a dump before its migration"
    names = [change.service for change in deploy.changes if change.action in ("create", "update")]
    return f"starting {join_with_limit(names, MAX_CHANGES_IN_ADVICE)}".rstrip()


def describe_unswitched_deploy(state: State, deploy: Deploy) -> str:
    """Return a phrase such as `deploy d-12 of 1a2b3c4 is starting web`."""
    subject = deploy.origin.commit[:7] if deploy.origin.kind == "git" else "a hotfix"
    return f"deploy {deploy.id} of {subject} is {describe_activity(state, deploy)}"


def describe_wait(state: State, deploy_id: str, reason: str) -> str:
    """Return `reason` with the blocking deploy's activity and, if allowed, its cancel command."""
    deploy = state.deploys.get(deploy_id)
    if deploy is None or deploy.is_finished:
        return reason
    text = f"{reason}; {deploy.id} is {describe_activity(state, deploy)}"
    return f"{text}; to stop it, run: mill cancel {deploy.id}" if can_cancel(deploy) else text
