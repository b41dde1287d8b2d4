"""Deploys, prepared for display: who made them, what they changed and what failed."""

from __future__ import annotations

from urllib.parse import urlencode

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.deploy_progress_text import is_routine_notice
from reconciler.api.status_display import list_outages
from reconciler.api.types.rows import DeployRecord
from reconciler.ui.cluster_snapshot import ClusterSnapshot, find_deploy
from reconciler.ui.formatting import format_count, format_user_name, join_names

IN_PROGRESS_OUTCOMES = ("running", "rolling_back")
_COMMIT_PRESERVING_VERBS = {"restart": "restarted", "scale": "scaled"}


class DeployView(msgspec.Struct, frozen=True, kw_only=True):
    """A deploy, prepared for display.

    `names`: the services and tasks that it changes. `running_commit`: the commit that all of them
    run afterwards, if it is the same. `last_action`: a later restart or scaling. `container`: the
    allocation or run that caused the failure. A deploy
    `has_failed` before its traffic switch, and `is_reverted` after it. One that `is_cancelled`
    counts as failed, but is never called rolled back. `traffic` says whether its services serve.
    `logs_query` selects the failed version's lines on the Logs page.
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
    container: str
    failure: str
    traffic: str
    logs_query: str
    is_discarded: bool
    notes: list[str]
    warnings: list[str]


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
    container = reason.split()[0] if container_of else ""
    commits = {commit.commit[:7] for commit in change.commits.values()} if change else set()
    summary = change.summary if change else origin.subject or join_names(names)
    if deploy.scaled_to is not UNSET:
        summary += f" to {format_count(deploy.scaled_to, 'replica')}"
        summary += f": {origin.subject}" if change and origin.subject else ""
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
        container=container,
        failure=deploy.cause or "",
        traffic=_describe_traffic(deploy),
        logs_query=_format_logs_query(deploy, container),
        is_discarded=is_discarded_hotfix(state, deploy),
        notes=[text for text in deploy.warnings or () if is_routine_notice(text)],
        warnings=[text for text in deploy.warnings or () if not is_routine_notice(text)],
    )


def _format_logs_query(deploy: DeployRecord, container: str) -> str:
    if container:
        return urlencode({"name": container})
    if deploy.build_failed:
        return ""
    names = deploy.failed_for or (" ".join(deploy.watch.services) if deploy.watch else "")
    return urlencode({"name": names, "since": deploy.started_at}) if names else ""


def is_discarded_hotfix(state: ClusterSnapshot, deploy: DeployRecord) -> bool:
    """Return True if a commit, and not a rollback, has undone a manual deploy."""
    if deploy.origin.kind != "manual" or deploy.reverted_by or not deploy.rolled_back_by:
        return False
    successor = find_deploy(state.deploys, deploy.rolled_back_by)
    return successor is not None and successor.origin.kind == "git"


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
        return "Traffic stays on the previous revisions until all new containers pass their checks."
    return f"Traffic {'stays' if is_running else 'stayed'} on the previous revisions."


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
