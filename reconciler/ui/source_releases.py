"""The releases of a source, its warnings, and the buttons that roll the whole source back."""

from __future__ import annotations

import asyncio
import contextlib
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from reconciler.api.calls import Call
from reconciler.api.calls.plans import PlanSourceRollback
from reconciler.api.calls.releases import ListReleases
from reconciler.api.calls.sources import ShowSource
from reconciler.api.deploy_progress_text import is_routine_notice
from reconciler.api.source_display import format_release_name
from reconciler.api.types.plans import ServiceRollbackPlanResponse, SourceRollbackPlanResponse
from reconciler.api.types.releases import ReleaseRow
from reconciler.api.types.sources import SourceRow
from reconciler.ui.action_buttons import ActionButton, list_changed_settings
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.formatting import capitalize_and_add_period, join_names
from reconciler.ui.waiting_commit_plans import PLAN_TIMEOUT_S

MAX_ROLLBACK_TARGETS = 5
"""The cluster keeps five good releases, and each button needs a plan."""
_VERB_BY_ACTION = {"update": "Replaces", "create": "Restores", "remove": "Removes"}


class RollbackOffer(msgspec.Struct, frozen=True):
    """The button that rolls back to a release, or the reason why there is none."""

    buttons: list[ActionButton]
    problem: str = ""


class SourceReleases(msgspec.Struct, frozen=True, kw_only=True):
    """The details of a source that the cluster status lacks. The keys are release ids."""

    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    releases: dict[str, ReleaseRow] = {}
    offers: dict[str, RollbackOffer] = {}


async def fetch_source_releases(
    api: InProcessApiClient, source: SourceRow, *, with_history: bool
) -> SourceReleases:
    """Fetch a source's warnings and its default rollback, or `with_history` all its releases."""
    warnings: tuple[str, ...] = ()
    releases: tuple[ReleaseRow, ...] = ()
    # The source may just have been removed.
    with contextlib.suppress(ApiResponseError):
        if source.environment or with_history:
            warnings = (await api.call(ShowSource(source.name))).warnings or ()
        if with_history:
            releases = (await api.call(ListReleases(source.name))).releases
    candidates = [source.rollback_to.id] if source.rollback_to else []
    candidates += [release.id for release in releases if release.state == "replaced"]
    targets = list(dict.fromkeys(candidates))[:MAX_ROLLBACK_TARGETS]
    if api.stale or source.preview:
        targets = []
    offers = await asyncio.gather(*(_fetch_offer(api, source, target) for target in targets))
    return SourceReleases(
        warnings=tuple(text.removesuffix(".") for text in warnings if not is_routine_notice(text)),
        notes=tuple(filter(is_routine_notice, warnings)),
        releases={release.id: release for release in releases},
        offers=dict(zip(targets, offers, strict=True)),
    )


def build_cancel_buttons(source: SourceRow) -> list[ActionButton]:
    """Return a button that cancels the source's unswitched deploy, if it can be cancelled."""
    deploy = source.unswitched_deploy
    if not deploy or not deploy.can_cancel:
        return []
    label = f"Cancel {deploy.id}"
    steps = [capitalize_and_add_period(deploy.summary), "Its containers and tasks stop."]
    if source.release:
        label += f" and keep {format_release_name(source.release)}"
        steps.append(f"Then {_format_release(source.release)} serves, on the present data.")
    return [
        ActionButton(
            name=label,
            path=f"/deploys/{deploy.id}/cancel",
            expected=None,
            command=f"mill cancel {deploy.id}",
            submit_label=label,
            steps=tuple(steps),
        )
    ]


async def _fetch_offer(api: InProcessApiClient, source: SourceRow, target: str) -> RollbackOffer:
    try:
        async with asyncio.timeout(PLAN_TIMEOUT_S):
            plan = await fetch_rollback_plan(api, PlanSourceRollback(source.name, to=target))
    except ApiResponseError as error:
        problem = capitalize_and_add_period(error.what)
        if error.hint:
            problem += f" Hint for mill git rollback {source.name} --to {target}: {error.hint}."
        return RollbackOffer([], problem)
    except TimeoutError:
        return RollbackOffer([], f"The plan timed out. Use mill git rollback {source.name}.")
    if not plan.release:  # A rollback form must name the live release.
        return RollbackOffer([], f"Nothing is live. Use mill git rollback {source.name}.")
    return RollbackOffer([_build_rollback_button(source, plan)])


async def fetch_rollback_plan[Plan: (SourceRollbackPlanResponse, ServiceRollbackPlanResponse)](
    api: InProcessApiClient, call: Call[Plan]
) -> Plan:
    """Return a rollback's plan, also if the rollback is possible only with `restore_access`."""
    try:
        return await api.call(call)
    except ApiResponseError as error:
        with suppress(ApiResponseError):
            plan: Plan = await api.call(replace(call, restore_access=True))
            warning = "this rollback is possible only if you restore the earlier access rules"
            return replace(plan, keeps_access=True, warnings=(*plan.warnings, warning))
        raise error


def _build_rollback_button(source: SourceRow, plan: SourceRollbackPlanResponse) -> ActionButton:
    """Describe the plan. The form names both releases, so that it does that or is rejected."""
    name = source.name
    target = plan.target
    live = source.release
    changes = [("commit", _format_release(live) if live else "unknown", _format_release(target))]
    changes += [
        (f"secret {secret}", f"version {live.secrets[secret]}", f"version {version}")
        for secret, version in target.secrets.items()
        if live and live.secrets.get(secret, version) != version
    ]
    steps = [
        f"{verb} {join_names(names)}."
        for action, verb in _VERB_BY_ACTION.items()
        if (names := _list_names_with_action(plan, action))
    ] or ["No service or task changes."]
    steps += [
        f"{service.name} stops before it starts again."
        for service in plan.services
        if (service.action, service.strategy) == ("update", "recreate")
    ]
    warnings = [capitalize_and_add_period(text) for text in plan.warnings]
    # Show the warning about an earlier rollback first, since it may make this one unnecessary.
    if plan.earlier_rollback:
        steps[:0], warnings = warnings[:1], warnings[1:]
    if (deploy := source.unswitched_deploy) and live:
        ending = "is cancelled" if deploy.can_cancel else "has rolled back"
        serving = format_release_name(live)
        steps.insert(0, f"Once {deploy.id} {ending}, {serving} serves without this rollback.")
    awaited = f"/{plan.awaited_deploy}" if plan.awaited_deploy else ""
    return ActionButton(
        name=f"Roll back to {format_release_name(target)}",
        path=f"/sources/{name}/rollback/{target.id}/{plan.release}{awaited}",
        expected=None,
        asks_reason=True,
        can_keep_secrets=bool(plan.secrets),
        can_restore_access=bool(plan.keeps_access),
        command=f"mill git rollback {name} --to {target.id}",
        submit_label=f"Roll back {name} to {format_release_name(target)}",
        changes=(*changes, *list_changed_settings(plan)),
        steps=(*steps, *warnings),
    )


def _list_names_with_action(plan: SourceRollbackPlanResponse, action: str) -> list[str]:
    return [
        *(service.name for service in plan.services if service.action == action),
        *(task.name for task in plan.tasks if task.action == action),
    ]


def _format_release(release: ReleaseRow) -> str:
    return f"{release.commit[:7]} {release.subject}"
