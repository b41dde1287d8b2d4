"""Turn a deploy request into a StartDeploy command, or reject it with a reason.

Nothing is written here. Everything that can be checked early is: syntax, references, images,
ownership, routes and capacity. If the state changes between planning and proposing, the state
machine rejects the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.admission.authorization import (
    SECRET_REGISTRIES_FORMAT,
    check_manifest_in_caller_project,
    check_manifest_within_caller_scope,
    find_unauthorized_alarm_blocks,
    find_uses_of_internal_secrets,
    find_violations_of_source_limits,
    registry_host,
)
from reconciler.executor.leader.admission.declared_secrets import (
    changed_route_secret_problems,
    describe_release_inputs,
    plan_declared_secrets,
)
from reconciler.executor.leader.admission.environment_adoption import check_adopted_resources
from reconciler.executor.leader.admission.environments import (
    check_manual_deploy_includes_all_routed_services,
    environment_collision_problems,
    environment_of_request,
    foreign_secret_problems,
    omitted_from_environment_warnings,
)
from reconciler.executor.leader.admission.git_commit_safety_checks import (
    check_git_commit_is_deployable,
    list_rolled_back_parts_of_request,
    record_spec_hash_from_git,
)
from reconciler.executor.leader.admission.git_reference_values import resolve_git_references
from reconciler.executor.leader.admission.image_promotion import find_promoted_images
from reconciler.executor.leader.admission.image_resolver import (
    ImageVolumeCache,
    ResolveDigest,
    UnsealSecret,
    live_revision_image_digest,
    moved_tag_warnings,
    resolve_images,
)
from reconciler.executor.leader.admission.log_exports import (
    check_log_export_changes,
    check_log_export_removable,
    find_invalid_log_exports,
    list_log_export_warnings,
    qualify_log_export_name,
)
from reconciler.executor.leader.admission.manifest_checks import (
    HostPortChecker,
    check_build_contexts_uploaded,
    check_privileged_host_access_allowed,
    manifest_reference_problems,
    missing_build_context_problems,
    missing_certificate_warnings,
    raise_if_problems,
    route_auth_secret_problems,
    route_certificate_problems,
    unresolved_image_problems,
)
from reconciler.executor.leader.admission.production_host_warnings import production_host_warnings
from reconciler.executor.leader.admission.projects import check_project
from reconciler.executor.leader.admission.rebuild_decisions import (
    check_nodes_support_build_options,
    choose_images_to_rebuild_or_reuse,
    outdated_image_reuse_warnings,
)
from reconciler.executor.leader.admission.release_gate_validation import (
    find_image_updates_conflicting_with_check_gates,
)
from reconciler.executor.leader.admission.shared_forward_auth import (
    share_production_auth_services,
    shared_auth_service_warnings,
)
from reconciler.executor.leader.admission.stack_identity import (
    build_stack_record,
    stack_record_to_store,
    takeover_warnings,
)
from reconciler.executor.leader.admission.tag_source_validation import (
    find_image_updates_conflicting_with_tag_source,
)
from reconciler.executor.requests import DEFAULT_PULL_BUDGET_MS, MAX_KEY_CHARS, DeployRequest
from reconciler.fsm.apply_deploys import CONCURRENT_DEPLOYS_FORMAT, RETAINED_REVISIONS
from reconciler.fsm.apply_helpers import add_running_deploy
from reconciler.fsm.codec import MAX_COMMAND_BYTES, LogEntry, encode_log_entry
from reconciler.fsm.commands import BindSecretToRegistries, SpecKind, StartDeploy, StoreSpec
from reconciler.fsm.declared_secrets import state_with_secret_changes
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.secret_encryption import SecretEncryptor
from reconciler.fsm.source_deploy_holds import HOLDS_FORMAT, describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployTrigger,
    ReleaseInputs,
    Revision,
    Service,
    ServiceChange,
    SourceDeployHold,
    Task,
)
from reconciler.language.environment import rewrite_for_environment
from reconciler.language.preview_rewriting import rewrite_for_preview
from reconciler.language.project_rewriting import project_build_secret_problems, rewrite_for_project
from reconciler.language.read import ManifestReadResult, required_data_format
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS
from reconciler.language.spec import (
    LOG_EXPORT_PREFIX,
    Manifest,
    ServiceSpec,
    TaskSpec,
    Workload,
    encode_canonical_spec,
)
from reconciler.plan.capacity import check_preview_limits
from reconciler.plan.cpu_origin import with_cpu_origin
from reconciler.plan.declared_secrets import (
    add_secrets_to_plan,
    images_to_rebuild_for_changed_secrets,
    plan_secret_rollback,
    secret_versions_for_service_rollback,
    with_declared_secret_versions,
)
from reconciler.plan.deploy_plan import (
    DeployPlan,
    dependents_of_removed_services,
    find_dangling_references,
    make_deploy_plan,
)
from reconciler.plan.diff import (
    MANUAL_OWNER,
    DesiredService,
    ServiceDiff,
    latest_secret_versions,
    new_seccomp_profile_warning,
    services_to_prune,
    with_default_seccomp_profile,
)
from reconciler.plan.git_commit_annotations import add_git_commits_to_plan
from reconciler.plan.plan_json import PlanView
from reconciler.plan.releases.changes import add_release_to_plan
from reconciler.plan.releases.history import RELEASES_FORMAT, find_release_history
from reconciler.plan.releases.retention import with_retained_revisions
from reconciler.plan.releases.rollback_targets import (
    check_live_release,
    find_service_rollback_target,
    normalize_for_comparison,
)
from reconciler.plan.releases.rolled_back import keep_rolled_back_secrets_out
from reconciler.plan.releases.running import find_commit_of_revision
from reconciler.plan.resource_reservations import (
    DeployResourceClaims,
    compute_deploy_resource_claims,
    is_preview_workload,
    overcommitted_nodes,
    resource_claims_for_reverting_deploy,
)
from reconciler.plan.rollback import plan_commit_rollback
from reconciler.plan.rollout_strategy import old_allocs_kept_for_revert
from reconciler.plan.tasks import DesiredTask, TaskDiff
from reconciler.plan.volumes import data_hidden_by_new_volume_warnings, unpersisted_data_warnings
from reconciler.util.clock import RealClock
from reconciler.versioned_structs import DataFormatRequirement

if TYPE_CHECKING:
    from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool

ROLLBACK_TARGET_FORMAT = 2
"""The first format version with `Change.way_back`."""
_SHORT_DIGEST_CHARS = 12
"""The length of a digest as shown to users."""

BATCHES_FORMAT = 3
"""The first format version in which old allocations can stop before a deploy commits."""

SPEC_PART_BYTES = 240 * 1024
"""The chunk size of a spec in the log. It stays under 256 KiB including the command's overhead."""

