"""Plan the changes to a cluster's log exports."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from reconciler.errors import Conflict
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ChangeAction, FieldChange, LogExport, LogExportChange
from reconciler.language.log_export_block import LOG_EXPORT_SCHEMA, MAX_LOG_EXPORTS
from reconciler.language.spec import LogExportSpec
from reconciler.plan.diff import MANUAL_OWNER, OwnershipConflictError, is_pruned_with_project
from reconciler.plan.plan_json import LogExportPlan


def diff_log_exports(
    desired: Iterable[LogExportSpec],
    state: State,
    *,
    owner: str,
    prune: bool,
    project: str,
    remove: Collection[str],
) -> tuple[LogExportChange, ...]:
    """Return the changes that lead to the desired log exports, with removals last.

    `remove` holds qualified names. Raises OwnershipConflictError if an export of another git
    source would change, and Conflict if the cluster would have too many.
    """
    by_name = {spec.name: spec for spec in desired}
    changes = []
    for name, spec in sorted(by_name.items()):
        existing = state.log_exports.get(name)
        if existing is not None and existing.owner not in (MANUAL_OWNER, owner):
            if existing.spec == spec:
                continue
            raise OwnershipConflictError(
                f"log export {name} belongs to source {existing.owner}",
                hint="change it in that source's repository, or rename your log export",
            )
        if existing != LogExport(spec, owner):
            action: ChangeAction = "update" if existing else "create"
            changes.append(LogExportChange(name=name, action=action, spec=spec, owner=owner))
    removals = [
        LogExportChange(name=name, action="remove", owner=existing.owner)
        for name, existing in sorted(state.log_exports.items())
        if name not in by_name
        and (
            existing.owner == owner
            and is_pruned_with_project(owner, project, existing.spec.project)
            if prune
            else existing.spec.qualified_name in remove
        )
    ]
    added = by_name.keys() - state.log_exports.keys()
    if added and len(state.log_exports) + len(added) - len(removals) > MAX_LOG_EXPORTS:
        raise Conflict(
            f"cannot add log export {min(added)}: a cluster can have at most {MAX_LOG_EXPORTS}",
            hint="export to one collector, and let it forward the logs",
        )
    return (*changes, *removals)


def build_log_export_plan(change: LogExportChange, state: State) -> LogExportPlan:
    """Describe a change with the attributes that it sets, so that a reviewer sees the receiver."""
    existing = state.log_exports.get(change.name)
    old = _format_attributes(existing.spec) if existing else {}
    new = _format_attributes(change.spec) if change.spec else {}
    return LogExportPlan(
        change.name,
        change.action,
        tuple(
            FieldChange(name, old.get(name, ""), new.get(name, ""))
            for name in (new | old if new else ())
            if new.get(name, "") != old.get(name, "")
        ),
    )


def _format_attributes(spec: LogExportSpec) -> dict[str, str]:
    return {
        name: attribute.formatter(getattr(spec, attribute.spec_field))
        for name, attribute in LOG_EXPORT_SCHEMA.attributes.items()
    } | LOG_EXPORT_SCHEMA.blocks["headers"].formatter(spec.headers)
