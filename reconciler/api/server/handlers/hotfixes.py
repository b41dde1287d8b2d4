"""Handlers for hotfixes: manual deploys that override a git source."""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from reconciler.api.calls import hotfixes as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.gate_permissions import check_token_may_redeploy
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.hotfixes import HotfixDetails, HotfixFileRow, HotfixList, HotfixRow
from reconciler.errors import Conflict, NotFound
from reconciler.fsm.state import State
from reconciler.fsm.state_records import FieldChange, Service, Task
from reconciler.git.sources.sync_decisions import SyncOptions
from reconciler.plan.diff import WorkloadSpec, changed_fields
from reconciler.plan.git_commit_annotations import describe_hotfix_commit_difference
from reconciler.plan.releases.hotfixes import (
    find_running_hotfix,
    format_collapsed_path,
    format_file_path,
)
from reconciler.plan.releases.running import find_service_difference, list_workloads_of_same_hotfix
from reconciler.plan.rollback import list_warnings_of_discard
from reconciler.util.containment import map_contained


async def list_hotfixes(ctx: RequestContext, _call: calls.ListHotfixes) -> HotfixList:
    """List the hotfixes (manual changes that override a git source), services before tasks."""
    state = await ctx.read_cluster_state()
    services = sorted(name for name, service in state.services.items() if service.diverged)
    tasks = sorted(name for name, task in state.tasks.items() if task.diverged)
    rows = map_contained(
        "service", services, lambda name: _build_service_hotfix_row(state, state.services[name])
    )
    rows += map_contained(
        "task", tasks, lambda name: _build_task_hotfix_row(state, state.tasks[name])
    )
    return HotfixList(
        index=state.index, hotfixes=rows, stale=responses.stale_read_response_field(ctx)
    )


async def discard_hotfix(ctx: RequestContext, call: calls.DiscardHotfix) -> DeletedResourceResponse:
    """Discard a workload's hotfix, and redeploy everything that it changed from the git source."""
    name = call.service
    service = ctx.local_cluster_state.services.get(name) or ctx.local_cluster_state.tasks.get(name)
    if service is None:
        raise NotFound(f"service or task {name} not found", hint="list them with: mill services")
    if not service.diverged:
        raise Conflict(f"{name} has no hotfix", hint="list them with: mill hotfix list")
    source = ctx.local_cluster_state.sources.get(service.owner)
    check_token_may_redeploy(ctx.token, source, f"discard the hotfix of {name}")
    names = list_workloads_of_same_hotfix(ctx.local_cluster_state, service.owner, name)
    warnings = list_warnings_of_discard(ctx.local_cluster_state, service.owner, names)
    await ctx.server_dependencies.sources.sync(service.owner, SyncOptions(discards=tuple(names)))
    if others := ", ".join(other for other in names if other != name):
        warnings.insert(0, f"the same hotfix is also discarded for {others}")
    return DeletedResourceResponse(
        index=ctx.local_cluster_state.index, name=name, warnings=tuple(warnings) or UNSET
    )


def _build_service_hotfix_row(state: State, service: Service) -> HotfixRow:
    live = service.find_revision(service.live)
    difference = find_service_difference(state, service)
    deploy = difference.deploy if difference else None
    # A restart or an automatic rollback may have created the live revision since.
    live = next((r for r in service.revisions if deploy and r.deploy == deploy.id), live)
    return HotfixRow(
        service=service.name,
        source=service.owner,
        since=responses.format_optional_timestamp(live.at_ms if live else 0),
        by=(deploy.origin.author or deploy.origin.token) if deploy else "",
        deploy=live.deploy if live else "",
        changes=(
            *describe_hotfix_commit_difference(state, service),
            *_diff_specs(state.specs.get(service.source_spec_hash), state.live_spec(service.name)),
        ),
        record=_build_details(state, service.name),
    )


def _build_task_hotfix_row(state: State, task: Task) -> HotfixRow:
    deploy = state.deploys.get(task.deploy)
    return HotfixRow(
        service=task.name,
        source=task.owner,
        since=responses.format_optional_timestamp(task.at_ms),
        by=(deploy.origin.author or deploy.origin.token) if deploy else "",
        deploy=task.deploy,
        changes=_diff_specs(
            state.task_specs.get(task.source_spec_hash), state.task_specs[task.spec_hash]
        ),
        record=_build_details(state, task.name),
    )


def _build_details(state: State, name: str) -> HotfixDetails | UnsetType:
    hotfix = find_running_hotfix(state, name)
    if hotfix is None or (record := hotfix.record) is None:
        return UNSET
    files = []
    for file in record.files:
        row = HotfixFileRow(
            path=format_file_path(record, file), id=file.blob, untracked=file.is_untracked
        )
        collapsed = format_collapsed_path(record, file)
        files.append(row if collapsed == row.path else replace(row, listed_as=collapsed))
    return HotfixDetails(
        id=hotfix.deploy.id,
        commit=record.commit,
        head=record.head,
        hold=record.hold,
        files=tuple(files),
        unknown_reason=record.unknown_reason,
    )


def _diff_specs(
    desired: WorkloadSpec | None, running: WorkloadSpec | None
) -> tuple[FieldChange, ...]:
    if desired is None or running is None:
        return ()
    image = (
        ()
        if desired.image == running.image
        else (FieldChange("image", desired.image, running.image),)
    )
    return (*image, *changed_fields(desired, running))


CALLS = bind(
    calls.ListHotfixes.handled_by(list_hotfixes), calls.DiscardHotfix.handled_by(discard_hotfix)
)
