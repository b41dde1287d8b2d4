"""Describes how the running services and tasks of a source differ from its branch."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from reconciler.api.server import responses
from reconciler.api.types.sources import OutOfSyncRow, SourceDeployHoldRow
from reconciler.fsm.source_deploy_holds import origin_of_last_service_change
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source

_REASONS = {"rollback": "rolled back", "scale": "scaled"}


def list_out_of_sync_workloads(state: State, source: Source) -> tuple[OutOfSyncRow, ...]:
    """Return the services and tasks that were changed outside git, by name."""
    reasons = {
        name: _describe_origin(origin_of_last_service_change(state, service))
        for name, service in state.services.items()
        if service.owner == source.name and service.diverged
    }
    for name, task in state.tasks.items():
        if task.owner == source.name and task.diverged:
            deploy = state.deploys.get(task.deploy)
            reasons[name] = _describe_origin(deploy.origin if deploy else None)
    for name in source.hold.services if source.hold else ():
        if name not in state.services:
            reasons[name] = "removed by the rollback"
    return tuple(OutOfSyncRow(name=name, reason=reasons[name]) for name in sorted(reasons))


def _describe_origin(origin: DeployTrigger | None) -> str:
    if origin is None:
        return "changed outside git"
    author = origin.author or origin.token
    return _REASONS.get(origin.kind, "hotfix") + (f" by {author}" if author else "")


def describe_source_deploy_hold(source: Source) -> SourceDeployHoldRow | UnsetType:
    """Return the API description of a source's hold (its deploys are paused after a rollback), or
    UNSET.
    """
    hold = source.hold
    if hold is None:
        return UNSET
    return SourceDeployHoldRow(
        by=hold.by,
        since=responses.format_rfc3339(hold.at_ms),
        reason=hold.reason,
        commit=hold.commit,
        services=hold.services,
    )
