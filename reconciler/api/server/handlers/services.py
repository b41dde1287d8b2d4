"""Handlers that list, show and export services."""

from __future__ import annotations

import asyncio
from collections import ChainMap
from collections.abc import Mapping

import msgspec
from msgspec import UNSET

from reconciler.api.calls import services as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.project_filter import make_project_filter
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.server.views.services import (
    PAUSED_REASON,
    add_recent_stops,
    build_allocation_row,
    build_service_row,
    build_service_rows,
    group_active_allocations_by_service,
)
from reconciler.api.types.manifests import EffectiveManifest, ManifestExport, OmittedSourceRow
from reconciler.api.types.rows import RevisionRow, ServiceList, ServiceResponse
from reconciler.errors import NotFound
from reconciler.executor.leader.admission.shared_forward_auth import share_production_auth_services
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State, sort_allocations_by_id
from reconciler.fsm.state_records import ENDED_STATUSES, Revision, Service, Source
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.language.spec import ServiceSpec
from reconciler.plan.diff import truncate_and_append_hash
from reconciler.plan.manifest_export import (
    ExportedProject,
    export_projects,
    iter_omission_warnings,
    list_inexact_specs,
)
from reconciler.plan.placement_forecasts import count_extra_replicas_that_fit
from reconciler.plan.plan_json import format_pinned_image
from reconciler.plan.releases.rollback_targets import find_previous_revision
from reconciler.plan.releases.running import find_commit_of_revision
from reconciler.plan.volumes import start_blocked_reason

MAX_ENDED_ALLOCATIONS = 100
"""How many finished allocations are shown with a service: enough to see how it fails."""


async def list_services(ctx: RequestContext, call: calls.ListServices) -> ServiceList:
    """List all services, sorted by name."""
    state = await ctx.read_cluster_state()
    is_listed = make_project_filter(state, call.project)
    rows = build_service_rows(state, _unhealthy_reasons(state, ctx.server_dependencies))
    now_ms = ctx.server_dependencies.clock.wall_ms()
    return ServiceList(
        index=state.index,
        services=tuple(add_recent_stops(state, row, now_ms) for row in rows if is_listed(row.name)),
        stale=responses.stale_read_response_field(ctx),
    )


async def show_service(ctx: RequestContext, call: calls.ShowService) -> ServiceResponse:
    """Return a service with its revisions and recently finished allocations."""
    state = await ctx.read_cluster_state()
    name = call.name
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
    previous = find_previous_revision(state, service)
    reasons = _unhealthy_reasons(state, ctx.server_dependencies)
    row = build_service_row(state, service, allocations.get(name, []), reasons)
    now_ms = ctx.server_dependencies.clock.wall_ms()
    return ServiceResponse(
        **msgspec.structs.asdict(add_recent_stops(state, row, now_ms)),
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        revisions=tuple(
            _build_revision_row(state, service, revision) for revision in service.revisions
        ),
        ended=tuple(build_allocation_row(state, alloc) for alloc in ended[:MAX_ENDED_ALLOCATIONS]),
        port=spec.port if spec and spec.port else UNSET,
        routes=live_route_rows(state, ctx.server_dependencies, name) or UNSET,
        ports=build_listen_port_rows(state, ctx.server_dependencies.ports, name) or UNSET,
        waiting=_describe_waiting_reason(state, name) or UNSET,
        rollback_to=previous.number if previous else UNSET,
        strategy=_get_strategy(spec) if spec else UNSET,
        extra_replicas=count_extra_replicas_that_fit(state, spec) if spec else UNSET,
    )


def _get_strategy(spec: ServiceSpec) -> str:
    is_implied = spec.strategy == "auto" and spec.stops_old_before_starting_new
    return "recreate" if is_implied or spec.forbids_concurrent_containers else spec.strategy


def _describe_waiting_reason(state: State, name: str) -> str:
    """Return why a service that lacks replicas has no node to start on, with a hint, or ""."""
    spec = state.live_spec(name)
    healthy = sum(
        alloc.live and alloc.status == "healthy" for alloc in state.active_allocs_of_service(name)
    )
    if spec is None or healthy >= (1 if spec.per_node else spec.replicas):
        return ""
    return "; ".join(filter(None, start_blocked_reason(state, spec)))


