"""Build the API responses that describe a git source."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.lookups import require_source
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.deploys import build_watch_result_row
from reconciler.api.server.views.releases import build_release_row
from reconciler.api.server.views.routes import live_route_rows
from reconciler.api.types.release_gates import (
    GatedCommitRow,
    GateStateRow,
    LaterCommitRow,
    ReleaseGatesRow,
    StageTrafficRow,
)
from reconciler.api.types.releases import NextStepRow
from reconciler.api.types.sources import (
    GitSourceResponse,
    OutOfSyncRow,
    PendingWorkloadMoveRow,
    PreviewPasswordRow,
    PreviewRow,
    PreviewSettingsRow,
    SourceConditionRow,
    SourceDeployHoldRow,
    SourceRow,
    UnswitchedDeployRow,
)
from reconciler.executor.leader.admission.production_host_warnings import (
    running_production_host_warnings,
)
from reconciler.executor.leader.deploy.forward_auth_probe import current_forward_auth_warnings
from reconciler.fsm.apply_release_gates import (
    find_approval,
    find_gate_verdict_of_waiting_commit,
    find_stage_traffic,
)
from reconciler.fsm.apply_sources import git_ref_display_name, workloads_owned_by_source
from reconciler.fsm.preview_copies import list_previews_with_copies
from reconciler.fsm.secret_encryption import decrypt_latest_secret_version, deploy_key_secret_name
from reconciler.fsm.service_handover_between_sources import list_pending_moves
from reconciler.fsm.source_passwords import find_preview_password
from reconciler.fsm.source_settings import copy_unconverted_settings
from reconciler.fsm.state import State
from reconciler.fsm.state_records import GateState, Source, hosted_repository_name
from reconciler.git.sources.preview_decisions import advise_on_places_of_bots
from reconciler.git.sources.release_gate_decisions import describe_stage_traffic
from reconciler.git.ssh_keys import format_public_key
from reconciler.git.tag_selection import find_deployed_tag, find_followed_tag
from reconciler.language.value_formatting import format_duration
from reconciler.plan.releases.failed_rebuilds import (
    advise_repeating_rebuild,
    describe_failed_rebuild,
    find_failed_rebuild,
)
from reconciler.plan.releases.history import find_release_history, is_commit_deploy
from reconciler.plan.releases.next_step import find_next_step_for_source, find_undone_hold
from reconciler.plan.releases.obstacle_effects import build_obstacle_rows
from reconciler.plan.releases.obstacles import list_source_obstacles
from reconciler.plan.releases.release_advice import advise_release, find_release_command
from reconciler.plan.releases.release_steps import find_recorded_release_steps
from reconciler.plan.releases.rollback_targets import iter_rollback_targets
from reconciler.plan.releases.running import (
    list_differences_from_git,
    list_workloads_running_release,
)
from reconciler.plan.releases.running_deploys import (
    can_cancel,
    describe_unswitched_deploy,
    find_unswitched_deploy,
)
from reconciler.plan.releases.status import (
    SourceCondition,
    find_live_commit,
    list_source_conditions,
)
from reconciler.plan.releases.sync_requests import describe_gated_rebuild, find_gated_rebuild
from reconciler.plan.releases.watch_results import find_watches_of_commits
from reconciler.plan.releases.watch_tracker import CommitWatch


def build_source_row(source: Source, state: State, backend: ApiServerDependencies) -> SourceRow:
    """Build the API description of a git source, with its settings and sync status."""
    hosted_repository = state.repositories.get(hosted_repository_name(source.url))
    next_ms = None if source.is_suspended else backend.sources.next_poll_ms(source.name)
    conditions = list_source_conditions(state, source)
    live = find_live_commit(state, source)
    tag = find_followed_tag(source)
    applied_tag = find_deployed_tag(replace(source, applied=live))
    is_environment = bool(source.environment) and source.name not in state.preview_sources
    history = find_release_history(state, source.name)
    step = find_next_step_for_source(state, source)
    previous = next(iter_rollback_targets(state, history), None)
    watch = find_watches_of_commits(state, source.name).get(live)
    obstacles = build_obstacle_rows(list_source_obstacles(state, source))
    next_release = find_recorded_release_steps(state, source, obstacles)
    settings = copy_unconverted_settings(source)
    settings |= {"auth": source.auth or UNSET, "auth_except": source.auth_except or UNSET}
    return SourceRow(
        name=source.name,
        **settings,
        tags=source.tags or UNSET,
        tag=tag.name if tag else UNSET,
        applied_tag=applied_tag.name if applied_tag else UNSET,
        poll=format_duration(source.poll_ms),
        variables=dict(source.variables),
        status=conditions[0].status,
        reason=conditions[0].reason,
        since=responses.format_optional_timestamp(conditions[0].since_ms),
        conditions=tuple(map(_build_condition_row, conditions)),
        obstacles=obstacles or UNSET,
        next_release=next_release or UNSET,
        release_command=(find_release_command(state, source) if next_release else "") or UNSET,
        head=source.head,
        applied=live,
        next_poll=responses.format_optional_timestamp(next_ms),
        images=backend.sources.image_update_status(source.name),
        rewritten=source.rewritten,
        rewritten_at=responses.format_optional_timestamp(source.rewritten_ms),
        forge=source.forge_url,
        forge_problem=backend.sources.commit_status_error(source.name) or UNSET,
        environment=source.environment if is_environment else UNSET,
        environment_host=source.environment_host if is_environment else UNSET,
        secrets=source.shared_secrets if is_environment else UNSET,
        urls=list_source_urls(state, backend, source.name) if is_environment else UNSET,
        previews=build_preview_settings_row(source, state, backend),
        preview=build_preview_row(source, state, backend),
        kept_on=hosted_repository.nodes if hosted_repository else UNSET,
        object_format=hosted_repository.object_format if hosted_repository else UNSET,
        hold=describe_source_deploy_hold(state, source),
        moving=tuple(
            PendingWorkloadMoveRow(name=move.workload, to=move.receiver)
            for move in list_pending_moves(state, source.name)
        )
        or UNSET,
        gates=build_gates_row(source),
        gated=build_waiting_commit_row(state, source),
        out_of_sync=list_out_of_sync_workloads(state, source) or UNSET,
        release=build_release_row(history.live) if history.live else UNSET,
        running=tuple(list_workloads_running_release(state, source)) or UNSET,
        rollback_to=build_release_row(previous) if previous else UNSET,
        unswitched_deploy=_build_unswitched_deploy_row(state, source) or UNSET,
        next_step=NextStepRow(advice=step.advice, command=step.command) if step else UNSET,
        watch_until=responses.format_optional_timestamp(_find_watch_end_ms(state, source, watch))
        or UNSET,
        watch=build_watch_result_row(watch),
    )


def _build_unswitched_deploy_row(state: State, source: Source) -> UnswitchedDeployRow | None:
    deploy = find_unswitched_deploy(state, source.name)
    if deploy is None:
        return None
    summary = describe_unswitched_deploy(state, deploy)
    return UnswitchedDeployRow(deploy.id, summary, can_cancel(deploy))


def _build_condition_row(condition: SourceCondition) -> SourceConditionRow:
    return SourceConditionRow(
        status=condition.status,
        reason=condition.reason,
        since=responses.format_optional_timestamp(condition.since_ms),
        by=condition.by or UNSET,
    )


def build_git_source_response(
    ctx: RequestContext, state: State, name: str, secret: str = ""
) -> GitSourceResponse:
    """Build the response that all endpoints for a single source return."""
    row = build_source_row(require_source(state, name), state, ctx.server_dependencies)
    return GitSourceResponse(
        **msgspec.structs.asdict(row),
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        webhook_secret=secret or UNSET,
        deploy_key=_public_deploy_key(ctx, name) or UNSET,
        warnings=(
            *current_forward_auth_warnings(state, name),
            *running_production_host_warnings(state, state.sources[name]),
        )
        or UNSET,
    )


def iter_rebuild_warnings(state: State, source: Source) -> Iterator[str]:
    """Yield a warning if a rebuild has failed, and another if one waits for the gates."""
    if failed := find_failed_rebuild(state, source):
        advice = advise_repeating_rebuild(source)
        yield f"{describe_failed_rebuild(failed)}; the images were not rebuilt; {advice}"
    if gated := find_gated_rebuild(source):
        yield describe_gated_rebuild(gated.commit)


def _public_deploy_key(ctx: RequestContext, source: str) -> str:
    """Return the public half of the source's generated deploy key, or "" if it has none."""
    stored = ctx.local_cluster_state.secrets.get(deploy_key_secret_name(source))
    return (
        format_public_key(
            decrypt_latest_secret_version(ctx.server_dependencies.cluster_key, stored),
            f"mill-{source}",
        )
        if stored
        else ""
    )


