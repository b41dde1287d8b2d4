"""Handlers for hotfixes: manual deploys that override a git source."""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from reconciler.api.calls import hotfixes as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.lookups import require_source
from reconciler.api.types.hotfixes import (
    HotfixDetails,
    HotfixDiscardResponse,
    HotfixFileRow,
    HotfixList,
    HotfixResolutionResponse,
    HotfixRow,
)
from reconciler.errors import Conflict, NotFound
from reconciler.executor.leader.admission.hotfix_comparison import HotfixComparer, HotfixEvidence
from reconciler.fsm.commands import ResolveHotfix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import FieldChange, Service, Source, Task
from reconciler.plan.diff import WorkloadSpec, changed_fields
from reconciler.plan.git_commit_annotations import describe_hotfix_commit_difference
from reconciler.plan.releases.hotfixes import (
    MAX_CHANGES_IN_ADVICE,
    find_running_hotfix,
    format_collapsed_path,
    format_file_path,
    join_with_limit,
)
from reconciler.plan.releases.next_step import find_comparison_with_head
from reconciler.plan.releases.running import find_service_difference, list_workloads_of_same_hotfix
from reconciler.plan.releases.sync_requests import SyncOptions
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


async def discard_hotfix(
    ctx: RequestContext, call: calls.DiscardHotfix, *, is_dry_run: bool = False
) -> HotfixDiscardResponse:
    """Start the deploy that replaces everything that a workload's hotfix has changed."""
    name = call.service
    state = ctx.local_cluster_state
    source, hotfix = _require_hotfix(state, name, call.hotfix)
    names = list_workloads_of_same_hotfix(state, source, name)
    warnings = list_warnings_of_discard(state, source, names)
    options = SyncOptions(discards=tuple(names), by=ctx.caller_name)
    chosen = await ctx.server_dependencies.sources.discard_hotfix(
        source, options, call.commit, is_dry_run=is_dry_run
    )
    if others := ", ".join(other for other in names if other != name):
        warnings.insert(0, f"the same hotfix is also discarded for {others}")
    if chosen.obstacle:
        warnings.insert(0, f"the head of the branch cannot be deployed now: {chosen.obstacle}")
    return HotfixDiscardResponse(
        index=ctx.local_cluster_state.index,
        name=name,
        warnings=tuple(warnings) or UNSET,
        hotfix=hotfix,
        commit=chosen.commit.sha,
        subject=chosen.commit.subject,
        is_head=not chosen.obstacle,
        deploy=chosen.deploy,
    )


async def plan_discard(ctx: RequestContext, call: calls.PlanHotfixDiscard) -> HotfixDiscardResponse:
    return await discard_hotfix(ctx, calls.DiscardHotfix(call.service), is_dry_run=True)


async def resolve_hotfix(
    ctx: RequestContext, call: calls.ResolveHotfix, *, is_dry_run: bool = False
) -> HotfixResolutionResponse:
    """Fetch the head of the branch, and record that it resolves a workload's hotfix."""
    name = call.service
    state = ctx.local_cluster_state
    server = ctx.server_dependencies
    failure = f"cannot resolve the hotfix of {name}"
    source = require_source(state, _require_hotfix(state, name, call.hotfix)[0])
    hotfix = find_running_hotfix(state, name)
    if hotfix is None or hotfix.record is None:
        raise Conflict(
            f"{failure}: no changes are recorded, as after a scaling or a rollback",
            hint=f"push a commit that changes {name}",
        )
    head = await server.sources.read_commit(source.name, "", "")
    if call.commit not in ("", head.sha):
        raise Conflict(
            f"{failure}: the branch has moved to {head.sha[:7]}", hint="review it, and try again"
        )
    comparer = HotfixComparer(server.deploys.admission, state, source, head.sha)
    if head.sha == hotfix.record.commit or await comparer.precedes(hotfix.record.commit):
        raise Conflict(
            f"{failure}: the branch has no commit after {hotfix.record.commit[:7]}, which the "
            "hotfix started from",
            hint="push the fix under a higher tag first"
            if source.tags
            else "commit and push the fix first",
        )
    names = list_workloads_of_same_hotfix(state, source.name, name)
    results = await comparer.compare_manifests(
        [h for h in comparer.hotfixes if h.workload in names]
    )
    if not is_dry_run:
        _require_hotfix(ctx.local_cluster_state, name, hotfix.deploy.id)
        ids = tuple(sorted({item.hotfix.deploy.id for item in results}))
        await server.ledger.propose_command(
            ResolveHotfix(source.name, ids, head.sha, ctx.caller_name)
        )
        server.sources.schedule_poll(source.name)
    warnings = _list_resolution_warnings(source, head.sha, results)
    if comparer.is_rolled_back():
        warnings.insert(0, f"{head.sha[:7]} was rolled back")
    return HotfixResolutionResponse(
        index=ctx.local_cluster_state.index,
        hotfix=hotfix.deploy.id,
        workloads=tuple(item.hotfix.workload for item in results),
        commit=head.sha,
        subject=head.subject,
        differences=tuple(dict.fromkeys(text for item in results for text in item.differences)),
        warnings=tuple(warnings),
    )


