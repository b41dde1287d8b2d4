"""Stage 1 of admission: turn a request of any kind into a DeployIntent."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple, assert_never

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.leader.admission.authorization import check_manifest_in_caller_project
from reconciler.executor.leader.admission.change_requests import (
    AnyDeployRequest,
    DataRollbackRequest,
    RemovalRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.data_rollbacks import read_data_rollback
from reconciler.executor.leader.admission.declared_secrets import (
    describe_release_inputs,
    plan_declared_secrets,
)
from reconciler.executor.leader.admission.environments import (
    check_manual_deploy_includes_all_routed_services,
    environment_of_request,
)
from reconciler.executor.leader.admission.git_reference_values import resolve_git_references
from reconciler.executor.leader.admission.hotfix_variables import find_hotfix_variables
from reconciler.executor.leader.admission.log_exports import (
    check_log_export_removable,
    qualify_log_export_name,
)
from reconciler.executor.leader.admission.manifest_checks import raise_if_problems
from reconciler.executor.leader.admission.projects import check_project
from reconciler.executor.leader.admission.renamed_stacks import list_rename_warnings
from reconciler.executor.leader.admission.rollbacks import (
    read_service_rollback,
    read_source_rollback,
    require_live_service,
)
from reconciler.executor.leader.admission.shared_forward_auth import share_production_auth_services
from reconciler.executor.leader.admission.source_protection import is_protected
from reconciler.executor.leader.admission.stack_identity import build_stack_record, list_takeovers
from reconciler.executor.leader.admission.stage_types import (
    AdmissionDependencies,
    DeployIntent,
    SubmittedManifest,
)
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Service, Task
from reconciler.language.environment import rewrite_for_environment
from reconciler.language.misleading_settings import warn_about_misleading_settings
from reconciler.language.preview_rewriting import rewrite_for_preview
from reconciler.language.project_rewriting import project_build_secret_problems, rewrite_for_project
from reconciler.language.read import ManifestReadResult
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS
from reconciler.language.spec import LOG_EXPORT_PREFIX
from reconciler.plan.declared_secrets import keep_rolled_back_secrets_out
from reconciler.plan.deploy_plan import dependents_of_removed_services
from reconciler.plan.diff import MANUAL_OWNER, DesiredService, latest_secret_versions
from reconciler.plan.preview_names import NameClaim, find_previews_in_the_way
from reconciler.plan.releases.running import find_declared_spec

MAX_DEPENDENCIES_IN_ERROR = 5
"""The maximum number of blocking dependencies listed in an error."""


async def read(
    request: AnyDeployRequest, state: State, dependencies: AdmissionDependencies
) -> DeployIntent:
    """Return what a request wants to run. Raises a MillError (4xx) if the request is invalid."""
    match request:
        case DeployRequest():
            return await _read_manifest(request, state, dependencies)
        case ScaleRequest():
            return _read_scale(request, state)
        case RestartRequest():
            return _read_restart(request, state)
        case RollbackRequest():
            return read_service_rollback(request, state)
        case DataRollbackRequest():
            return read_data_rollback(request, state)
        case SourceRollbackRequest():
            return read_source_rollback(request, state)
        case RemovalRequest():
            return _read_removal(request, state)
        case _:
            assert_never(request)


async def parse_manifest(
    request: DeployRequest, dependencies: AdmissionDependencies
) -> ManifestReadResult:
    """Parse a request's manifest, valid or not. The result is cached."""
    return await dependencies.parser_pool.parse_manifest(
        request.files, request.variables, request.origin.source or request.origin.token
    )


async def find_previews_to_evict(
    request: AnyDeployRequest, state: State, dependencies: AdmissionDependencies
) -> dict[str, NameClaim]:
    """Return the previews that have a name which the request needs, each with that name."""
    if not state.preview_sources:
        return {}
    if not isinstance(request, DeployRequest):
        return find_previews_in_the_way((await read(request, state, dependencies)).specs, (), state)
    reading = (await parse_and_rename(request, state, dependencies)).reading
    secrets = [block.name for block in reading.secrets]
    return find_previews_in_the_way(reading.specs_in_source_order(), secrets, state)


class RenamedManifest(NamedTuple):
    """A manifest as written, with its project's names, and with the cluster's names."""

    request: DeployRequest
    original: ManifestReadResult
    production: ManifestReadResult
    reading: ManifestReadResult
    warnings: Sequence[str]


async def parse_and_rename(
    sent: DeployRequest, state: State, dependencies: AdmissionDependencies
) -> RenamedManifest:
    """Parse a request's manifest, and give it the cluster's names. Raises MillError if invalid."""
    original = await parse_manifest(sent, dependencies)
    inherited = find_hotfix_variables(original, state, sent)
    if inherited.values:
        sent = replace(sent, variables=inherited.values | sent.variables)
        original = await parse_manifest(sent, dependencies)
    request, warnings = resolve_git_references(original, state, sent)
    warnings += inherited.warnings
    if original.git_references:
        original = await parse_manifest(request, dependencies)
    original.require_valid()
    check_manifest_in_caller_project(original, request)
    production = await _rename_for_project(original, state, request)
    reading = await _rename_for_environment_or_preview(production, state, request)
    return RenamedManifest(request, original, production, reading, warnings)