TASKS_FORMAT, ALARMS_FORMAT, LOG_EXPORTS_FORMAT = 3, 5, 9
"""The first format versions with tasks, with alarms and with log exports."""
BUILD_BUDGET_MS, MAX_BUDGETED_BUILDS = 16 * 60_000, 4
"""A build times out after 15 minutes. A deploy's time budget covers only a few builds."""
MAX_DEPENDENCIES_IN_ERROR = 5
"""The maximum number of blocking dependencies listed in an error."""
NO_BUILT_IMAGES: Mapping[str, str] = MappingProxyType({})
_MAX_TIMESTAMP_MS = 2**53
"""A timestamp with the longest possible encoding, for measuring an entry's worst-case size."""
_LONGEST_IDEMPOTENCY_KEY = "k" * (2 * MAX_KEY_CHARS + 256)
"""The longest stored key: the idempotency key plus the caller and the request's fingerprint."""


class AdmittedDeploy(msgspec.Struct, frozen=True):
    """A validated deploy, as the Raft commands that start it. Propose `store_commands` in order,
    then `start`.

    `store_commands` store new specs and bind secrets to registries. If `start` has no changes, the
    deploy only reports that and finishes.
    """

    start: StartDeploy
    store_commands: tuple[StoreSpec | BindSecretToRegistries, ...]
    view: PlanView
    claims: DeployResourceClaims = DeployResourceClaims()
    unbuilt_specs: tuple[Workload, ...] = ()


class _ValidatedManifest(msgspec.Struct, frozen=True):
    """A valid manifest with the cluster's names, and its request with the git references set.

    `original` has the names as they were written, and `production` those of its project.
    """

    request: DeployRequest
    original: ManifestReadResult
    production: Manifest
    reading: ManifestReadResult
    warnings: tuple[str, ...]


