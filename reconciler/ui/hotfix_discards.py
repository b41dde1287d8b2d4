"""The button that discards a hotfix, with the commit that replaces it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from reconciler.api.calls.hotfixes import DiscardHotfix, PlanHotfixDiscard
from reconciler.api.calls.plans import PlanSourceCommit
from reconciler.api.hotfix_display import HotfixSummary
from reconciler.api.types.sources import SourceRow
from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.api_client import InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.form_targets import describe_discard_target
from reconciler.ui.formatting import join_names
from reconciler.ui.release_gates import list_confirmed_changes
from reconciler.ui.waiting_commit_plans import (
    MAX_PLANS_PER_PAGE,
    PlanResult,
    WaitingCommitPlanCache,
)


async def fetch_discard_buttons(
    api: InProcessApiClient,
    state: ClusterSnapshot,
    plans: WaitingCommitPlanCache,
    hotfixes: Sequence[HotfixSummary],
) -> list[ActionButton]:
    """Return a button for each hotfix that the user can discard now."""

    async def fetch_button(hotfix: HotfixSummary) -> ActionButton | None:
        name = hotfix.first.service
        source = state.find_source(hotfix.first.source)
        if source is None or api.stale or not state.may_make(DiscardHotfix(name)):
            return None
        result = await plans.fetch_plan(
            state, source, f"discard {name}", lambda: _plan(api, source, name)
        )
        return _build_button(state, source, hotfix, result) if result else None

    buttons = await asyncio.gather(*map(fetch_button, hotfixes[:MAX_PLANS_PER_PAGE]))
    return [button for button in buttons if button]


async def _plan(api: InProcessApiClient, source: SourceRow, name: str) -> PlanResult:
    discard = await api.call(PlanHotfixDiscard(name))
    if discard.commit == source.applied:
        return PlanResult(None, discard=discard)
    plan = await api.call(PlanSourceCommit(source.name, commit=discard.commit))
    return PlanResult(plan, discard=discard)


def _build_button(
    state: ClusterSnapshot, source: SourceRow, hotfix: HotfixSummary, result: PlanResult
) -> ActionButton | None:
    discard = result.discard
    if discard is None:
        return None
    row = hotfix.first
    noun = "hotfix" if row.record else "change"
    planned = list_confirmed_changes(result.plan) if result.plan else ()
    planned_fields = {field for field, _, _ in planned}
    undone = [
        (change.field, change.new or "(none)", change.old or "(none)")
        for change in hotfix.changes
        if f"{row.service}: {change.field}" not in planned_fields
    ]
    return ActionButton(
        name=f"Discard {noun} of {row.service}",
        path=f"/sources/{source.name}/discard/{row.service}/{discard.commit}/{discard.hotfix}",
        expected=describe_discard_target(row),
        command=f"mill hotfix discard {row.service}",
        submit_label=f"Discard, and deploy {discard.commit[:7]}",
        changes=(*undone, *planned),
        steps=(
            f"Deploys {discard.commit[:7]} “{discard.subject}” in place of the {noun} of "
            f"{join_names(hotfix.workloads)}.",
            *([f"These files return to git: {join_names(hotfix.files)}."] if hotfix.files else []),
            *(
                f"{name} has a volume, so it is down until its new container is healthy."
                for name in hotfix.workloads
                if row.record and any(name in volume.services for volume in state.volumes)
            ),
            *(
                f"Warning: this starts {service.name}, which is stopped: {service.stop_reason}."
                for service in state.services
                if service.stop_reason and service.name in hotfix.workloads
            ),
            *(f"Warning: {text}." for text in discard.warnings or ()),
        ),
    )
