"""Stage 3 of admission: look up images, ports and certificates, which are outside the state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from reconciler.errors import Unavailable
from reconciler.executor.leader.admission.declared_secrets import changed_route_secret_problems
from reconciler.executor.leader.admission.environments import (
    environment_of_request,
    omitted_from_environment_warnings,
)
from reconciler.executor.leader.admission.image_promotion import find_promoted_images
from reconciler.executor.leader.admission.image_resolver import (
    UnsealSecret,
    live_revision_image_digest,
    moved_tag_warnings,
    resolve_images,
)
from reconciler.executor.leader.admission.kept_changes import (
    find_kept_changes,
    with_rolled_back_secrets,
)
from reconciler.executor.leader.admission.log_exports import list_log_export_warnings
from reconciler.executor.leader.admission.manifest_checks import (
    missing_certificate_warnings,
    raise_if_problems,
    route_auth_secret_problems,
    route_certificate_problems,
    unresolved_image_problems,
)
from reconciler.executor.leader.admission.production_host_warnings import production_host_warnings
from reconciler.executor.leader.admission.rebuild_decisions import (
    choose_images_to_rebuild_or_reuse,
    may_reuse_image,
    outdated_image_reuse_warnings,
)
from reconciler.executor.leader.admission.shared_forward_auth import shared_auth_service_warnings
from reconciler.executor.leader.admission.stage_types import (
    AdmissionDependencies,
    AuthorizedDeploy,
    ResolvedDeploy,
    SubmittedManifest,
)
from reconciler.executor.leader.admission.unchanged_builds import (
    ContextComparer,
    find_unchanged_builds,
    with_earlier_context,
)
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from reconciler.language.cache_control import list_shared_cache_warnings
from reconciler.language.spec import Workload
from reconciler.plan.cpu_origin import with_cpu_origin
from reconciler.plan.declared_secrets import (
    images_to_rebuild_for_changed_secrets,
    with_declared_secret_versions,
)
from reconciler.plan.diff import (
    DesiredService,
    new_seccomp_profile_warning,
    with_default_seccomp_profile,
)
from reconciler.plan.releases.image_rebuilds import predates_rebuild
from reconciler.plan.releases.same_code import describe_unpatched
from reconciler.plan.releases.versions import WorkloadVersion
from reconciler.plan.tasks import DesiredTask
from reconciler.plan.upgrades import find_kept_digests
from reconciler.plan.volumes import data_hidden_by_new_volume_warnings, unpersisted_data_warnings

_Spec = TypeVar("_Spec", bound=Workload)


async def resolve(
    deploy: AuthorizedDeploy,
    dependencies: AdmissionDependencies,
    built_digests: Mapping[str, str],
    *,
    inspect_images: bool,
) -> ResolvedDeploy:
    """Choose each workload's image. Raises a MillError (4xx) for an unusable image, port or route.

    With `inspect_images`, also read the `VOLUME` declarations of images that do not run yet.
    """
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
    unseal = None if manifest.request.is_untrusted else dependencies.unseal
    ingress_warnings = _check_ingress(manifest, deploy, dependencies)
    kept = find_kept_digests(intent.specs, state)
    digests, image_warnings, looked_up, promoted, earlier, renewable = await _choose_images(
        manifest, deploy, dependencies, built_digests, kept
    )
    images = dependencies.image_volumes
    volumes = await images.volumes_by_service(
        declared.services, digests, state, unseal, read=inspect_images
    )
    warnings += _list_rewriting_warnings(manifest, state, dependencies.unseal)
    warnings += image_warnings + ingress_warnings
    for spec in declared.services:
        warnings += unpersisted_data_warnings(spec, volumes.get(spec.name, ()), state)
    running = images.running_image_volumes(state)
    for spec in declared.services:
        directories = running.get(live_revision_image_digest(state, spec.name), ())
        warnings += data_hidden_by_new_volume_warnings(spec, directories, state)
    services = [
        DesiredService(
            _with_defaults(spec, digests, earlier, state),
            digests[spec.name],
            takes_new_image=spec.name in renewable,
        )
        for spec in declared.services
    ]
    services = with_declared_secret_versions(services, intent.secrets, state)
    services = [with_rolled_back_secrets(item, state, manifest.request) for item in services]
    tasks = [
        DesiredTask(
            _with_defaults(task, digests, earlier, state),
            digests[task.name],
            replaces_hotfix=task.name in renewable,
        )
        for task in declared.tasks
    ]
    for workload in (*(item.spec for item in services), *(item.spec for item in tasks)):
        warnings += filter(None, [new_seccomp_profile_warning(workload, state)])
    warnings += list_log_export_warnings(declared, state)
    return ResolvedDeploy(
        intent, state, tuple(warnings), services, tasks, looked_up, promoted, frozenset(kept)
    )


def _list_undone_rebuilds(
    restored: Sequence[DesiredService | DesiredTask], state: State
) -> list[str]:
    return [
        f"{item.spec.name} returns to an image that predates its rebuild with --no-cache, and "
        "may lack a patch or have an old build secret"
        for item in restored
        if predates_rebuild(state, item.spec.name, item.digest)
    ]


def _with_defaults(
    spec: _Spec, digests: Mapping[str, str], earlier: Mapping[str, WorkloadVersion], state: State
) -> _Spec:
    spec = with_earlier_context(spec, earlier.get(spec.name))
    return with_cpu_origin(with_default_seccomp_profile(spec, digests[spec.name], state), state)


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


class _ChosenImages(NamedTuple):
    digests: dict[str, str]
    warnings: list[str]
    looked_up: frozenset[str]
    promoted: frozenset[str]
    earlier: dict[str, WorkloadVersion]
    """For a manual deploy, the version whose image each workload keeps."""
    renewable: set[str]


async def _choose_images(
    manifest: SubmittedManifest,
    deploy: AuthorizedDeploy,
    dependencies: AdmissionDependencies,
    built_digests: Mapping[str, str],
    kept_digests: Mapping[str, str],
) -> _ChosenImages:
    """Return the image digest of each workload, and warnings."""
    specs = deploy.intent.specs
    state = deploy.state
    request = manifest.request
    lookup = dependencies.resolve
    unseal = dependencies.unseal
    origin = request.origin
    comparer = ContextComparer(state, request, dependencies)
    promoted = await find_promoted_images(specs, state, request, comparer)
    unpromoted = [spec for spec in specs if spec.name not in promoted.digests]
    resolved = await resolve_images(
        unpromoted,
        state,
        lookup,
        None if request.is_untrusted else unseal,
        is_commit=origin.kind == "git",
        kept_digests=kept_digests,
    )
    rebuilt = images_to_rebuild_for_changed_secrets(unpromoted, deploy.intent.secrets)
    comparable = [spec for spec in specs if spec.name not in rebuilt]
    kept = await find_kept_changes(comparable, promoted.digests, state, request, comparer)
    may_reuse = partial(may_reuse_image, state, request)
    decided = {*promoted.digests, *rebuilt, *kept.overridden, *kept.reverted}
    unchanged = await find_unchanged_builds(specs, decided, state, request, comparer, may_reuse)
    refused = [
        spec.name for spec in unpromoted if not may_reuse(spec, resolved.digests.get(spec.name, ""))
    ]
    digests = (
        resolved.digests
        | dict.fromkeys(refused, "")
        | promoted.digests
        | {name: version.digest for name, version in unchanged.items()}
        | choose_images_to_rebuild_or_reuse(unpromoted, state, origin)
        | rebuilt
        | {spec.name: built_digests[spec.image] for spec in specs if spec.image in built_digests}
        | kept.overridden
        | kept.reverted
    )
    # A commit keeps its own image names, by which the next stage finds the images.
    earlier = {
        name: version
        for name, version in unchanged.items()
        if origin.kind != "git" and version.digest == digests[name]
    }
    warnings = [*promoted.list_warnings(kept.overridden, kept.reverted), *resolved.warnings]
    warnings += [
        describe_unpatched(state, name)
        for name, digest in kept.overridden.items()
        if origin.no_cache or promoted.digests.get(name, digest) != digest
    ]
    if request.is_untrusted:
        for failure in resolved.unresolved:
            digests.setdefault(failure.service, "")
            warnings.append(f"cannot resolve image {failure.image}: {failure.reason}")
        return _ChosenImages(
            digests,
            warnings,
            resolved.looked_up,
            frozenset(promoted.digests),
            earlier,
            kept.renewable,
        )
    unresolved = resolved.unresolved
    if origin.kind == "git" and unresolved and not any(image.is_final for image in unresolved):
        # Nothing is wrong with the commit, so its source waits instead of failing.
        first = unresolved[0]
        raise Unavailable(f"cannot resolve image {first.image}: {first.reason}", hint=first.hint)
    raise_if_problems(unresolved_image_problems(manifest.reading, resolved.unresolved))
    if origin.kind == "manual":
        warnings += await moved_tag_warnings(
            specs, state, lookup, unseal, kept_digests=kept_digests
        )
    reused = [spec for spec in specs if spec.image not in built_digests]
    running = {name: workload_image_and_digest(state, name)[1] for name in kept.overridden}
    warnings += await outdated_image_reuse_warnings(
        reused, digests | running, state, origin, lookup, unseal, promoted.digests, kept.overridden
    )
    return _ChosenImages(
        digests, warnings, resolved.looked_up, frozenset(promoted.digests), earlier, kept.renewable
    )


def _list_rewriting_warnings(
    manifest: SubmittedManifest, state: State, unseal: UnsealSecret
) -> list[str]:
    """Return what the rewrite for a preview or an environment has omitted or left as it was."""
    request = manifest.request
    original = manifest.production
    rewritten = manifest.reading.manifest
    warnings = production_host_warnings(original, rewritten, state, request, unseal)
    if environment := environment_of_request(state, request):
        warnings += omitted_from_environment_warnings(original, state, environment)
        warnings += shared_auth_service_warnings(rewritten, state, environment.name)
    return warnings