class DeployAdmission(msgspec.Struct, frozen=True):
    """Validates and plans deploys on the leader. `read_state` is a linearizable read."""

    read_state: Callable[[], Awaitable[State]]
    parser_pool: ParserPool
    resolve: ResolveDigest
    unseal: UnsealSecret
    port_checker: HostPortChecker = msgspec.field(default_factory=HostPortChecker)
    now_ms: Callable[[], int] = RealClock().wall_ms
    image_volumes: ImageVolumeCache = msgspec.field(default_factory=ImageVolumeCache)
    sealer: SecretEncryptor | None = None

    async def warm_manifest_parse_cache(self, request: DeployRequest) -> None:
        """Parse and cache the manifest, valid or not, for the `admit` call that follows."""
        await self._parse(request)

    async def plan(self, request: DeployRequest) -> PlanView:
        """Return the changes that a deploy request would make, without starting it.

        Raises the same errors as `admit`, but ignores running deploys.
        """
        await self._parse(request)  # parsing may be slow, so read the state after it
        state = await self.read_state()
        validated = await self._parse_and_validate(request, state)
        plan = await self._plan(validated, state, inspect_images=True)
        view = add_git_commits_to_plan(plan.view, state, request.origin)
        source = state.sources.get(request.origin.source) if request.origin.kind == "git" else None
        if source is None:
            return view
        parts = list_rolled_back_parts_of_request(plan, state, request)
        return add_release_to_plan(view, state, source, parts)

    async def admit(
        self,
        state: State,
        request: DeployRequest,
        built_digests: Mapping[str, str] = NO_BUILT_IMAGES,
    ) -> AdmittedDeploy:
        """Validate and plan a deploy request, and return the Raft commands that start it.

        `built_digests` maps the images built for this request to digests. Raises
        InvalidManifestError and Unprocessable (422), OwnershipConflictError, RouteConflictError and
        InsufficientCapacityError (409).
        """
        validated = await self._parse_and_validate(request, state)
        while True:
            plan = await self._plan(validated, state, built_digests=built_digests)
            newest = await self.read_state()
            if newest.deploys.keys() == state.deploys.keys():
                admitted = _build_admitted_deploy(
                    plan,
                    state,
                    request.origin,
                    request.pull_budget_ms,
                    inputs=describe_release_inputs(validated.reading, state, request, self.unseal),
                )
                check_build_contexts_uploaded(
                    admitted.start, validated.reading.specs_in_source_order(), newest
                )
                return admitted
            # Another deploy started during the registry lookups and may have taken routes or
            # capacity.
            state = newest

    async def admit_for_rehearsal(self, state: State, request: DeployRequest) -> AdmittedDeploy:
        """Validate and plan a deploy for a rehearsal (simulated deploy). Unlike `admit`, this does
        not need uploaded build contexts.
        """
        plan = await self._plan(await self._parse_and_validate(request, state), state)
        return _build_admitted_deploy(plan, state, request.origin, request.pull_budget_ms)

    async def admit_scale(
        self, state: State, name: str, replicas: int, origin: DeployTrigger
    ) -> AdmittedDeploy:
        """Validate and plan a deploy that changes a service's replica count without moving
        replicas. Raises NotFound (404).
        """
        if not 0 <= replicas <= MAX_REPLICAS:
            raise Unprocessable(
                f"cannot scale {name} to {replicas} replicas",
                hint=f"use a replica count from 0 to {MAX_REPLICAS}",
            )
        _, live, spec = _require_live_service(state, name)
        _check_scale(spec, replicas)
        desired = DesiredService(replace(spec, replicas=replicas), live.digest)
        return _build_admitted_deploy(_plan_live_services([desired], state), state, origin)

    async def admit_restart(
        self, state: State, names: Sequence[str], origin: DeployTrigger
    ) -> AdmittedDeploy:
        """Validate and plan a deploy that restarts services: their live specs and images run in new
        containers, with the newest secrets.

        Raises NotFound (404) for an unknown service.
        """
        live_services = [_require_live_service(state, name) for name in names]
        desired_services = [
            DesiredService(
                spec,
                live.digest,
                keep_rolled_back_secrets_out(state, spec.name, latest_secret_versions(spec, state)),
                restart=True,
            )
            for _, live, spec in live_services
        ]
        tag_warnings = await moved_tag_warnings(
            [spec for *_, spec in live_services], state, self.resolve, self.unseal
        )
        return _build_admitted_deploy(
            _plan_live_services(desired_services, state, tag_warnings), state, origin
        )

    async def admit_rollback(
        self,
        state: State,
        name: str,
        to: int | None,
        origin: DeployTrigger,
        *,
        also: Sequence[str] = (),
        hold: bool = False,
        reason: str = "",
        expected_to: int | None = None,
    ) -> AdmittedDeploy:
        """Validate and plan a deploy that rolls services back to earlier revisions. With `hold`,
        also pause the deploys of their git source.

        Raises NotFound for an unknown service, and Conflict if a revision is no longer available or
        the target of service `name` is not `expected_to`.
        """
        if expected_to is not None:
            target, _ = find_service_rollback_target(
                state, _require_live_service(state, name)[0], to
            )
            if target.number != expected_to:
                raise Conflict(
                    f"cannot roll back {name} to revision {expected_to}: the service has changed, "
                    f"and a rollback now goes to revision {target.number}",
                    hint="review the service again",
                )
        names = sorted({name, *also})
        if to is not None and len(names) > 1:
            raise Unprocessable(
                "cannot roll back: a revision number applies to one service only",
                hint="for a commit, run: mill git rollback SOURCE --to COMMIT",
            )
        desired_services, subjects, warnings = zip(
            *(_rollback_desired_state(state, service_name, to) for service_name in names),
            strict=True,
        )
        origin = replace(
            origin,
            subject=subjects[0]
            if len(names) == 1
            else "; ".join(
                f"{service_name}: {subject}"
                for service_name, subject in zip(names, subjects, strict=True)
            ),
        )
        sources = sorted(
            {state.services[service_name].owner for service_name in names} & state.sources.keys()
        )
        if hold and len(sources) != 1:
            raise Unprocessable(
                f"cannot use --hold: the services belong to {' and '.join(sources) or 'no source'}",
                hint="omit --hold, or name the services of one source",
            )
        notes = [
            _format_hold_notice(source)
            if hold or state.sources[source].hold
            else f"the next commit to {source} that changes a rolled-back service will replace "
            f"this rollback; use --hold to prevent that, or run: mill git suspend {source}"
            for source in sources
        ]
        plan = _plan_live_services(desired_services, state, (*filter(None, warnings), *notes))
        return _build_admitted_deploy(
            plan,
            state,
            origin,
            hold=_build_hold(state, sources[0], plan, origin, reason) if hold else None,
        )

    async def admit_source_rollback(
        self,
        state: State,
        name: str,
        commit: str,
        origin: DeployTrigger,
        reason: str = "",
        expected_release: str = "",
    ) -> AdmittedDeploy:
        """Validate and plan a deploy that rolls all services of a git source back to an earlier
        commit, and pauses that source's deploys.

        `commit` is a deployed commit or the id of a release; "" means the previous release. Raises
        Conflict if `expected_release` is given and is no longer the live one.
        """
        source = state.sources.get(name)
        if source is None:
            raise NotFound(f"source {name} not found", hint="list them with: mill git list")
        check_live_release(state, name, expected_release, f"cannot roll back {name}")
        rollback_plan = plan_commit_rollback(state, source, commit)
        release, history = rollback_plan.target, find_release_history(state, name)
        is_newest = release.id == next(reversed(history.releases))
        if source.hold is not None and release.commit == source.head and is_newest:
            raise Conflict(
                f"cannot roll back to the newest commit: {source.head[:7]} is the head of "
                f"{source.branch}",
                hint=f"to deploy it again, run: mill git resume {name}",
            )
        for service, revision in rollback_plan.revisions.items():
            _check_pinned_secrets_exist(service, revision, state, versions=False)
        target = describe_commit(release.deploy.origin)
        if history.live and history.live.commit == release.commit and history.live != release:
            target += f" with its earlier settings (release {release.id})"
        secrets = plan_secret_rollback(state, name, release.secrets)
        restored_state = state_with_secret_changes(state, secrets.changes)
        plan = _plan_live_services(
            with_declared_secret_versions(rollback_plan.desired_services, secrets, restored_state),
            restored_state,
            (
                f"rolling {name} back to {target}",
                *rollback_plan.warnings,
                _format_hold_notice(name),
            ),
            rollback_plan.remove,
        )
        plan = add_secrets_to_plan(plan, secrets, state)
        if not plan.secrets and all(diff.action == "unchanged" for diff in plan.diffs):
            raise Conflict(
                f"nothing to roll back: the services of {name} already match {target}",
                hint="; ".join(rollback_plan.warnings) or "choose another commit with --to",
            )
        origin = replace(origin, subject=f"{name} back to {target}")
        hold = replace(
            _build_hold(state, name, plan, origin, reason),
            commit=release.commit,
            release=release.id if state.all_nodes_support_format(RELEASES_FORMAT) else "",
        )
        return _build_admitted_deploy(plan, state, origin, hold=hold)

    async def admit_removal(
        self, state: State, names: Sequence[str], origin: DeployTrigger
    ) -> AdmittedDeploy:
        """Validate and plan one deploy that removes the named services, tasks, alarms and exports.

        Raises NotFound (404) for an unknown name, and Conflict (409) if another workload depends on
        it or a source would recreate it.
        """
        names = [qualify_log_export_name(name, state) for name in names]
        for name in names:
            alarm = state.alarms.get(name)
            if name.startswith(LOG_EXPORT_PREFIX):
                check_log_export_removable(name, state, origin)
            elif alarm is None:
                _check_removable(state.tasks.get(name) or _require_live_service(state, name)[0])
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
        return _build_admitted_deploy(make_deploy_plan([], state, remove=names), state, origin)

    async def _parse(self, request: DeployRequest) -> ManifestReadResult:
        return await self.parser_pool.parse_manifest(
            request.files, request.variables, request.origin.source or request.origin.token
        )

    async def _parse_and_validate(self, request: DeployRequest, state: State) -> _ValidatedManifest:
        """Parse the manifest, raise if it is invalid, and rewrite it for its project, and then for
        its preview or environment.
        """
        reading = await self._parse(request)
        request, warnings = resolve_git_references(reading, state, request)
        if reading.git_references:
            reading = await self._parse(request)
        reading.require_valid()
        check_manifest_in_caller_project(reading, request)
        original = reading
        # The rewrites run in a thread: in unusual text, replacing hosts takes seconds.
        if project := original.project.name:
            raise_if_problems(list(project_build_secret_problems(original)))
            reading = share_production_auth_services(
                original.manifest,
                await asyncio.to_thread(rewrite_for_project, original),
                state,
                request,
                project,
            )
        production = reading.manifest
        if environment := environment_of_request(state, request):
            rewritten, problems = await asyncio.to_thread(
                rewrite_for_environment, reading, environment
            )
            raise_if_problems(problems)
            reading = share_production_auth_services(
                reading.manifest, rewritten, state, request, environment.name
            )
            if request.environment_source:
                check_manual_deploy_includes_all_routed_services(
                    reading.manifest, state, environment
                )
        if request.preview is not None:
            reading, problems, _ = await asyncio.to_thread(
                rewrite_for_preview, reading, request.preview
            )
            raise_if_problems(problems)
        return _ValidatedManifest(request, original, production, reading, warnings)

    def _rewriting_warnings(self, validated: _ValidatedManifest, state: State) -> list[str]:
        """Return what the rewrite for a preview or an environment has omitted or left as it was."""
        request, rewritten = validated.request, validated.reading.manifest
        environment = environment_of_request(state, request)
        if environment is None and request.preview is None:
            return []
        original = validated.production
        warnings = production_host_warnings(original, rewritten, state, request, self.unseal)
        if environment is not None:
            warnings += omitted_from_environment_warnings(original, state, environment)
            warnings += shared_auth_service_warnings(rewritten, state, environment.name)
        return warnings

    async def _plan(
        self,
        validated: _ValidatedManifest,
        state: State,
        *,
        inspect_images: bool = False,
        built_digests: Mapping[str, str] = NO_BUILT_IMAGES,
    ) -> DeployPlan:
        """Check the manifest against the cluster and plan its deploy.

        With `inspect_images`, also read the `VOLUME` declarations of images that do not run yet.
        """
        request, reading = validated.request, validated.reading
        project, stack = reading.project.name, build_stack_record(reading, request)
        takeovers = takeover_warnings(stack, state) if request.preview is None else ()
        # This must precede the secrets, which would be generated under their new names.
        project_warnings = check_project(validated.original, reading, stack, state, request)
        secrets = plan_declared_secrets(reading, state, request, self.unseal, self.sealer)
        state = state_with_secret_changes(state, secrets.changes, self.now_ms())
        specs, tasks = reading.manifest.services, reading.manifest.tasks
        removed = (
            services_to_prune({*stack.workloads}, state, request.owner, project)
            if request.prune
            else ()
        )
        adoption_problems, adoption_warnings = check_adopted_resources(reading, state, request)
        raise_if_problems(
            [
                *missing_build_context_problems(reading),
                *find_violations_of_source_limits(reading, state, request.owner),
                *find_image_updates_conflicting_with_check_gates(reading, state, request.owner),
                *find_image_updates_conflicting_with_tag_source(reading, state, request.owner),
                *environment_collision_problems(reading, state, request),
                *foreign_secret_problems(reading, state, request),
                *find_uses_of_internal_secrets(reading, state),
                *manifest_reference_problems(reading, state, removed),
                *find_unauthorized_alarm_blocks(reading, state, request),
                *find_invalid_log_exports(reading, state, request),
            ]
        )
        raise_if_problems(adoption_problems)
        check_manifest_within_caller_scope(reading, state, request)
        _check_nodes_support(reading.manifest, state)
        check_nodes_support_build_options([*specs, *tasks], state, request.origin)
        port_warnings = self.port_checker.check(specs, state)
        route_warnings = tuple(missing_certificate_warnings(reading, state))
        if not request.is_untrusted:
            cert_problems, cert_warnings = route_certificate_problems(
                reading, state, self.unseal, self.now_ms()
            )
            auth_problems, auth_warnings = route_auth_secret_problems(reading, state, self.unseal)
            raise_if_problems(
                changed_route_secret_problems(reading, secrets, state, self.unseal, self.now_ms())
                or [*cert_problems, *auth_problems]
            )
            route_warnings += (*cert_warnings, *auth_warnings)
        promoted = find_promoted_images([*specs, *tasks], state, request.origin)
        unpromoted = [spec for spec in (*specs, *tasks) if spec.name not in promoted.digests]
        resolved = await resolve_images(
            unpromoted, state, self.resolve, None if request.is_untrusted else self.unseal
        )
        digests = (
            resolved.digests
            | promoted.digests
            | choose_images_to_rebuild_or_reuse(unpromoted, state, request.origin)
            | images_to_rebuild_for_changed_secrets(unpromoted, secrets)
            | {
                spec.name: built_digests[spec.image]
                for spec in (*specs, *tasks)
                if spec.image in built_digests
            }
        )
        image_warnings: tuple[str, ...] = ()
        if request.is_untrusted:
            digests = {failure.service: "" for failure in resolved.unresolved} | digests
            image_warnings = tuple(
                f"cannot resolve image {failure.image}: {failure.reason}"
                for failure in resolved.unresolved
            )
        else:
            raise_if_problems(unresolved_image_problems(reading, resolved.unresolved))
            if request.origin.kind == "manual":
                image_warnings = await moved_tag_warnings(
                    [*specs, *tasks], state, self.resolve, self.unseal
                )
            image_warnings += await outdated_image_reuse_warnings(
                [spec for spec in unpromoted if spec.image not in built_digests],
                digests,
                state,
                request.origin,
                self.resolve,
                self.unseal,
            )
        declared = await self.image_volumes.volumes_by_service(
            specs,
            digests,
            state,
            None if request.is_untrusted else self.unseal,
            read=inspect_images,
        )
        volume_warnings = [
            text
            for spec in specs
            for text in unpersisted_data_warnings(spec, declared.get(spec.name, ()), state)
        ]
        running = self.image_volumes.running_image_volumes(state)
        volume_warnings += [
            text
            for spec in specs
            for text in data_hidden_by_new_volume_warnings(
                spec, running.get(live_revision_image_digest(state, spec.name), ()), state
            )
        ]
        specs = tuple(
            with_cpu_origin(with_default_seccomp_profile(spec, digests[spec.name], state), state)
            for spec in specs
        )
        tasks = tuple(
            with_cpu_origin(with_default_seccomp_profile(task, digests[task.name], state), state)
            for task in tasks
        )
        plan = make_deploy_plan(
            with_declared_secret_versions(
                [DesiredService(spec, digests[spec.name]) for spec in specs], secrets, state
            ),
            state,
            owner=request.owner,
            prune=request.prune,
            project=project,
            warnings=(
                *takeovers,
                *project_warnings,
                *validated.warnings,
                *adoption_warnings,
                *self._rewriting_warnings(validated, state),
                *promoted.warnings,
                *resolved.warnings,
                *image_warnings,
                *port_warnings,
                *route_warnings,
                *volume_warnings,
                *filter(
                    None, (new_seccomp_profile_warning(spec, state) for spec in (*specs, *tasks))
                ),
                *list_log_export_warnings(reading.manifest, state),
            ),
            discard_hotfix=request.discard_hotfix,
            discard_hotfixes_of=request.discards,
            strategy=request.strategy,
            tasks=[DesiredTask(task, digests[task.name]) for task in tasks],
            alarms=reading.manifest.alarms,
            log_exports=reading.manifest.log_exports,
        )
        check_log_export_changes(plan.log_exports, reading, state, request)
        plan = add_secrets_to_plan(plan, secrets, state)
        if not request.privileged:
            check_privileged_host_access_allowed(reading, plan, request.owner)
        if request.origin.kind == "git" and not request.is_untrusted:
            check_git_commit_is_deployable(plan, state, request)
        if request.preview is not None:
            check_preview_limits(plan, state, request.preview)
        return replace(
            plan,
            stack=None if request.preview else stack_record_to_store(stack, state),
            view=replace(plan.view, takeovers=takeovers or msgspec.UNSET),
        )


