"""Take the values of the workloads that a limited token does not cover out of a response.

Every response and event passes through here. A row is readable only if `_find_rights` knows its
owner, so a new one shows no private value until it is listed there.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from reconciler.api.types.alarms import AlarmRow
from reconciler.api.types.changes import ChangeRow
from reconciler.api.types.hotfixes import HotfixRow
from reconciler.api.types.manifests import EffectiveManifest
from reconciler.api.types.pipelines import StageRow
from reconciler.api.types.plans import DeployPlanResponse, HotfixBaseResponse
from reconciler.api.types.releases import ReleaseRow
from reconciler.api.types.rows import (
    AllocationRow,
    DeployRecord,
    EventRow,
    PostDeployWatchRow,
    ServiceRow,
    SettingHistoryRow,
    TaskRow,
    TaskRunRow,
)
from reconciler.api.types.sources import OutOfSyncRow, SourceRow
from reconciler.fsm.deploy_receipts import DeployReceipt
from reconciler.fsm.events import ClusterEventData, DeployFailedEvent, Event
from reconciler.fsm.state import State
from reconciler.fsm.state_records import FieldChange
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.access.private_values import HIDDEN, hide_quotes, hide_setting
from reconciler.plan.plan_json import LogExportPlan, RolledBackPlan, ServicePlan, TaskPlan


class _Rights(NamedTuple):
    """What a token may read of a row: its values and quotes, and a source's variables."""

    values: bool
    variables: bool = False


_NOTHING = _Rights(values=False)
_EVERYTHING = _Rights(values=True, variables=True)


def hide_values[T](access: LogAccess, response: T, source: str = "") -> T:
    """Return a response or an event as the token may see it. `source` is the one in its path."""
    if access.reads_everything:
        return response
    hidden: T = _hide(access, response, _find_rights_to_source(access, source))
    return hidden


def hide_source_variables(access: LogAccess) -> State:
    """Return the state without the values of the sources' variables that a token may not read."""
    sources = {
        name: replace(source, variables=tuple((key, HIDDEN) for key, _ in source.variables))
        for name, source in access.state.sources.items()
        if not access.can_read_variables(name)
    }
    return replace(access.state, sources={**access.state.sources, **sources})


def _hide(access: LogAccess, value: Any, rights: _Rights) -> Any:
    match value:
        case str():
            return value if rights.values else hide_quotes(value)
        case EventRow():
            return value  # it is made of an `Event` whose values are hidden
        case Struct():
            rights = _find_rights(access, value, rights)
            value = _hide_own_fields(value, rights)
            special = _find_rights_to_fields(access, value)
            fields = {
                name: _hide(access, getattr(value, name), special.get(name, rights))
                for name in value.__struct_fields__
            }
            return replace(value, **fields)
        case tuple() | list():
            return tuple(_hide(access, item, rights) for item in value)
        case dict():
            return {key: _hide(access, item, rights) for key, item in value.items()}
        case _:
            return value


def _find_rights(access: LogAccess, row: Struct, parent: _Rights) -> _Rights:
    """Return the rights to a row: those to the owner that it names, or else to its parent."""
    state = access.state
    match row:
        case (
            ServiceRow(name=name)
            | TaskRow(name=name)
            | ServicePlan(name=name)
            | TaskPlan(name=name)
            | RolledBackPlan(name=name)
            | OutOfSyncRow(name=name)
            | EffectiveManifest(name=name)
            | SettingHistoryRow(service=name)
            | HotfixRow(service=name)
        ):
            return _find_rights_to_workloads(access, [name])
        case SourceRow(name=name) | StageRow(source=name):
            return _find_rights_to_source(access, name)
        case AlarmRow(kind="source" | "deploy", subject=name):
            return _find_rights_to_source(access, name)
        case ClusterEventData(kind=kind, subject=name) if kind.startswith("source_"):
            return _find_rights_to_source(access, name)
        case AlarmRow(subject=name) | ClusterEventData(subject=name) | TaskRunRow(id=name):
            if container := state.find_alloc_or_run(name):
                return _Rights(access.can_read_container(container))
            return _find_rights_to_workloads(access, [name])
        case AllocationRow(id=name) if name in state.allocations:
            return _Rights(access.can_read_container(state.allocations[name]))
        case (
            DeployRecord(id=name)
            | Event(deploy=name)
            | ChangeRow(deploy=name)
            | PostDeployWatchRow(deploy=name)
        ):
            return _Rights(name in state.deploys and access.can_read_deploy(state.deploys[name]))
        case DeployPlanResponse() if not parent.variables:  # a source's plan has its rights
            names = [
                *(plan.name for plan in row.services),
                *(plan.name for plan in row.tasks or ()),
            ]
            return _find_rights_to_workloads(access, names)
        case DeployReceipt():
            return _find_rights_to_workloads(access, [change.name for change in row.changed])
        case HotfixBaseResponse() | LogExportPlan():  # the first has only the token's variables
            return _EVERYTHING
        case _:
            return parent


def _find_rights_to_fields(access: LogAccess, row: Struct) -> dict[str, _Rights]:
    """Return the rights to those fields of a row that have another owner."""
    deploys = access.state.deploys
    match row:
        case AlarmRow():
            return {"also": _NOTHING}
        case DeployRecord(failed_for=str(name)):
            rights = _Rights(access.can_read_in_deploy(name, deploys.get(row.id)))
            return {"reason": rights, "logs": rights}
        case Event(data=DeployFailedEvent(service=name)):
            return {"data": _Rights(access.can_read_in_deploy(name, deploys.get(row.deploy)))}
        case _:
            return {}


def _find_rights_to_workloads(access: LogAccess, names: list[str]) -> _Rights:
    return _Rights(bool(names) and all(map(access.can_read_workload, names)))


def _find_rights_to_source(access: LogAccess, name: str) -> _Rights:
    if not name:
        return _NOTHING
    return _Rights(access.can_read_source(name), access.can_read_variables(name))


def _hide_own_fields(row: Struct, rights: _Rights) -> Struct:
    if isinstance(row, SourceRow | ReleaseRow) and row.variables and not rights.variables:
        return replace(row, variables=dict.fromkeys(row.variables, HIDDEN))
    match None if rights.values else row:
        case FieldChange(field=name, old=old, new=new):
            return replace(row, old=hide_setting(name, old), new=hide_setting(name, new))
        case SettingHistoryRow(field=name, value=value, before=before):
            before = before and hide_setting(name, before)
            return replace(row, value=hide_setting(name, value), before=before)
        case EffectiveManifest(settings=settings):
            return replace(row, settings={k: hide_setting(k, v) for k, v in settings.items()})
        case TaskRunRow(command=command):
            return replace(row, command=command and HIDDEN)
        case ClusterEventData(kind="exec", message=message):
            return replace(row, message=f"{message.partition(': ')[0]}: {HIDDEN}")
        case DeployFailedEvent():
            return replace(row, logs=())
        case _:
            return row
