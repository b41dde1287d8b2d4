"""Build the API rows for services and their allocations."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.server import responses
from reconciler.api.types.maintenance import MaintenanceRow
from reconciler.api.types.rows import AllocationRow, ReplicaCounts, ServiceRow
from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State, sort_allocations_by_id
from reconciler.fsm.state_records import ENDED_STATUSES, Allocation, MaintenanceMode, Service
from reconciler.plan.lingering import is_last_resort
from reconciler.plan.releases.running import find_release_of_revision
from reconciler.plan.resource_reservations import guaranteed_cpu_milli_of
from reconciler.util.containment import map_contained

PAUSED_REASON = "paused by its node, for a backup or because a disk is full"
RECENT_STOP_MS = 3_600_000


def build_service_rows(
    state: State, unhealthy_reasons: Mapping[str, str] = frozendict()
) -> tuple[ServiceRow, ...]:
    """Return the API description of each service, sorted by name.

    Scans the allocations, possibly thousands, only once.
    """
    allocations = group_active_allocations_by_service(state)
    return map_contained(
        "service",
        sorted(state.services),
        lambda name: build_service_row(
            state, state.services[name], allocations.get(name, []), unhealthy_reasons
        ),
    )


def build_service_row(
    state: State,
    service: Service,
    allocations: list[Allocation],
    unhealthy_reasons: Mapping[str, str],
) -> ServiceRow:
    """Build the API description of a service from its live revision.

    During the service's first deploy, that deploy's spec is used instead.
    """
    revision = service.find_revision(service.live)
    spec = state.live_spec(service.name)
    deploy = state.running_deploy_for_workload(service.name)
    change = deploy.find_service_change(service.name) if deploy else None
    digest = revision.digest if revision else ""
    if spec is None and change is not None:
        spec = state.specs.get(change.spec_hash)
        digest = change.digest
    live = [alloc for alloc in allocations if alloc.live] if revision else allocations
    release = find_release_of_revision(state, service, revision) if revision else None
    origin = release.deploy.origin if release else None
    return ServiceRow(
        name=service.name,
        image=spec.image if spec else "",
        digest=digest,
        revision=service.live,
        replicas=ReplicaCounts(
            desired=state.desired_replicas(spec) if spec else 0,
            healthy=sum(alloc.status == "healthy" for alloc in live),
        ),
        owner=service.owner,
        diverged=service.diverged,
        environment=spec.environment.name if spec and spec.environment else UNSET,
        commit=origin.commit if origin else UNSET,
        subject=origin.subject if origin else UNSET,
        release=release.id if release else UNSET,
        maintenance=build_maintenance_row(service.maintenance) if service.maintenance else UNSET,
        stop_reason=(service.stop_reason if spec and not spec.replicas else "") or UNSET,
        allocations=tuple(
            build_allocation_row(state, alloc, unhealthy_reasons.get(alloc.id, ""))
            for alloc in allocations
        ),
    )


def build_maintenance_row(mode: MaintenanceMode) -> MaintenanceRow:
    return MaintenanceRow(by=mode.by, at=responses.format_rfc3339(mode.at_ms))


def build_allocation_row(
    state: State, alloc: Allocation, unhealthy_reason: str = ""
) -> AllocationRow:
    """Build the API description of an allocation. The address includes the service port, if there
    is one.
    """
    memory_limit = state.memory_limit_of(alloc)
    row = AllocationRow(
        id=alloc.id,
        node=alloc.node,
        status=alloc.status,
        address=f"{alloc.address}:{alloc.port}" if alloc.port is not None else alloc.address,
        cpu=alloc.cpu_milli / 1000,
        cpu_is_default=not guaranteed_cpu_milli_of(state, alloc) or UNSET,
        memory=alloc.memory_bytes,
        memory_max=memory_limit if memory_limit > alloc.memory_bytes else UNSET,
        started_at=responses.format_optional_timestamp(alloc.started_ms),
        restarts=alloc.restarts + alloc.local_restarts,
        revision=alloc.revision,
        paused=unhealthy_reason == PAUSED_REASON or UNSET,
        unknown=alloc.is_unknown or is_last_resort(state, alloc) or UNSET,
        reason=_describe_standby(alloc) if alloc.standby else unhealthy_reason or alloc.reason,
    )
    if alloc.stop_verdict is None:
        return row
    return replace(
        row,
        reason="; earlier: ".join(filter(None, (alloc.stop_verdict.describe(), alloc.reason))),
        ended_by=alloc.stop_verdict.cause,
        ended_at=responses.format_optional_timestamp(alloc.ended_ms) or UNSET,
        exit_code=alloc.stop_verdict.exit_code,
    )


def add_recent_stops(state: State, row: ServiceRow, now_ms: int) -> ServiceRow:
    """Add each replica's last stop to a service's row, if it is recent and its cause is known."""
    # Stops before the first revision are those of a removed service that had the same name.
    revisions = state.services[row.name].revisions
    since_ms = max(now_ms - RECENT_STOP_MS, revisions[0].at_ms if revisions else now_ms)
    recent = (
        alloc
        for alloc in find_allocs_of_service(state.allocations, row.name)
        if alloc.status == "stopped" and alloc.ended_ms > since_ms
    )
    last = {alloc.slot: alloc for alloc in sorted(recent, key=lambda alloc: alloc.ended_ms)}
    rows = [build_allocation_row(state, alloc) for alloc in last.values() if alloc.stop_verdict]
    return replace(row, stopped=tuple(rows) or UNSET)


def group_active_allocations_by_service(state: State) -> dict[str, list[Allocation]]:
    by_service: dict[str, list[Allocation]] = {}
    for alloc in sort_allocations_by_id(state.allocations):
        if alloc.status not in ENDED_STATUSES:
            by_service.setdefault(alloc.service, []).append(alloc)
    return by_service


def _describe_standby(alloc: Allocation) -> str:
    return f"started to roll back {alloc.standby_for}" if alloc.standby_for else "on standby"