def _check_nodes_support(manifest: Manifest, state: State) -> None:
    """Reject a manifest that uses features the oldest node does not support."""
    for spec in manifest.services:
        check_all_nodes_support_format(required_data_format(spec), state, spec.name)
    for task in manifest.tasks:
        check_all_nodes_support_format(
            DataFormatRequirement(TASKS_FORMAT, f"the task {task.name}"), state
        )
        check_all_nodes_support_format(required_data_format(task), state, task.name)
    for alarm in manifest.alarms:
        check_all_nodes_support_format(
            DataFormatRequirement(ALARMS_FORMAT, f"the alarm {alarm.name}"), state
        )
    for export in manifest.log_exports:
        check_all_nodes_support_format(
            DataFormatRequirement(LOG_EXPORTS_FORMAT, f"the log export {export.name}"), state
        )


def _require_live_service(state: State, name: str) -> tuple[Service, Revision, ServiceSpec]:
    revision = state.live_revision(name)
    if revision is None:
        raise NotFound(f"service {name} not found", hint="list services with: mill services")
    return state.services[name], revision, state.specs[revision.spec_hash]


def _check_scale(spec: ServiceSpec, replicas: int) -> None:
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


def _check_removable(service: Service | Task) -> None:
    if service.owner != MANUAL_OWNER:
        raise Conflict(
            f"cannot delete {service.name}: it is managed by source {service.owner}, "
            "which would recreate it",
            hint="remove it from the repository; to stop it until then: "
            f"mill scale {service.name}=0",
        )


