"""Handlers for the cluster status, and for the health checks, which need no token."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.rules import evaluate_alarms
from reconciler.api.calls import cluster as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.error_responses import NoLeaderError
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.alarms import (
    build_alarm_rows,
    compute_active_alarms,
    format_alarm_lines,
)
from reconciler.api.server.views.deploys import build_deploy_record
from reconciler.api.server.views.log_exports import build_log_export_rows
from reconciler.api.server.views.nodes import build_node_encryption_status, build_node_rows
from reconciler.api.server.views.services import build_service_rows
from reconciler.api.server.views.sources import build_source_row
from reconciler.api.types.rows import (
    ClusterStatusResponse,
    DeployRecord,
    LivenessResponse,
    PostDeployWatchRow,
    ReadinessResponse,
    UnprotectedVolumeRow,
)
from reconciler.api.types.volume_work import VolumeWorkRow
from reconciler.executor.leader.memory_warnings import (
    collect_memory_usage,
    warn_about_future_copies,
)
from reconciler.executor.leader.reservation_warnings import warn_about_reservations
from reconciler.executor.leader.volumes.rescue_advice import list_status_warnings
from reconciler.executor.leader.volumes.volume_work import iter_volume_work
from reconciler.fsm.state import State
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.backups.unprotected_volumes import (
    find_unprotected_volumes,
    same_disk_backup_warnings,
)
from reconciler.plan.maintenance import format_maintenance_warning, list_maintenance_modes
from reconciler.plan.placement_constraints import misplaced_service_warnings
from reconciler.plan.recent_events import describe_failures_in_watch
from reconciler.plan.releases.watch_scope import list_watched_services
from reconciler.plan.replica_spread import unspread_service_warnings
from reconciler.util.containment import list_contained, map_contained


async def show_status(ctx: RequestContext, call: calls.ShowStatus) -> ClusterStatusResponse:
    """Return the cluster status, now or as it was at a past index that the Raft log
    still contains.
    """
    state = await ctx.read_cluster_state()
    backend = ctx.server_dependencies
    access = LogAccess(state, ctx.token)
    if call.at:
        past = await backend.history.state_at(call.at)
        return _build_historical_status(
            past, backend, access, responses.stale_read_response_field(ctx)
        )
    watches = build_post_deploy_watch_rows(state)
    active_alarms = compute_active_alarms(state, backend)
    builds = [
        build for build in backend.deploys.builds.list_as_deploy_records() if not build.is_finished
    ]
    now_ms = backend.clock.wall_ms()
    deploys = [
        build_deploy_record(
            state, access, deploy, now_ms, backend.health.describe_build_wait(deploy.id)
        )
        for deploy in (*state.running_deploys(), *reversed(builds))
    ]
    status = _build_status(state, backend, active_alarms, deploys)
    volumes = backend.volumes()
    rescue_warnings = list_contained(
        "section",
        "rescues",
        lambda: list_status_warnings(state, volumes.loop.agents) if volumes else (),
    )
    usage = collect_memory_usage(volumes.loop.agents if volumes else None)
    memory_warnings = list_contained(
        "section",
        "memory",
        lambda: (*warn_about_reservations(state), *warn_about_future_copies(state, usage)),
    )
    others = (*(status.other_warnings or ()), *rescue_warnings, *memory_warnings)
    return replace(
        status,
        warnings=(*status.warnings, *rescue_warnings, *memory_warnings),
        other_warnings=others if call.alarms and others else UNSET,
        leader=backend.ledger.leader,
        term=backend.ledger.raft_term,
        stale=responses.stale_read_response_field(ctx),
        watch=next(iter(watches), None),
        watches=watches,
        volume_work=_build_volume_work_rows(state, backend) or UNSET,
        log_exports=build_log_export_rows(state, backend) or UNSET,
        alarms=build_alarm_rows(active_alarms, ctx) if call.alarms else UNSET,
    )


def _build_status(
    state: State,
    backend: ApiServerDependencies,
    active_alarms: Iterable[Alarm],
    deploys: Sequence[DeployRecord],
) -> ClusterStatusResponse:
    """Build the parts of the status that come from the state; the leader and term are
    left empty.
    """
    other_warnings = (
        *list_contained("section", "watches", lambda: _list_failures_in_watches(state)),
        *list_contained("section", "placement", lambda: misplaced_service_warnings(state)),
        *list_contained("section", "store", lambda: same_disk_backup_warnings(state)),
    )
    return ClusterStatusResponse(
        index=state.index,
        drill=state.drill or UNSET,
        cluster=state.cluster,
        node=backend.node,
        leader=None,
        term=0,
        nodes=build_node_rows(state, backend),
        services=build_service_rows(state),
        sources=map_contained(
            "source",
            sorted(state.sources),
            lambda name: build_source_row(state.sources[name], state, backend),
        ),
        deploy=deploys[0] if deploys else None,
        beside=tuple(deploys[1:]),
        warnings=(
            *format_alarm_lines(active_alarms),
            *(format_maintenance_warning(*item) for item in list_maintenance_modes(state)),
            *other_warnings,
        ),
        other_warnings=other_warnings,
        spread_warnings=tuple(
            list_contained("section", "spread", lambda: unspread_service_warnings(state))
        )
        or UNSET,
        encryption=build_node_encryption_status(state),
        unprotected_volumes=tuple(
            UnprotectedVolumeRow(volume.name, volume.hint, volume.has_alarm)
            for volume in list_contained(
                "section",
                "backups",
                lambda: find_unprotected_volumes(state, backend.clock.wall_ms()),
            )
        )
        or UNSET,
    )


def _build_volume_work_rows(
    state: State, backend: ApiServerDependencies
) -> tuple[VolumeWorkRow, ...]:
    volumes = backend.volumes()
    work = iter_volume_work(state, backend.backups(), volumes.loop if volumes else None)
    return tuple(
        VolumeWorkRow(
            volume=item.volume,
            kind=item.kind,
            progress=item.progress,
            since=responses.format_optional_timestamp(item.since_ms),
            cancel_command=item.cancel_command,
        )
        for item in list_contained("section", "volume work", lambda: work)
    )


def build_post_deploy_watch_rows(state: State) -> tuple[PostDeployWatchRow, ...]:
    """Return an API row for each deploy whose new version is still being monitored for failures.

    A row promises a rollback, so a reopened watch that can only report a failure has none.
    """
    return tuple(
        PostDeployWatchRow(
            deploy=deploy.id,
            until=responses.format_rfc3339(deploy.watch_until_ms),
            services=list_watched_services(state, deploy),
            failure=deploy.pending_revert.failure.reason if deploy.pending_revert else UNSET,
        )
        for deploy in state.deploys_in_post_deploy_watch()
        if deploy.revertible_changes
    )


def _build_historical_status(
    state: State, backend: ApiServerDependencies, access: LogAccess, stale: bool | UnsetType
) -> ClusterStatusResponse:
    """Build the status for a past state, omitting the leader, heartbeats and poll times, which are
    not in the log.
    """
    past = _build_status(
        state,
        backend,
        evaluate_alarms(state, AlarmEvaluationInputs(), state.time_ms),
        [
            build_deploy_record(state, access, deploy, state.time_ms)
            for deploy in state.running_deploys()
        ],
    )
    return replace(
        past,
        nodes=tuple(replace(node, leader=False, last_seen=None) for node in past.nodes),
        sources=tuple(replace(source, next_poll=None) for source in past.sources),
        at=responses.format_rfc3339(state.time_ms),
        stale=stale,
        other_warnings=UNSET,
    )


async def handle_liveness_check(
    ctx: RequestContext, _call: calls.CheckLiveness
) -> LivenessResponse:
    """Report that the process is alive and its event loop is running."""
    return LivenessResponse("ok", ctx.server_dependencies.node)


async def handle_readiness_check(
    ctx: RequestContext, _call: calls.CheckReadiness
) -> ReadinessResponse:
    """Report that the node has the cluster state and knows the leader."""
    leader = ctx.server_dependencies.ledger.leader
    if leader is None or not ctx.local_cluster_state.cluster:
        raise NoLeaderError(
            "readiness check failed: this node does not know of a leader",
            hint="try again in a second",
        )
    backend = ctx.server_dependencies
    return ReadinessResponse("ready", backend.node, leader, backend.is_ingress_ready())


def _list_failures_in_watches(state: State) -> list[str]:
    deploys = state.deploys_in_post_deploy_watch()
    watched = (deploy for deploy in deploys if deploy.origin.source not in state.preview_sources)
    return [text for deploy in watched for text in describe_failures_in_watch(state, deploy)]


CALLS = bind(
    calls.ShowStatus.handled_by(show_status),
    calls.CheckLiveness.handled_by(handle_liveness_check),
    calls.CheckReadiness.handled_by(handle_readiness_check),
)