def build_preview_settings_row(
    source: Source, state: State, backend: ApiServerDependencies
) -> PreviewSettingsRow | UnsetType:
    """Return a source's preview settings and running previews, or UNSET if previews are off."""
    stored = state.previews.get(source.name)
    if stored is None:
        return UNSET
    waiting, reason = backend.sources.branches_waiting_for_preview(source.name)
    password = find_preview_password(state, source.name)
    advice = [advise_on_places_of_bots(state, source.name)] if waiting else []
    if not password.secret and (locked := list_previews_with_copies(state, source.name)):
        advice.append(
            f"the open routes of {', '.join(locked)} refuse everyone, because they serve copied "
            f"data; set a password with: mill git previews {source.name} --auth SECRET"
        )
    return PreviewSettingsRow(
        host=f"*.{stored.host}",
        branches=stored.branches,
        most=stored.max_previews,
        lifetime=format_duration(stored.lifetime_ms),
        secrets=stored.secrets,
        room=stored.room_percent,
        volumes="backup" if stored.copies_data else "empty",
        tls_secret=stored.tls_secret,
        auth=stored.auth or UNSET,
        auth_except=stored.auth_except or UNSET,
        password=PreviewPasswordRow(**password._asdict()) if password.secret else UNSET,
        running=tuple(
            sorted(
                name
                for name, preview in state.preview_sources.items()
                if preview.parent_source == source.name
            )
        ),
        waiting=waiting,
        advice="; ".join(filter(None, advice)) or UNSET,
        reason=reason,
    )