def _check_pinned_secrets_exist(
    name: str, target: Revision, state: State, *, versions: bool
) -> None:
    """Raise Conflict if a secret that a revision uses has been deleted or, with `versions`, if the
    version that it used is gone.
    """
    for pin in target.secrets:
        secret = state.secrets.get(pin.name)
        if secret is None or (versions and all(v.version != pin.version for v in secret.versions)):
            raise Conflict(
                f"revision {target.number} of {name} used version {pin.version} of "
                f"secret {pin.name}, which no longer exists",
                hint="deploy the manifest instead, which uses the latest secrets",
            )


def _rollback_desired_state(
    state: State, name: str, to: int | None
) -> tuple[DesiredService, str, str]:
    """Return an earlier revision to deploy, a description of the step, and a warning or "".

    It gets the newest secrets, because other systems no longer accept older ones, unless the
    secrets are the only difference.
    """
    service, live, running = _require_live_service(state, name)
    target, spec = find_service_rollback_target(state, service, to)
    only_secrets_differ = (
        target.digest == live.digest and replace(spec, replicas=running.replicas) == running
    )
    _check_pinned_secrets_exist(name, target, state, versions=only_secrets_differ)
    pins = (
        target.secrets
        if only_secrets_differ
        else secret_versions_for_service_rollback(spec, target, state)
    )
    newer = [pin.name for pin in pins if pin not in target.secrets]
    warning = (
        (
            f"{name} will use the latest version of secret {' and '.join(newer)}, not the "
            f"version from revision {target.number}"
        )
        if newer
        else ""
    )
    subject = describe_rollback(state, live, target)
    if commit := find_commit_of_revision(state, service, target):
        subject = f"back to {describe_commit(commit)}, {subject}"
    return DesiredService(spec, target.digest, secrets=pins), subject, warning