async def plan_resolution(
    ctx: RequestContext, call: calls.PlanHotfixResolution
) -> HotfixResolutionResponse:
    return await resolve_hotfix(ctx, calls.ResolveHotfix(call.service), is_dry_run=True)


def _require_hotfix(state: State, name: str, expected: str) -> tuple[str, str]:
    """Return the source of a workload that differs from git, and the id of its hotfix or ""."""
    workload = state.services.get(name) or state.tasks.get(name)
    if workload is None:
        raise NotFound(f"service or task {name} not found", hint="list them with: mill services")
    hint = "list them with: mill hotfix list"
    if not workload.diverged:
        raise Conflict(f"{name} has no hotfix", hint=hint)
    hotfix = find_running_hotfix(state, name)
    running = hotfix.deploy.id if hotfix else ""
    if expected not in ("", running):
        raise Conflict(f"{name} no longer runs hotfix {expected}", hint=hint)
    return workload.owner, running


def _list_resolution_warnings(
    source: Source, commit: str, results: list[HotfixEvidence]
) -> list[str]:
    warnings = []
    if unfixed := list(dict.fromkeys(name for item in results for name in item.unfixed)):
        names = join_with_limit(unfixed, MAX_CHANGES_IN_ADVICE)
        warnings.append(f"{commit[:7]} still has these as they were before the hotfix: {names}")
    if removed := [item.hotfix.workload for item in results if item.facts.is_removed]:
        warnings.append(f"{commit[:7]} removes {', '.join(removed)}")
    if any(item.hotfix.record and item.hotfix.record.unknown_reason for item in results):
        warnings.append("the hotfix's list of files is unknown, so more may differ")
    if source.is_suspended or source.hold:
        command = "mill git resume" if source.is_suspended else "mill git release"
        warnings.append(f"the source deploys no commit until: {command} {source.name}")
    return warnings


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
    source = state.sources.get(hotfix.source)
    comparison = find_comparison_with_head(source, hotfix) if source else None
    return HotfixDetails(
        id=hotfix.deploy.id,
        commit=record.commit,
        head=record.head,
        hold=record.hold,
        files=tuple(files),
        unknown_reason=record.unknown_reason,
        resolved_commit=hotfix.resolution.commit if hotfix.resolution else UNSET,
        resolvable_commit=comparison.commit if comparison and comparison.can_resolve else UNSET,
        differences=comparison.differences if comparison else UNSET,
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
    calls.ListHotfixes.handled_by(list_hotfixes),
    calls.DiscardHotfix.handled_by(discard_hotfix),
    calls.PlanHotfixDiscard.handled_by(plan_discard),
    calls.ResolveHotfix.handled_by(resolve_hotfix),
    calls.PlanHotfixResolution.handled_by(plan_resolution),
)
