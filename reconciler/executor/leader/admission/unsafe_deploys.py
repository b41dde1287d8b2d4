"""Refuse a deploy that separates a service from its data, unless `--allow-unsafe` names it.

Only manifests, commits and restarts are checked. Nobody can edit what a rollback or a restore
deploys, and a preview's data is disposable.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.leader.admission.change_requests import AnyDeployRequest, RestartRequest
from reconciler.executor.leader.admission.image_resolver import live_revision_image_digest
from reconciler.executor.leader.admission.stage_types import (
    AdmissionDependencies,
    DeployIntent,
    PlannedDeploy,
)
from reconciler.executor.leader.image_volumes import find_uncovered_volumes, list_data_directories
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.images import find_workloads_without_image
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.misleading_settings import list_hidden_variables
from reconciler.language.spec import Workload
from reconciler.plan.data.unsafe_changes import (
    Replacement,
    UnsafeChange,
    describe_changes,
    find_detached_volumes,
    find_postgres_upgrades,
    list_abandoned_volumes,
    list_replacements,
)
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases.obstacle_effects import build_obstacle_rows
from reconciler.plan.releases.obstacles import format_allow_unsafe, make_unsafe_obstacle
from reconciler.plan.releases.status import find_live_commit


class UnsafeDeployError(Unprocessable):
    """The deploy would separate a service from its data (422)."""

    problem_type = "unsafe-deploy"


async def review_unsafe_changes(
    planned: PlannedDeploy,
    request: AnyDeployRequest,
    dependencies: AdmissionDependencies,
    *,
    is_dry_run: bool,
) -> PlannedDeploy:
    """Raise UnsafeDeployError for the unsafe changes of a manual deploy, or show them in its plan.

    Those of a commit become its `obstacles`, so that its source holds it.
    """
    if not isinstance(request, DeployRequest | RestartRequest):
        return planned
    state = planned.state
    repaired = _list_repaired_workloads(state, request.origin)
    diffs = [
        diff
        for diff in planned.plan.diffs
        if diff.service not in repaired and not (diff.spec and diff.spec.preview_alias)
    ]
    changes = [
        *_find_takeovers(planned.intent),
        *find_detached_volumes(diffs, state),
        *find_postgres_upgrades(diffs, state),
        *_find_hidden_variables(planned.intent),
    ]
    if isinstance(request, DeployRequest):
        uncovered, planned = await _review_images(planned, diffs, request, dependencies)
        changes += uncovered
    replaced = list_replacements([diff for diff in diffs if not diff.keeps_containers])
    changes += await dependencies.find_unsaved_databases(replaced, state)
    changes = [change for change in changes if change.workload.preview_alias is None]
    refused = [item for item in changes if not _is_allowed(item.workload, request.allow_unsafe)]
    planned = _add_warnings(planned, [item.danger for item in changes if item not in refused])
    if not refused:
        return planned
    names = [change.workload.name for change in refused]
    obstacle = make_unsafe_obstacle(describe_changes(refused), names)
    if request.origin.kind == "git":
        return replace(planned, obstacles=(obstacle,))
    options = format_allow_unsafe([*request.allow_unsafe, *obstacle.workloads])
    if not is_dry_run:
        raise UnsafeDeployError(
            f"the deploy is refused: {obstacle.text}",
            hint="deploy that change to the manifest. Or, to deploy the manifest as it is, and "
            f"accept that loss, repeat the command with {options}",
        )
    planned = _add_warnings(planned, [f"this deploy is refused without {options}: {obstacle.text}"])
    rows = build_obstacle_rows([obstacle])
    plan = replace(planned.plan, view=replace(planned.plan.view, obstacles=rows))
    return replace(planned, plan=plan)


def _list_repaired_workloads(state: State, origin: DeployTrigger) -> Collection[str]:
    """Return the workloads whose lost image a source builds again from its running commit."""
    source = state.sources.get(origin.source) if origin.kind == "git" else None
    if source is None or source.redeploy_index or find_live_commit(state, source) != origin.commit:
        return ()
    return find_workloads_without_image(state, source.name).keys()


async def _review_images(
    planned: PlannedDeploy,
    diffs: Sequence[ServiceDiff],
    request: DeployRequest,
    dependencies: AdmissionDependencies,
) -> tuple[list[UnsafeChange], PlannedDeploy]:
    """Return the uncovered `VOLUME` directories that a deploy introduces, and its plan with the
    checks for the images that cannot be read yet.
    """
    state = planned.state
    unseal = None if request.is_untrusted else dependencies.unseal
    read = partial(dependencies.image_volumes.volumes_by_service, state=state, unseal=unseal)
    images = [
        (diff.spec, diff.digest) for diff in diffs if diff.spec and diff.action != "unchanged"
    ]
    declared = await read(images)
    doubtful = [
        spec
        for spec, _ in images
        if spec.name not in declared or list_data_directories(spec, declared[spec.name])
    ]
    running = {spec.name: old for spec in doubtful if (old := state.live_spec(spec.name))}
    declared_before = await read(
        [(old, live_revision_image_digest(state, name)) for name, old in running.items()]
    )
    changes: list[UnsafeChange] = []
    checks = {}
    for spec in doubtful:
        directories = declared.get(spec.name)
        tolerated = []
        if old := running.get(spec.name):
            # If the old image is unknown, the service may already run with these directories.
            before = declared_before.get(spec.name, directories)
            if before is None:
                continue
            tolerated = list_data_directories(old, before)
            # The refusal of a dropped volume has the better advice for its directory.
            dropped = list_abandoned_volumes(Replacement(old, spec), diffs, state)
            tolerated += [volume.path for volume in dropped]
        if directories is not None:
            changes += find_uncovered_volumes(spec, directories, tolerated, state)
        elif not _is_allowed(spec, request.allow_unsafe):
            checks[spec.name] = tuple(tolerated)
    checked = tuple(
        replace(change, tolerated_image_volumes=checks.get(change.service))
        for change in planned.plan.changes
    )
    return changes, replace(planned, plan=replace(planned.plan, changes=checked))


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


def _add_warnings(planned: PlannedDeploy, texts: Sequence[str]) -> PlannedDeploy:
    plan = planned.plan
    texts = list(dict.fromkeys(texts))
    view = replace(plan.view, warnings=(*texts, *plan.view.warnings))
    return replace(planned, plan=replace(plan, warnings=(*texts, *plan.warnings), view=view))