def _build_hold(
    state: State, source: str, plan: DeployPlan, origin: DeployTrigger, reason: str
) -> SourceDeployHold:
    check_all_nodes_support_format(DataFormatRequirement(HOLDS_FORMAT, "holding a source"), state)
    if source in state.previewed:
        raise Unprocessable(
            f"cannot pause (hold) the deploys of {source}: it is a preview",
            hint="push a fix to its branch, or roll back without --hold",
        )
    services = tuple(
        diff.service for diff in plan.diffs if diff.action != "unchanged" and diff.owner == source
    )
    return SourceDeployHold(
        source=source,
        by=origin.author or origin.token,
        reason=reason,
        replaced=state.sources[source].applied,
        services=services,
    )


def _format_hold_notice(source: str) -> str:
    return (
        f"after this rollback, source {source} is held: revert the commit, or push a fix and "
        "resume the source"
    )


def _plan_live_services(
    desired_services: Sequence[DesiredService],
    state: State,
    warnings: tuple[str, ...] = (),
    remove: Sequence[str] = (),
) -> DeployPlan:
    """Plan a manual change to services that are already live."""
    replaced = {desired.spec.name for desired in desired_services}
    for name, needed in dependents_of_removed_services(set(remove), state) if remove else ():
        if name not in replaced:
            warnings += (f"{name} still needs {needed}, which this rollback removes",)
    missing = find_dangling_references([desired.spec for desired in desired_services], state)
    if missing:
        raise Unprocessable(
            "; ".join(reference.message for reference in missing), hint=missing[0].hint
        )
    for desired in desired_services:
        check_all_nodes_support_format(required_data_format(desired.spec), state, desired.spec.name)
    return make_deploy_plan(desired_services, state, warnings=warnings, remove=remove)


