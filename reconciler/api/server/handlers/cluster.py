"""Handlers for the cluster status and for services."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, Mapping

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from starlette.responses import Response

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.rules import AlarmEvaluationInputs, evaluate_alarms
from reconciler.api.calls import MAX_INDEX
from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.alarms import (
    build_alarm_rows,
    compute_active_alarms,
    format_alarm_lines,
)
from reconciler.api.server.views.deploys import build_deploy_record
from reconciler.api.server.views.nodes import build_node_encryption_status, build_node_rows
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.server.views.services import (
    build_allocation_row,
    build_service_row,
    build_service_rows,
    group_active_allocations_by_service,
)
from reconciler.api.server.views.sources import build_source_row
from reconciler.api.types.rows import (
    ClusterStatusResponse,
    PostDeployWatchRow,
    RevisionRow,
    ServiceList,
    ServiceResponse,
)
from reconciler.errors import NotFound
from reconciler.fsm.source_deploy_holds import find_commit_origin_of_revision
from reconciler.fsm.state import State, sort_allocations_by_id
from reconciler.fsm.state_records import ENDED_STATUSES, Deploy, Revision, Service
from reconciler.plan.placement_constraints import misplaced_service_warnings
from reconciler.plan.volumes import start_blocked_reason

MAX_ENDED_ALLOCATIONS = 100
"""How many finished allocations are shown with a service: enough to see how it fails."""


async def show_status(ctx: RequestContext) -> Response:
    """Return the cluster status, now or as it was at a past index that the Raft log
    still contains.
    """
    state = await ctx.read_cluster_state()
    backend = ctx.server_dependencies
    index = ctx.get_int_query_param("at", 0)
    if index:
        past = await backend.history.state_at(index)
        return responses.json_response(
            _build_historical_status(past, backend, responses.stale_read_response_field(ctx))
        )
    watches, active_alarms = (
        build_post_deploy_watch_rows(state),
        compute_active_alarms(state, backend),
    )
    builds = [
        build for build in backend.deploys.builds.list_as_deploy_records() if not build.is_finished
    ]
    return responses.json_response(
        replace(
            _build_status(state, backend, backend.clock.wall_ms(), active_alarms, reversed(builds)),
            leader=backend.ledger.leader,
            term=backend.ledger.raft_term,
            stale=responses.stale_read_response_field(ctx),
            watch=next(iter(watches), None),
            watches=watches,
            alarms=build_alarm_rows(active_alarms, ctx)
            if ctx.get_bool_query_param("alarms")
            else UNSET,
        )
    )


def _build_status(
    state: State,
    backend: ApiServerDependencies,
    now_ms: int,
    active_alarms: Iterable[Alarm],
    builds: Iterable[Deploy] = (),
) -> ClusterStatusResponse:
    """Build the parts of the status that come from the state; the leader and term are
    left empty.
    """
    deploys = [
        build_deploy_record(deploy, now_ms) for deploy in (*state.running_deploys(), *builds)
    ]
    return ClusterStatusResponse(
        index=state.index,
        cluster=state.cluster,
        node=backend.node,
        leader=None,
        term=0,
        nodes=build_node_rows(state, backend),
        services=build_service_rows(state),
        sources=tuple(
            build_source_row(state.sources[name], state, backend) for name in sorted(state.sources)
        ),
        deploy=deploys[0] if deploys else None,
        beside=tuple(deploys[1:]),
        warnings=(*format_alarm_lines(active_alarms), *misplaced_service_warnings(state)),
        encryption=build_node_encryption_status(state),
    )


async def list_services(ctx: RequestContext) -> Response:
    """List all services, sorted by name."""
    state = await ctx.read_cluster_state()
    return responses.json_response(
        ServiceList(
            index=state.index,
            services=build_service_rows(state, _unhealthy_reasons(state, ctx.server_dependencies)),
            stale=responses.stale_read_response_field(ctx),
        )
    )


async def show_service(ctx: RequestContext) -> Response:
    """Return a service with its revisions and recently finished allocations."""
    state = await ctx.read_cluster_state()
    name = ctx.path_param("name")
    service = state.services.get(name)
    if service is None:
        raise NotFound(f"service {name} not found", hint="list them with: mill services")
    allocations = group_active_allocations_by_service(state)
    ended = [
        alloc
        for alloc in sort_allocations_by_id(state.allocations)
        if alloc.service == name and alloc.status in ENDED_STATUSES
    ]
    ended.sort(key=lambda alloc: alloc.ended_ms, reverse=True)
    spec = state.live_spec(name)
    return responses.json_response(
        ServiceResponse(
            **msgspec.structs.asdict(
                build_service_row(
                    state,
                    service,
                    allocations.get(name, []),
                    _unhealthy_reasons(state, ctx.server_dependencies),
                )
            ),
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            revisions=tuple(
                _build_revision_row(state, service, revision) for revision in service.revisions
            ),
            ended=tuple(
                build_allocation_row(state, alloc) for alloc in ended[:MAX_ENDED_ALLOCATIONS]
            ),
            port=spec.port if spec and spec.port else UNSET,
            routes=live_route_rows(state, ctx.server_dependencies, name) or UNSET,
            ports=build_listen_port_rows(state, ctx.server_dependencies.ports, name) or UNSET,
            waiting=_describe_waiting_reason(state, name) or UNSET,
        )
    )


def _describe_waiting_reason(state: State, name: str) -> str:
    """Return why a service that lacks replicas has no node to start on, with a hint, or ""."""
    spec = state.live_spec(name)
    healthy = sum(
        alloc.live and alloc.status == "healthy" for alloc in state.active_allocs_of_service(name)
    )
    if spec is None or healthy >= (1 if spec.per_node else spec.replicas):
        return ""
    return "; ".join(filter(None, start_blocked_reason(state, spec)))


def build_post_deploy_watch_rows(state: State) -> tuple[PostDeployWatchRow, ...]:
    """Return an API row for each deploy whose new version is still being monitored for failures.

    During this watch period, the old replicas are kept on standby for a quick revert.
    """
    return tuple(
        PostDeployWatchRow(
            deploy=deploy.id,
            until=responses.format_rfc3339(deploy.watch_until_ms),
            services=tuple(change.service for change in deploy.changes if change.watch_ms),
        )
        for deploy in state.deploys_in_post_deploy_watch()
    )


def _unhealthy_reasons(state: State, backend: ApiServerDependencies) -> Mapping[str, str]:
    """Return why each running allocation is unhealthy, by allocation ID, as reported to
    the leader.
    """
    return ChainMap(
        *(dict(backend.health.agent_reported_health(name).probe_failures) for name in state.nodes)
    )


def _build_historical_status(
    state: State, backend: ApiServerDependencies, stale: bool | UnsetType
) -> ClusterStatusResponse:
    """Build the status for a past state, omitting the leader, heartbeats and poll times, which are
    not in the log.
    """
    past = _build_status(
        state,
        backend,
        state.time_ms,
        evaluate_alarms(state, AlarmEvaluationInputs(), state.time_ms),
    )
    return replace(
        past,
        nodes=tuple(replace(node, leader=False, last_seen=None) for node in past.nodes),
        sources=tuple(replace(source, next_poll=None) for source in past.sources),
        at=responses.format_rfc3339(state.time_ms),
        stale=stale,
    )


def _build_revision_row(state: State, service: Service, revision: Revision) -> RevisionRow:
    origin = find_commit_origin_of_revision(state, service, revision)
    spec = state.specs.get(revision.spec_hash)
    return RevisionRow(
        number=revision.number,
        image=spec.image if spec else "",
        digest=revision.digest,
        deploy=revision.deploy,
        at=responses.format_optional_timestamp(revision.at_ms),
        commit=origin.commit if origin else UNSET,
        subject=origin.subject if origin else UNSET,
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/status",
        show_status,
        "Get the cluster status",
        role="read",
        served_by="read",
        response_type=ClusterStatusResponse,
        query=(
            QueryParam(
                "at",
                "Return the status as it was at this log index",
                "integer",
                minimum=1,
                maximum=MAX_INDEX,
            ),
            QueryParam("alarms", "Include active alarms as structured records", "flag"),
        ),
    ),
    Endpoint(
        "GET",
        "/v1/services",
        list_services,
        "List services",
        role="read",
        served_by="read",
        response_type=ServiceList,
    ),
    Endpoint(
        "GET",
        "/v1/services/{name}",
        show_service,
        "Get a service with its revisions and finished allocations",
        role="read",
        served_by="read",
        response_type=ServiceResponse,
    ),
)
