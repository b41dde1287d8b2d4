"""Stage 3 of admission: look up images, ports and certificates, which are outside the state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from reconciler.executor.leader.admission.declared_secrets import changed_route_secret_problems
from reconciler.executor.leader.admission.environments import environment_of_request
from reconciler.executor.leader.admission.image_resolver import (
    live_revision_image_digest,
    moved_tag_warnings,
)
from reconciler.executor.leader.admission.image_selection import SelectedImages, select_images
from reconciler.executor.leader.admission.kept_changes import with_rolled_back_secrets
from reconciler.executor.leader.admission.log_exports import list_log_export_warnings
from reconciler.executor.leader.admission.manifest_checks import (
    missing_certificate_warnings,
    raise_if_problems,
    route_auth_secret_problems,
    route_certificate_problems,
)
from reconciler.executor.leader.admission.production_host_warnings import production_host_warnings
from reconciler.executor.leader.admission.shared_forward_auth import shared_auth_service_warnings
from reconciler.executor.leader.admission.stage_types import (
    AdmissionDependencies,
    AuthorizedDeploy,
    ResolvedDeploy,
    SubmittedManifest,
)
from reconciler.executor.leader.admission.unchanged_builds import with_earlier_context
from reconciler.fsm.state import State
from reconciler.language.cache_control import list_shared_cache_warnings
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.access.plain_http import can_begin_redirects, with_recordable_plain_http
from reconciler.plan.cpu_origin import with_cpu_origin
from reconciler.plan.data.upgrades import find_kept_digests
from reconciler.plan.declared_secrets import with_declared_secret_versions
from reconciler.plan.diff import (
    MANUAL_OWNER,
    DesiredService,
    new_seccomp_profile_warning,
    with_default_seccomp_profile,
)
from reconciler.plan.probe_hosts import keep_restored_probe_host
from reconciler.plan.releases.image_rebuilds import UNPATCHED_IMAGE, predates_rebuild
from reconciler.plan.tasks import DesiredTask
from reconciler.plan.volumes import data_hidden_by_new_volume_warnings
from reconciler.plan.watch.planner import with_recordable_standby


async def resolve(
    deploy: AuthorizedDeploy,
    dependencies: AdmissionDependencies,
    built_digests: Mapping[str, str],
) -> ResolvedDeploy:
    """Choose each workload's image. Raises MillError (4xx) for an unusable image, port or route."""
    intent = deploy.intent
    state = deploy.state
    warnings = list(deploy.warnings)
    if intent.manifest is None:
        restarted = [desired.spec for desired in intent.services if desired.restart]
        warnings += await moved_tag_warnings(
            restarted, state, dependencies.resolve, dependencies.unseal, is_restart=True
        )
        if intent.origin.kind == "rollback":
            warnings += _list_undone_rebuilds([*intent.services, *intent.tasks], state)
        return ResolvedDeploy(intent, state, tuple(warnings), intent.services, intent.tasks)
    manifest = intent.manifest
    declared = intent.manifest.reading.manifest
    ingress_warnings = _check_ingress(manifest, deploy, dependencies)
    kept = find_kept_digests(intent.specs, state)
    selected = await select_images(manifest, deploy, dependencies, built_digests, kept)
    digests = selected.digests
    host_warnings, labels = production_host_warnings(
        manifest.production, declared, state, manifest.request, dependencies.unseal
    )
    warnings += host_warnings + _list_environment_warnings(manifest, state)
    warnings += selected.warnings + ingress_warnings
    running = dependencies.image_volumes.running_image_volumes(state)
    for spec in declared.services:
        directories = running.get(live_revision_image_digest(state, spec.name), ())
        warnings += data_hidden_by_new_volume_warnings(spec, directories, state)
    services = [_desire_service(spec, selected, state) for spec in declared.services]
    if manifest.request.owner == MANUAL_OWNER:
        services = [
            replace(item, spec=keep_restored_probe_host(item.spec, state.live_spec(item.spec.name)))
            for item in services
        ]
    services = with_declared_secret_versions(services, intent.secrets, state)
    services = [with_rolled_back_secrets(item, state, manifest.request) for item in services]
    tasks = [
        DesiredTask(
            _with_defaults(task, selected, state),
            digests[task.name],
            replaces_hotfix=task.name in selected.renewable,
        )
        for task in declared.tasks
    ]
    for workload in (*(item.spec for item in services), *(item.spec for item in tasks)):
        warnings += filter(None, [new_seccomp_profile_warning(workload, state)])
    warnings += list_log_export_warnings(declared, state)
    return ResolvedDeploy(
        intent.with_labels(labels),
        state,
        tuple(warnings),
        services,
        tasks,
        selected.looked_up,
        selected.promoted,
        frozenset(kept),
    )


def _list_undone_rebuilds(
    restored: Sequence[DesiredService | DesiredTask], state: State
) -> list[str]:
    return [
        f"{item.spec.name} returns to {UNPATCHED_IMAGE}"
        for item in restored
        if predates_rebuild(state, item.spec.name, item.digest)
    ]


def _desire_service(
    declared: ServiceSpec, selected: SelectedImages, state: State
) -> DesiredService:
    spec = _with_defaults(declared, selected, state)
    return DesiredService(
        spec,
        selected.digests[spec.name],
        takes_new_image=spec.name in selected.renewable,
        redirects_to_https=can_begin_redirects(declared, spec, state),
    )


def _with_defaults[Spec: Workload](spec: Spec, selected: SelectedImages, state: State) -> Spec:
    spec = with_earlier_context(spec, selected.earlier.get(spec.name))
    spec = with_recordable_plain_http(spec, state, selected.digests[spec.name])
    spec = with_default_seccomp_profile(spec, selected.digests[spec.name], state)
    return with_cpu_origin(with_recordable_standby(spec, state), state)


def _check_ingress(
    manifest: SubmittedManifest, deploy: AuthorizedDeploy, dependencies: AdmissionDependencies
) -> list[str]:
    """Raise for a port in use, or an unusable certificate or password list. Return warnings."""
    reading = manifest.reading
    state = deploy.state
    unseal = dependencies.unseal
    now_ms = dependencies.now_ms()
    warnings = list(dependencies.port_checker.check(reading.manifest.services, state))
    warnings += missing_certificate_warnings(reading, state)
    warnings += list_shared_cache_warnings(reading.manifest.services)
    if manifest.request.is_untrusted:
        return warnings
    cert_problems, cert_warnings = route_certificate_problems(reading, state, unseal, now_ms)
    auth_problems, auth_warnings = route_auth_secret_problems(reading, state, unseal)
    raise_if_problems(
        changed_route_secret_problems(reading, deploy.intent.secrets, state, unseal, now_ms)
        or [*cert_problems, *auth_problems]
    )
    return [*warnings, *cert_warnings, *auth_warnings]


def _list_environment_warnings(manifest: SubmittedManifest, state: State) -> list[str]:
    """Return what the rewrite for an environment has left as it was."""
    environment = environment_of_request(state, manifest.request)
    if environment is None:
        return []
    return list(shared_auth_service_warnings(manifest.reading.manifest, state, environment.name))