def _unhealthy_reasons(state: State, backend: ApiServerDependencies) -> Mapping[str, str]:
    """Return why each allocation is unhealthy, paused or waiting, by allocation ID, as reported to
    the leader.
    """
    reports = [backend.health.agent_reported_health(name) for name in state.nodes]
    return ChainMap(
        {alloc: PAUSED_REASON for report in reports for alloc in report.paused},
        *(dict(report.probe_failures) for report in reports),
    )


def _build_revision_row(state: State, service: Service, revision: Revision) -> RevisionRow:
    origin = find_commit_of_revision(state, service, revision)
    spec = state.specs.get(revision.spec_hash)
    return RevisionRow(
        number=revision.number,
        image=spec.image if spec else "",
        digest=revision.digest,
        deploy=revision.deploy,
        at=responses.format_optional_timestamp(revision.at_ms),
        commit=origin.commit if origin else UNSET,
        subject=origin.subject if origin else UNSET,
        replicas=spec.replicas if spec else UNSET,
    )


async def show_manifest(ctx: RequestContext, call: calls.ShowManifest) -> EffectiveManifest:
    """Return the effective settings of a service's live revision, including defaults.

    Secrets are shown by name only.
    """
    state = await ctx.read_cluster_state()
    name = call.name
    if name not in state.services:
        raise NotFound(f"service {name[:64]} not found", hint="list them with: mill services")
    revision = state.live_revision(name)
    settings = {}
    if revision is not None:
        spec = state.spec_of_revision(revision)
        # Long values are cut as in `mill plan` and `mill why`, which have the same audience.
        settings = {
            field: truncate_and_append_hash(text)
            for field, text in render_spec_fields(spec).items()
            if text
        }
        settings["image"] = format_pinned_image(spec.image, revision.digest)
        settings |= {f"secret.{pin.name}": f"version {pin.version}" for pin in revision.secrets}
    return EffectiveManifest(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        name=name,
        revision=revision.number if revision else 0,
        settings=settings,
    )


async def export_manifests(ctx: RequestContext, _call: calls.ExportManifests) -> ManifestExport:
    """Return the manifests of everything that was deployed by hand, and name the rest."""
    state = await ctx.read_cluster_state()
    files: dict[str, bytes] = {}
    warnings = list(iter_omission_warnings(state))
    for project in await asyncio.to_thread(export_projects, state):
        directory = project.name and f"{project.name}/"
        project_files = {directory + name: data for name, data in project.files.items()}
        files |= project_files
        warnings += await _check_export(ctx, state, project, project_files)
    return ManifestExport(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        files=files,
        omitted=tuple(_describe_source(state, item) for _, item in sorted(state.sources.items())),
        warnings=tuple(warnings),
    )


async def _check_export(
    ctx: RequestContext, state: State, project: ExportedProject, files: dict[str, bytes]
) -> list[str]:
    """Read a project's export as a deploy would, and warn unless that gives the running specs.

    Manifests that were deployed separately may conflict, or exceed the limits of a single one.
    """
    original = await ctx.server_dependencies.deploys.parse_manifest(files, {}, "export")
    if original.problems:
        return [
            f"{problem.location} must be edited before it can be deployed: {problem.message}"
            + (problem.hint and f"; {problem.hint}")
            for problem in original.problems
        ]
    reading = await asyncio.to_thread(rewrite_for_project, original)
    if project.name:
        reading = share_production_auth_services(
            original.manifest, reading, state, DeployRequest(files=files), project.name
        )
    return [
        f"a deploy of the export would change {name}, because no manifest can state all of its "
        "settings; see the difference with: mill plan"
        for name in list_inexact_specs(project.running, reading.manifest)
    ]


def _describe_source(state: State, source: Source) -> OmittedSourceRow:
    if source.name in state.preview_sources:
        return OmittedSourceRow("preview", source.name, "")
    return OmittedSourceRow(
        "environment" if source.environment else "source", source.name, source.url
    )


CALLS = bind(
    calls.ListServices.handled_by(list_services),
    calls.ShowService.handled_by(show_service),
    calls.ShowManifest.handled_by(show_manifest),
    calls.ExportManifests.handled_by(export_manifests),
)