def _build_admitted_deploy(
    plan: DeployPlan,
    state: State,
    origin: DeployTrigger,
    pull_budget_ms: int = DEFAULT_PULL_BUDGET_MS,
    hold: SourceDeployHold | None = None,
    inputs: ReleaseInputs | None = None,
) -> AdmittedDeploy:
    specs = {diff.service: diff.spec for diff in plan.diffs}
    diffs: tuple[ServiceDiff | TaskDiff, ...] = (*plan.diffs, *plan.task_diffs)
    specs_by_hash: dict[str, Workload] = {
        diff.spec_hash: diff.spec for diff in diffs if diff.spec is not None
    }
    unbuilt = tuple(
        diff.spec for diff in diffs if diff.spec and diff.spec.build and not diff.digest
    )
    for change in plan.changes:
        if change.batch:
            check_all_nodes_support_format(
                DataFormatRequirement(BATCHES_FORMAT, f"the strategy {change.strategy}"),
                state,
                change.service,
            )
    changes = tuple(
        record_spec_hash_from_git(
            set_rollback_target_revision(change, specs[change.service], state), origin, state
        )
        for change in with_retained_revisions(plan.changes, state)
    )
    # Images are built first, sequentially in the worst case.
    budget_ms = (
        plan.time_limit_ms(pull_budget_ms)
        + min(len({spec.image for spec in unbuilt}), MAX_BUDGETED_BUILDS) * BUILD_BUDGET_MS
    )
    start = StartDeploy(
        changes=changes,
        origin=origin,
        budget_ms=budget_ms,
        warnings=plan.warnings,
        tasks=plan.tasks,
        alarms=plan.alarms,
        log_exports=plan.log_exports,
        secrets=plan.secrets,
        secret_versions=plan.secret_versions,
        stack=plan.stack,
        inputs=inputs,
        seen=state.index if state.active_deploy and supports_concurrent_deploys(state) else 0,
    )
    source = state.sources.get(origin.source) if origin.kind == "git" and origin.commit else None
    # A held source's commit gets this far only if it has passed `check_git_commit_is_deployable`.
    start = replace(start, hold=hold, ends_hold=source is not None and source.hold is not None)
    if (
        source is not None
        and source.name not in state.previewed
        and state.all_nodes_support_format(HOLDS_FORMAT)
    ):
        start = replace(start, keeps_removed=any(change.action == "remove" for change in changes))
    deploy_claims = replace(
        compute_deploy_resource_claims(changes, plan.tasks, specs_by_hash, state, plan.secrets),
        assumed_unchanged=frozenset(
            [f"service {diff.service}" for diff in plan.diffs if not diff.is_recorded]
            + [f"task {diff.task}" for diff in plan.task_diffs if not diff.is_recorded]
            + [f"secret {pin.name}" for pin in plan.secret_versions]
        ),
    )
    start = replace(
        start, spares=_unaffected_watched_deploys(state, start, deploy_claims, specs_by_hash)
    )
    size_bytes = len(
        encode_log_entry(LogEntry(_MAX_TIMESTAMP_MS, replace(start, key=_LONGEST_IDEMPOTENCY_KEY)))
    )
    if size_bytes > MAX_COMMAND_BYTES:
        raise Unprocessable(
            f"the deploy is too large: {size_bytes // 1024} KiB exceeds the limit of "
            f"{MAX_COMMAND_BYTES // 1024} KiB",
            hint="change fewer large secrets in one commit"
            if plan.secrets
            else "deploy the services in several manifests, or with fewer replicas",
        )
    stores: tuple[StoreSpec | BindSecretToRegistries, ...] = (
        *_store_new_spec_commands(specs_by_hash, state),
        *_bind_secret_commands(specs_by_hash.values(), state),
    )
    return AdmittedDeploy(start, stores, plan.view, deploy_claims, unbuilt)


