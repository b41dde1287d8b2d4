"""Build the summary of a release for its approver, from the commit's plan and its history."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.api.server.views.sources import build_stage_traffic_row
from reconciler.api.types.release_reviews import CommitRow, ReleaseReview
from reconciler.fsm.apply_release_gates import (
    find_gate_verdict_of_waiting_commit,
    find_stage_traffic,
)
from reconciler.fsm.state_records import Source
from reconciler.git.forges.forge_links import find_forge_links
from reconciler.git.reader.reader_messages import (
    CommitHistory,
    CommitManifests,
    CommitSummary,
    RepositoryUnreachable,
)
from reconciler.git.sources.release_gate_decisions import describe_stage_traffic
from reconciler.plan.plan_json import PlanView, ServicePlan


def build_release_review(
    source: Source,
    live: str,
    commit: CommitManifests,
    plan: PlanView,
    history: CommitHistory | RepositoryUnreachable | None,
) -> ReleaseReview:
    """`live` is the source's live commit. `history` is None if that is this commit, or ""."""
    links = find_forge_links(source)
    is_new = commit.sha != live
    summaries = history.summaries if isinstance(history, CommitHistory) else ()
    if isinstance(history, CommitHistory) and history.is_diverged:
        summaries = ()  # without a known common ancestor, the whole history would look new
    elif is_new and not summaries:
        summaries = (CommitSummary(commit.sha, commit.subject, commit.author),)
    return ReleaseReview(
        commit=commit.sha,
        since=live,
        commits=tuple(
            CommitRow(
                commit=item.sha,
                subject=item.subject,
                author=item.author,
                url=links.format_commit_url(item.sha),
            )
            for item in summaries
        ),
        commits_problem=_describe_history_problem(live, history),
        compare_url=links.format_compare_url(live, commit.sha) if is_new else "",
        migrations=tuple(task.name for task in plan.tasks if task.run),
        stops=tuple(service.name for service in plan.services if _stops(service)),
        notices=(
            *_list_plan_notices(plan),
            *(_list_gate_notices(source, commit.sha) if is_new else ()),
        ),
        traffic=build_stage_traffic_row(source, commit.sha),
    )


def _describe_history_problem(
    live: str, history: CommitHistory | RepositoryUnreachable | None
) -> str:
    running = live[:7]
    if isinstance(history, RepositoryUnreachable):
        return f"cannot list the commits since {running}: {history.reason}"
    if history is None or history.is_complete:
        return ""
    if history.is_diverged:
        return (
            f"this history does not contain the live commit {running}, as after a force push or on "
            f"an older branch: a deploy removes the changes that only {running} has"
        )
    return (
        f"this list may be incomplete: the history since {running} is too long to read, "
        f"or does not contain {running}"
    )


def _stops(service: ServicePlan) -> bool:
    return service.action == "remove" or (service.action, service.strategy) == (
        "update",
        "recreate",
    )


def _list_plan_notices(plan: PlanView) -> Iterator[str]:
    for export in plan.log_exports or ():
        if export.action == "remove":
            yield f"log export {export.name} is removed"
        for setting in export.changes:
            if setting.field == "url":
                yield f"log export {export.name} will send logs to {setting.new}"
    for secret in plan.secrets or ():
        if secret.action == "unchanged":
            continue
        change = {"create": "is new"}.get(secret.action, "changes")
        effect = "may restart" if secret.unconfirmed else "will restart"
        yield f"secret {secret.name} {'may have changed' if secret.unconfirmed else change}" + (
            f"; {', '.join(secret.restarts)} {effect}" if secret.restarts else ""
        )
    for task in plan.tasks:
        if task.run:
            yield f"task {task.name} runs {task.run} the services start; no rollback undoes it"
    for service in filter(_stops, plan.services):
        if service.action == "remove":
            yield f"service {service.name} stops and is removed"
        else:
            yield f"service {service.name} stops, and is down until its new version is healthy"


def _list_gate_notices(source: Source, commit: str) -> Iterator[str]:
    if source.gates and source.gates.after:
        stage = source.gates.after
        traffic = find_stage_traffic(source, commit)
        if traffic is None:
            yield f"no requests were counted on {stage} for this commit"
        else:
            caveat = "" if traffic.requests else ", so it has proved only the health checks"
            yield f"source {describe_stage_traffic(stage, traffic)}{caveat}"
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is not None and verdict.commit != commit:
        yield (
            f"another commit waits at the gates; review it with: mill plan --source {source.name} "
            f"--commit {verdict.commit}"
        )