def build_preview_row(
    source: Source, state: State, backend: ApiServerDependencies
) -> PreviewRow | UnsetType:
    """Return a preview's parent source, branch and URLs, or UNSET if the source is not
    a preview.
    """
    preview = state.preview_sources.get(source.name)
    if preview is None:
        return UNSET
    return PreviewRow(
        of=preview.parent_source,
        branch=git_ref_display_name(preview.ref),
        urls=list_source_urls(state, backend, source.name),
    )


def list_source_urls(state: State, backend: ApiServerDependencies, source: str) -> tuple[str, ...]:
    """Return one URL for each host that a source's services serve, sorted by host."""
    urls = {
        row.host: row.url
        for workload in workloads_owned_by_source(state, source)
        for row in reversed(live_route_rows(state, backend, workload.name))
    }
    return tuple(urls[host] for host in sorted(urls))


def build_gates_row(source: Source) -> ReleaseGatesRow | UnsetType:
    """Return a source's gates, or UNSET if it has none."""
    gates = source.gates
    if gates is None:
        return UNSET
    return ReleaseGatesRow(
        checks=gates.checks,
        after=gates.after,
        window=gates.windows,
        timezone=gates.timezone or "UTC",
        approval=gates.approval,
        approvers=gates.approvers or UNSET,
        after_requests=gates.after_requests or UNSET,
        protected=gates.protected or UNSET,
    )


def build_waiting_commit_row(state: State, source: Source) -> GatedCommitRow | UnsetType:
    """Return the commit that waits at a source's gates, or UNSET if none does."""
    verdict = find_gate_verdict_of_waiting_commit(source)
    if verdict is None:
        return UNSET
    approval = find_approval(source, verdict.commit)
    traffic = find_stage_traffic(source, verdict.commit)
    stage = source.gates.after if source.gates else ""

    def build_state_row(gate: GateState) -> GateStateRow:
        if gate.gate == "approval" and approval:  # it may be newer than the verdict
            return GateStateRow(gate="approval", open=True, detail=f"approved by {approval.by}")
        detail = advise_release(state, source, gate.detail)
        if gate.gate == "after" and traffic:
            detail += f" ({describe_stage_traffic(stage, traffic)})"
        return GateStateRow(gate=gate.gate, open=gate.is_open, detail=detail)

    return GatedCommitRow(
        commit=verdict.commit,
        subject=verdict.subject,
        author=verdict.author,
        gates=tuple(map(build_state_row, verdict.states)),
        approved_by=approval.by if approval else "",
        forge_unreachable_since=responses.format_optional_timestamp(verdict.forge_error_since_ms),
        traffic=build_stage_traffic_row(source, verdict.commit),
        later=tuple(LaterCommitRow(*item) for item in verdict.later_commits) or UNSET,
    )


def build_stage_traffic_row(source: Source, commit: str) -> StageTrafficRow | UnsetType:
    """Return the requests that a source's earlier stage has served with a commit, if counted."""
    traffic = find_stage_traffic(source, commit)
    if traffic is None or source.gates is None:
        return UNSET
    return StageTrafficRow(
        source=source.gates.after, requests=traffic.requests, failed=traffic.errors
    )


def _find_watch_end_ms(state: State, source: Source, live: CommitWatch | None) -> int:
    handover = live.deploy.handover if live and live.result == "running" else None
    return max(
        (
            deploy.watch_until_ms
            for deploy in state.deploys_in_post_deploy_watch()
            if is_commit_deploy(deploy, source.name) or (live and live.deploy.id == deploy.id)
        ),
        default=handover.until_ms if handover else 0,
    )


def list_out_of_sync_workloads(state: State, source: Source) -> tuple[OutOfSyncRow, ...]:
    """Return the services and tasks that were changed outside git, by name."""
    return tuple(
        OutOfSyncRow(name=item.name, reason=item.description, kind=item.kind, by=item.by or UNSET)
        for item in list_differences_from_git(state, source)
    )


def describe_source_deploy_hold(state: State, source: Source) -> SourceDeployHoldRow | UnsetType:
    """Return the API description of a source's hold (its deploys are paused after a rollback), or
    UNSET.
    """
    hold = source.hold
    if hold is None:
        return UNSET
    undone = find_undone_hold(state, source)
    return SourceDeployHoldRow(
        by=hold.by,
        since=responses.format_rfc3339(hold.at_ms),
        reason=hold.reason,
        commit=hold.commit,
        services=hold.services,
        undone_by=undone.reverted_by if undone else UNSET,
        cancelled_deploy=hold.deploy or UNSET,
    )