def _unaffected_watched_deploys(
    state: State,
    start: StartDeploy,
    deploy_claims: DeployResourceClaims,
    specs: Mapping[str, Workload],
) -> tuple[str, ...]:
    """Return the ids of the deploys whose post-deploy watch can continue during this deploy.

    This deploy must need neither anything that their rollback needs, nor the capacity of their
    standby allocations.
    """
    if not supports_concurrent_deploys(state):
        return ()
    watched = {
        other.id: other
        for other in (*state.deploys_in_post_deploy_watch(), *state.running_deploys())
        if any(change.watch_ms for change in other.changes)
        and not deploy_claims.first_conflict(resource_claims_for_reverting_deploy(other, state))
    }
    if not watched:
        return ()
    deploy = Deploy(
        id=f"d-{state.index + 1}",
        changes=start.changes,
        tasks=start.tasks,
        origin=start.origin,
        started_ms=state.time_ms,
        deadline_ms=state.time_ms,
    )
    started_state = add_running_deploy(
        replace(
            state,
            specs={
                **state.specs,
                **{key: spec for key, spec in specs.items() if isinstance(spec, ServiceSpec)},
            },
            task_specs={
                **state.task_specs,
                **{key: spec for key, spec in specs.items() if isinstance(spec, TaskSpec)},
            },
        ),
        deploy,
    )
    full_nodes = overcommitted_nodes(
        started_state, count_previews=is_preview_workload(*specs.values())
    )
    return tuple(
        name
        for name, other in watched.items()
        if not any(alloc.node in full_nodes for alloc in old_allocs_kept_for_revert(state, other))
    )


def supports_concurrent_deploys(state: State) -> bool:
    """Return True if all nodes support running several deploys at once."""
    return state.all_nodes_support_format(CONCURRENT_DEPLOYS_FORMAT)


def _store_new_spec_commands(specs: Mapping[str, Workload], state: State) -> Iterator[StoreSpec]:
    """Yield the commands that store the specs which are not in the state yet."""
    for key, spec in sorted(specs.items()):
        if key not in (state.task_specs if isinstance(spec, TaskSpec) else state.specs):
            yield from build_store_spec_commands(key, spec)


def _bind_secret_commands(
    specs: Iterable[Workload], state: State
) -> Iterator[BindSecretToRegistries]:
    """Yield commands that bind secrets to the registries this deploy first sends them to.

    The binding outlives the service, so deploying it again later needs no new approval.
    """
    if not state.all_nodes_support_format(SECRET_REGISTRIES_FORMAT):
        return
    registries_by_secret: dict[str, set[str]] = {}
    for spec in specs:
        if spec.registry_auth in state.secrets and registry_host(spec):
            registries_by_secret.setdefault(spec.registry_auth, set()).add(registry_host(spec))
    for name, hosts in sorted(registries_by_secret.items()):
        if new := hosts - {*state.secrets[name].registries}:
            yield BindSecretToRegistries(name, tuple(sorted(new)))


def build_store_spec_commands(key: str, spec: Workload) -> list[StoreSpec]:
    """Split the spec with the hash `key` into StoreSpec commands that each fit a log entry."""
    data = encode_canonical_spec(spec)
    chunks = [
        data[offset : offset + SPEC_PART_BYTES] for offset in range(0, len(data), SPEC_PART_BYTES)
    ]
    kind: SpecKind = "task" if isinstance(spec, TaskSpec) else "service"
    return [
        StoreSpec(key, part, len(chunks), chunk, kind=kind) for part, chunk in enumerate(chunks)
    ]


# Rollbacks: choosing the revision to deploy again, and describing it.


def set_rollback_target_revision(
    change: ServiceChange, spec: ServiceSpec | None, state: State
) -> ServiceChange:
    """Return the service change with the revision that a rollback should restore, if repeated
    scales and restarts would otherwise prune that revision.
    """
    service = state.services.get(change.service)
    if (
        change.action != "update"
        or service is None
        or spec is None
        or not state.all_nodes_support_format(ROLLBACK_TARGET_FORMAT)
    ):
        return change  # an older node would reject the field, which must not fail a scale
    normalized = normalize_for_comparison(spec)
    others = [
        r
        for r in service.revisions
        if (r.digest, r.secrets) != (change.digest, change.secrets)
        or normalize_for_comparison(state.spec_of_revision(r)) != normalized
    ]
    if not others or others[-1] in service.revisions[1 - RETAINED_REVISIONS :]:
        return change
    return replace(change, way_back=others[-1].number)


def describe_rollback(state: State, live: Revision, target: Revision) -> str:
    """Describe a rollback for the deploy's record, such as `v2 → v1 (revision 2 → 1)`."""
    old = _tag_or_short_digest(state.spec_of_revision(live).image, live.digest)
    new = _tag_or_short_digest(state.spec_of_revision(target).image, target.digest)
    if old == new:
        old, new = _short_digest(live.digest), _short_digest(target.digest)
    numbers = f"revision {live.number} → {target.number}"
    return f"{old} → {new} ({numbers})" if old != new else f"{numbers}, the same image"


def _tag_or_short_digest(image: str, digest: str) -> str:
    """Return the image's tag, or its short digest if it has no tag."""
    name_and_tag = image.partition("@")[0].rpartition("/")[2]
    return name_and_tag.partition(":")[2] or _short_digest(digest)


def _short_digest(digest: str) -> str:
    return digest.partition(":")[2][:_SHORT_DIGEST_CHARS]
