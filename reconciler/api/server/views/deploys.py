"""Build the API records of deploys."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from reconciler.api.server import responses
from reconciler.api.types.releases import WatchResultRow
from reconciler.api.types.rows import (
    DeployOrigin,
    DeployRecord,
    DeployServiceChangeRow,
    HotfixResolutionRow,
)
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployTrigger
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.recent_events import describe_failures_in_watch
from reconciler.plan.releases.change_history import list_unaffected_workloads
from reconciler.plan.releases.watch_scope import list_covered_changes
from reconciler.plan.releases.watch_tracker import CommitWatch
from reconciler.plan.serving import is_healthy_and_released
from reconciler.versioned_structs import copy_shared_fields


def build_deploy_record(
    state: State, access: LogAccess, deploy: Deploy, now_ms: int, build_wait: str = ""
) -> DeployRecord:
    """Convert a deploy to its API record. `now_ms` gives the elapsed time of a running deploy."""
    end_ms = deploy.ended_ms if deploy.is_finished else max(now_ms, deploy.started_ms)
    unbuilt = _unbuilt_workloads(deploy)
    failed_service = deploy.failure.service if deploy.failure else ""
    down = _list_stopped_services(deploy)
    logged = deploy.failure or (deploy.pending_revert and deploy.pending_revert.failure)
    return DeployRecord(
        id=deploy.id,
        outcome=deploy.outcome,
        started_at=responses.format_rfc3339(deploy.started_ms),
        elapsed=(end_ms - deploy.started_ms) / 1000,
        reason=format_stored_reason_for_display(deploy.failure.reason) if deploy.failure else "",
        services=tuple(
            DeployServiceChangeRow(c.service, c.action, c.from_revision, c.to_revision)
            for c in deploy.changes
        ),
        tasks=tuple(
            DeployServiceChangeRow(t.task, t.action, t.from_revision, t.to_revision)
            for t in deploy.tasks
        ),
        origin=deploy_trigger_to_response(deploy.origin),
        reverted_by=deploy.reverted_by,
        reverts=deploy.reverts,
        logs=logged.logs if logged and access.can_read_in_deploy(logged.service, deploy) else (),
        building=unbuilt if unbuilt and deploy.outcome == "running" else UNSET,
        build_wait=build_wait or UNSET,
        failed_for=failed_service or UNSET,
        build_failed=failed_service in unbuilt or UNSET,
        watched_requests=UNSET if deploy.watched_requests is None else deploy.watched_requests,
        watch=_build_own_watch_row(state, deploy),
        scaled_to=len(deploy.changes[0].slots)
        if deploy.origin.kind == "scale" and deploy.changes and deploy.changes[0].action == "update"
        else UNSET,
        unaffected=list_unaffected_workloads(state, deploy) or UNSET,
        stops_first=tuple(c.service for c in deploy.changes if c.batch and c.action == "update")
        or UNSET,
        down=down or UNSET,
        still_down=tuple(
            name
            for name in down
            if not deploy.is_finished and not _has_healthy_replica(state, name)
        )
        or UNSET,
        cause=_name_cause(state, deploy, unbuilt) or UNSET,
        cancelled_by=(deploy.failure and deploy.failure.cancelled_by) or UNSET,
        resolutions=tuple(
            HotfixResolutionRow(r.source, r.commit, responses.format_rfc3339(r.at_ms), r.by)
            for r in deploy.resolutions
        )
        or UNSET,
        warnings=deploy.warnings or UNSET,
        secrets=tuple(
            DeployServiceChangeRow(s.name, s.action, s.previous_version, s.version)
            for s in deploy.secrets
            if s.changes_value
        )
        or UNSET,
    )


def _name_cause(state: State, deploy: Deploy, unbuilt: tuple[str, ...]) -> str:
    """Say in a few words what has failed, or return "" if no container or build is at fault."""
    failure = deploy.failure
    if failure is None or deploy.committed or not (name := failure.service):
        return ""
    if name in unbuilt:
        return f"{name} could not be built"
    if deploy.find_task_change(name):
        return f"{name} failed"
    if failure.is_route_failure:
        return f"{name} started, but its page failed"
    if not failure.alloc:
        return ""
    alloc = state.allocations.get(failure.alloc)
    if failure.has_external_cause or not deploy.pulls_done:
        return f"{name} could not start"
    if name in deploy.healthy or (alloc and alloc.healthy_ms):
        return f"{name} failed after it had become healthy"
    return f"{name} never became healthy" if alloc else f"{name} failed"


def _list_stopped_services(deploy: Deploy) -> tuple[str, ...]:
    """Return the services that lost all their old containers before a new one had started."""
    vacated = dict(deploy.vacated)
    return tuple(
        change.service
        for change in deploy.changes
        if change.service in vacated and 0 < len(change.slots) <= change.batch
    )


def _has_healthy_replica(state: State, service: str) -> bool:
    return any(map(is_healthy_and_released, state.active_allocs_of_service(service)))


def _build_own_watch_row(state: State, deploy: Deploy) -> WatchResultRow | UnsetType:
    """Return a deploy's watch. While that runs, its reason says what has failed so far."""
    if not deploy.watch_result:
        return UNSET
    services = tuple(c.service for c in list_covered_changes(state, deploy))
    reason = CommitWatch(deploy.watch_result, deploy, services).reason
    if deploy.watch_result == "running":
        reason = "; ".join(describe_failures_in_watch(state, deploy))
        if deploy.pending_revert:
            reason = f"{deploy.pending_revert.failure.reason}; mill is preparing the rollback"
    return WatchResultRow(
        result=deploy.watch_result, reason=reason, deploy=deploy.id, services=services
    )


def build_watch_result_row(watch: CommitWatch | None) -> WatchResultRow | UnsetType:
    if watch is None:
        return UNSET
    return WatchResultRow(
        result=watch.result, reason=watch.reason, deploy=watch.deploy.id, services=watch.services
    )


def _unbuilt_workloads(deploy: Deploy) -> tuple[str, ...]:
    """Return the services and tasks of the deploy whose images have not been built."""
    changes = (
        *((change.service, change.action, change.digest) for change in deploy.changes),
        *((change.task, change.action, change.digest) for change in deploy.tasks),
    )
    return tuple(
        name for name, action, digest in changes if action in ("create", "update") and not digest
    )


def deploy_trigger_to_response(origin: DeployTrigger) -> DeployOrigin:
    """Convert the record of who or what triggered a deploy to its API representation."""
    fields = copy_shared_fields(origin, DeployOrigin)
    for name in ("no_cache", "approved_by", "gates_bypassed_by"):
        fields[name] = fields[name] or UNSET
    return DeployOrigin(**fields)
