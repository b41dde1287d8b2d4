"""Refuse a deploy that separates a service from its data, unless `--allow-unsafe` names it.

Only manifests, commits and restarts are checked. Nobody can edit what a rollback or a restore
deploys, and a preview's data is disposable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.leader.admission.change_requests import AnyDeployRequest, RestartRequest
from reconciler.executor.leader.admission.stage_types import DeployIntent, PlannedDeploy
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state_records import Obstacle
from reconciler.language.misleading_settings import list_hidden_variables
from reconciler.language.spec import Workload
from reconciler.plan.releases.obstacle_effects import build_obstacle_rows
from reconciler.plan.releases.obstacles import format_allow_unsafe, make_unsafe_obstacle
from reconciler.plan.unsafe_changes import (
    UnsafeChange,
    find_detached_volumes,
    find_postgres_upgrades,
)


class UnsafeDeployError(Unprocessable):
    """The deploy would separate a service from its data (422)."""

    problem_type = "unsafe-deploy"


async def review_unsafe_changes(
    planned: PlannedDeploy, request: AnyDeployRequest, *, is_dry_run: bool
) -> PlannedDeploy:
    """Raise UnsafeDeployError for the unsafe changes of a manual deploy, or show them in its plan.

    Those of a commit become its `obstacles`, so that its source holds it.
    """
    if not isinstance(request, DeployRequest | RestartRequest):
        return planned
    changes = [
        *_find_takeovers(planned.intent),
        *find_detached_volumes(planned.plan.diffs, planned.state),
        *find_postgres_upgrades(planned.plan.diffs, planned.state),
        *_find_hidden_variables(planned.intent),
    ]
    changes = [change for change in changes if change.workload.preview_alias is None]
    refused = [item for item in changes if not _is_allowed(item.workload, request.allow_unsafe)]
    planned = _add_warnings(planned, [item.danger for item in changes if item not in refused])
    if not refused:
        return planned
    obstacle = _make_obstacle(refused)
    if request.origin.kind == "git":
        return replace(planned, obstacles=(obstacle,))
    options = format_allow_unsafe([*request.allow_unsafe, *obstacle.workloads])
    if not is_dry_run:
        raise UnsafeDeployError(
            f"the deploy is refused: {obstacle.text}",
            hint=f"deploy that change to the manifest, or else repeat the command with {options}",
        )
    planned = _add_warnings(planned, [f"this deploy is refused without {options}: {obstacle.text}"])
    rows = build_obstacle_rows([obstacle])
    plan = replace(planned.plan, view=replace(planned.plan.view, obstacles=rows))
    return replace(planned, plan=plan)


def _find_takeovers(intent: DeployIntent) -> Iterator[UnsafeChange]:
    """Yield each running service that another stack's manifest would take over."""
    specs = {spec.name: spec for spec in intent.specs}
    for takeover in intent.manifest.takeovers if intent.manifest else ():
        for name in takeover.refused:
            yield UnsafeChange(specs[name], takeover.danger, f"To run both, {takeover.advice}")


def _find_hidden_variables(intent: DeployIntent) -> Iterator[UnsafeChange]:
    """Yield each variable of an `env_file`, such as an encryption key, that a new secret hides."""
    new_secrets = {item.name for item in intent.secrets.changes if item.is_new_generated_value}
    if intent.manifest is None or not new_secrets:
        return
    for spec, key, secret in list_hidden_variables(intent.manifest.reading):
        if secret in new_secrets:
            yield UnsafeChange(
                spec,
                f"{spec.name} gets a newly generated value for {key}, which hides the value in "
                "`env_file`",
                f"To keep that value, remove {key} from `env`. Otherwise, remove it from the file",
            )


def _is_allowed(workload: Workload, allowed: Sequence[str]) -> bool:
    return workload.name in allowed or workload.name_in_manifest in allowed


def _make_obstacle(changes: Sequence[UnsafeChange]) -> Obstacle:
    """Return one obstacle for all changes, so that no message omits what its command allows."""
    text = ". ".join(dict.fromkeys(change.describe() for change in changes))
    return make_unsafe_obstacle(text, [change.workload.name for change in changes])


def _add_warnings(planned: PlannedDeploy, texts: Sequence[str]) -> PlannedDeploy:
    plan = planned.plan
    texts = list(dict.fromkeys(texts))
    view = replace(plan.view, warnings=(*texts, *plan.view.warnings))
    return replace(planned, plan=replace(plan, warnings=(*texts, *plan.warnings), view=view))