async def _read_manifest(
    sent: DeployRequest, state: State, dependencies: AdmissionDependencies
) -> DeployIntent:
    request, original, production, reading, warnings = await parse_and_rename(
        sent, state, dependencies
    )
    stack = build_stack_record(reading, request)
    specs = reading.specs_in_source_order()
    takeovers = list_takeovers(stack, specs, state, request) if request.preview is None else ()
    # This must precede the secrets, which would be generated under their new names.
    project_warnings = check_project(original, reading, stack, state, request)
    unseal = dependencies.unseal
    secrets = plan_declared_secrets(reading, state, request, unseal, dependencies.sealer)
    project_warnings += list_rename_warnings(stack, secrets, state, request)
    takeover_warnings = (item.describe() for item in takeovers if not item.refused)
    inputs = describe_release_inputs(reading, state, sent, unseal)
    generated = {name for name, secret in state.secrets.items() if secret.generated}
    setting_warnings = warn_about_misleading_settings(original, generated)
    return DeployIntent(
        request.origin,
        SubmittedManifest(request, reading, production.manifest, stack, takeovers, inputs),
        secrets=secrets,
        warnings=(*takeover_warnings, *project_warnings, *warnings, *setting_warnings),
    )


async def _rename_for_project(
    original: ManifestReadResult, state: State, request: DeployRequest
) -> ManifestReadResult:
    project = original.project.name
    if not project:
        return original
    raise_if_problems(project_build_secret_problems(original))
    # Rewrites run in a thread: in unusual text, replacing hosts takes seconds.
    rewritten = await asyncio.to_thread(rewrite_for_project, original)
    return share_production_auth_services(original.manifest, rewritten, state, request, project)


async def _rename_for_environment_or_preview(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> ManifestReadResult:
    if environment := environment_of_request(state, request):
        rewritten, problems = await asyncio.to_thread(rewrite_for_environment, reading, environment)
        raise_if_problems(problems)
        reading = share_production_auth_services(
            reading.manifest, rewritten, state, request, environment.name
        )
        if request.environment_source:
            check_manual_deploy_includes_all_routed_services(reading.manifest, state, environment)
    if request.preview is not None:
        reading, problems, _ = await asyncio.to_thread(
            rewrite_for_preview, reading, request.preview
        )
        raise_if_problems(problems)
    return reading


def _read_scale(request: ScaleRequest, state: State) -> DeployIntent:
    replicas = request.replicas
    if not 0 <= replicas <= MAX_REPLICAS:
        raise Unprocessable(
            f"cannot scale {request.name} to {replicas} replicas",
            hint=f"use a replica count from 0 to {MAX_REPLICAS}",
        )
    service, live, spec = require_live_service(state, request.name)
    if spec.per_node:
        raise Unprocessable(
            f"cannot scale {spec.name}: it runs one replica on every node",
            hint="replace `per_node` with `replicas` in the manifest and deploy it",
        )
    if spec.forbids_concurrent_containers and replicas > 1:
        why = "is a singleton" if spec.singleton else "stores data in a volume"
        raise Unprocessable(
            f"{spec.name} {why}, so it cannot have more than one replica",
            hint=f"run: mill scale {spec.name}=1, or {spec.name}=0 to stop it",
        )
    if spec.hostname and replicas > 1:
        raise Unprocessable(
            f"{spec.name} has the fixed hostname {spec.hostname}, so it cannot "
            "have more than one replica",
            hint="remove `hostname` from the manifest, so that each replica gets its own",
        )
    desired = DesiredService(replace(spec, replicas=replicas), live.digest)
    declared = find_declared_spec(state, service)
    if declared and declared.replicas == replicas:
        return DeployIntent(request.origin, services=[desired])
    release = f"release of {service.owner} that changes {spec.name}"
    if service.owner == MANUAL_OWNER:
        release = f"release of {spec.name} by mill deploy"
    warning = f"the next {release} undoes this, unless its manifest has replicas = {replicas}"
    return DeployIntent(request.origin, services=[desired], warnings=(warning,))


def _read_restart(request: RestartRequest, state: State) -> DeployIntent:
    services = []
    for name in request.names:
        _, live, spec = require_live_service(state, name)
        pins = keep_rolled_back_secrets_out(state, name, latest_secret_versions(spec, state))
        services.append(DesiredService(spec, live.digest, pins, restart=True))
    return DeployIntent(request.origin, services=services)


def _read_removal(request: RemovalRequest, state: State) -> DeployIntent:
    """Raise Conflict if another workload depends on a name, or a source would recreate it."""
    names = [qualify_log_export_name(name, state) for name in request.names]
    for name in names:
        alarm = state.alarms.get(name)
        if name.startswith(LOG_EXPORT_PREFIX):
            check_log_export_removable(name, state, request.scopes)
        elif alarm is None:
            _check_removable(state.tasks.get(name) or require_live_service(state, name)[0], state)
        elif alarm.owner != MANUAL_OWNER:
            raise Conflict(
                f"cannot delete alarm {name}: it is managed by source {alarm.owner}",
                hint="remove it from the repository",
            )
    dependencies = dependents_of_removed_services(set(names), state)
    if dependencies:
        raise Conflict(
            "; ".join(
                f"{name} depends on {other}"
                for name, other in dependencies[:MAX_DEPENDENCIES_IN_ERROR]
            ),
            hint="delete both, or remove the dependency and deploy that change first",
        )
    return DeployIntent(request.origin, remove=names)


def _check_removable(workload: Service | Task, state: State) -> None:
    if workload.owner == MANUAL_OWNER:
        return
    name = workload.name
    hint = "remove it from the repository"
    if isinstance(workload, Service):
        user = "an admin can run" if is_protected(state.sources.get(workload.owner)) else "run"
        hint += f"; to stop it until then, {user}: mill scale {name}=0"
    elif state.task_specs[workload.spec_hash].schedule:
        hint += f"; to stop it until then, run: mill tasks {name} --pause"
    raise Conflict(
        f"cannot delete {name}: it is managed by source {workload.owner}, which would recreate it",
        hint=hint,
    )
