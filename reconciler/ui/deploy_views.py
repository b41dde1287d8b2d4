"""Deploys, prepared for display: who made them, what they changed and what failed."""

from __future__ import annotations

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.status_display import list_outages
from reconciler.api.types.rows import DeployRecord
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import format_count, format_user_name, join_names

IN_PROGRESS_OUTCOMES = ("running", "rolling_back")
_COMMIT_PRESERVING_VERBS = {"restart": "restarted", "scale": "scaled"}


class DeployView(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy, prepared for display.

    `names`: the services and tasks that it changes. `running_commit`: the commit that all of them
    run afterwards, if it is the same. `last_action`: a later restart or scaling. `culprit`: the
    service or task that caused the failure, and `container` its allocation or run. A deploy
    `has_failed` before its traffic switch, and `is_reverted` after it. One that `is_cancelled`
    counts as failed, but is never called rolled back. `traffic` says whether its services serve.
    """

    record: DeployRecord
    id: str
    started_at: str
    names: list[str]
    summary: str
    author: str
    preview: str
    source: str
    commit: str
    running_commit: str
    last_action: str = ""
    is_manual: bool
    is_from_git: bool
    is_running: bool
    has_failed: bool
    is_cancelled: bool
    is_replaced: bool
    is_reverted: bool
    is_watch_interrupted: bool
    building: tuple[str, ...]
    culprit: str
    container: str
    failure: str
    traffic: str


def build_deploy_view(state: ClusterSnapshot, deploy: DeployRecord) -> DeployView:
    origin = deploy.origin
    reason = deploy.reason
    change = state.changes_by_deploy.get(deploy.id)
    names = [item.name for item in (*deploy.services, *deploy.tasks) if item.action != "unchanged"]
    names = [name for name in names if name not in (deploy.unaffected or ())]
    is_running = deploy.outcome in IN_PROGRESS_OUTCOMES
    # The reason starts with the id of an allocation or a run if a container failed.
    container_of = max(
        (name for name in names if reason.startswith(f"{name}-")), key=len, default=""
    )
    culprit = deploy.failed_for or container_of
    commits = {commit.commit[:7] for commit in change.commits.values()} if change else set()
    summary = change.summary if change else origin.subject or join_names(names)
    if deploy.scaled_to is not UNSET:
        summary += f" to {format_count(deploy.scaled_to, 'replica')}"
    return DeployView(
        record=deploy,
        id=deploy.id,
        started_at=deploy.started_at,
        names=names,
        summary=summary,
        author=format_user_name(change.by if change else origin.author or origin.token),
        preview=change.preview if change else "",
        source=origin.source,
        commit=origin.commit[:7],
        running_commit=commits.pop() if len(commits) == 1 else "",
        is_manual=origin.kind == "manual",
        is_from_git=origin.kind == "git" and bool(origin.commit),
        is_running=is_running,
        has_failed=not is_running and deploy.outcome != "deployed",
        is_cancelled=deploy.outcome == "cancelled",
        is_replaced=bool(change and change.replaced),
        is_reverted=bool(deploy.reverted_by),
        is_watch_interrupted=bool(deploy.watch and deploy.watch.result == "interrupted"),
        building=deploy.building or (),
        culprit=culprit,
        container=reason.split()[0] if container_of else "",
        failure=_describe_failure(deploy, culprit, bool(container_of)),
        traffic=_describe_traffic(deploy),
    )


def _describe_traffic(deploy: DeployRecord) -> str:
    if outages := list_outages(deploy):
        return " ".join(f"{outage}." for outage in outages)
    is_running = deploy.outcome in IN_PROGRESS_OUTCOMES
    if deploy.stops_first:
        names = join_names(deploy.stops_first)
        return f"Old containers of {names} stop before the new ones start." if is_running else ""
    if deploy.outcome == "rollback_failed":
        return ""
    if deploy.outcome == "running":
        return "Traffic stays on the previous revisions until all new containers are healthy."
    return f"Traffic {'stays' if is_running else 'stayed'} on the previous revisions."


def _describe_failure(deploy: DeployRecord, culprit: str, container_failed: bool) -> str:
    """Say in a few words what failed; "" if no single service or task caused the failure."""
    if not culprit:
        return ""
    if deploy.build_failed:
        return f"{culprit} could not be built"
    if any(task.name == culprit for task in deploy.tasks):
        return f"{culprit} failed"
    return f"{culprit} never became healthy" if container_failed else f"{culprit} could not start"


def index_deploys_by_revision(state: ClusterSnapshot) -> dict[tuple[str, int], DeployView]:
    """Map each (service, revision) to the deploy that created the revision."""
    deploys = [
        build_deploy_view(state, item) for item in state.deploys if item.outcome == "deployed"
    ]
    by_revision = {
        (service.name, service.to): _attribute_to_running_commit(state, deploy, service.name)
        for deploy in reversed(deploys)
        for service in deploy.record.services
    }
    # Whichever deploy created a live revision, it is listed under the release that it runs.
    by_id = {deploy.id: deploy for deploy in deploys}
    for row in state.services:
        release = by_id.get(row.release or "")
        created = by_revision.get((row.name, row.revision))
        if release and created and created.id != release.id:
            action = "" if created.is_from_git else _describe_last_action(created)
            by_revision[row.name, row.revision] = replace(
                release, last_action=created.last_action or action
            )
    return by_revision


def _describe_last_action(deploy: DeployView) -> str:
    """Describe the rollback or manual deploy that gave a service the version of a release."""
    if deploy.record.origin.kind == "watch":
        return "restored by an automatic rollback"
    if deploy.record.origin.kind == "rollback":
        return f"restored by {deploy.author}'s rollback"
    return f"deployed by {deploy.author}"


def _attribute_to_running_commit(
    state: ClusterSnapshot, deploy: DeployView, service: str
) -> DeployView:
    """Describe a restart or scaling by the commit that `service` still runs.

    Any other deploy is returned unchanged.
    """
    change = state.changes_by_deploy.get(deploy.id)
    if not change or change.kind not in _COMMIT_PRESERVING_VERBS or service not in change.commits:
        return deploy
    commit = change.commits[service]
    return replace(
        deploy,
        id=commit.deploy,
        summary=commit.subject or commit.commit[:7],
        author=format_user_name(commit.author),
        is_from_git=True,
        source=commit.source,
        commit=commit.commit[:7],
        started_at=commit.at,
        last_action=f"{_COMMIT_PRESERVING_VERBS[change.kind]} by {deploy.author}",
    )
