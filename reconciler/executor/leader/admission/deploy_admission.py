"""Turn a request into the commands that start its deploy, or reject it with a reason.

Nothing is written here. Everything that can be checked early is: syntax, references, images,
ownership, routes and capacity. If the state changes between planning and proposing, the state
machine rejects the command.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from msgspec.structs import replace

from reconciler.executor.leader.admission.authorize_stage import authorize, authorize_changes
from reconciler.executor.leader.admission.change_requests import AnyDeployRequest
from reconciler.executor.leader.admission.deploy_commands import (
    AdmittedDeploy,
    build_admitted_deploy,
)
from reconciler.executor.leader.admission.git_commit_safety_checks import review_commit
from reconciler.executor.leader.admission.grant_narrowing import narrow_request_to_stage
from reconciler.executor.leader.admission.hotfix_protection import (
    add_resolved_hotfixes,
    spare_later_changes,
)
from reconciler.executor.leader.admission.hotfix_recording import record_hotfix
from reconciler.executor.leader.admission.kept_changes import spare_changes_under_rebuilds
from reconciler.executor.leader.admission.manifest_checks import check_build_contexts_uploaded
from reconciler.executor.leader.admission.plan_stage import plan
from reconciler.executor.leader.admission.preview_removal import PreviewsInTheWayError
from reconciler.executor.leader.admission.read_stage import (
    find_previews_to_evict,
    parse_and_rename,
    parse_manifest,
    read,
)
from reconciler.executor.leader.admission.resolve_stage import resolve
from reconciler.executor.leader.admission.source_protection import is_started_by_admin
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies, PlannedDeploy
from reconciler.executor.leader.admission.token_scope import TokenScope
from reconciler.executor.leader.admission.unsafe_deploys import review_unsafe_changes
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.plan.confirmations import describe_dangers, refuse_dangers
from reconciler.plan.git_commit_annotations import add_git_commits_to_plan
from reconciler.plan.plan_json import PlanView
from reconciler.plan.preview_names import describe_evictions, state_without_previews

NO_BUILT_IMAGES: Mapping[str, str] = frozendict()


class DeployAdmission(AdmissionDependencies, frozen=True):
    """Admits every deploy: a manifest, a commit, a preview, a rollback, a restart or a removal."""

    async def _run_stages(
        self,
        state: State,
        request: AnyDeployRequest,
        purpose: Literal["deploy", "plan", "rehearsal"],
        built_digests: Mapping[str, str] = NO_BUILT_IMAGES,
    ) -> PlannedDeploy:
        is_dry_run = purpose != "deploy"
        if isinstance(request, DeployRequest) and any(s.separates_stages for s in request.scopes):
            project = (await parse_and_rename(request, state, self)).original.project.name
            request = narrow_request_to_stage(request, project, state)
        # Previews are evicted only for a deploy that passes every stage without them.
        previews = await find_previews_to_evict(request, state, self)
        before = state
        state = state_without_previews(state, previews)
        if isinstance(request, DeployRequest):
            request = spare_changes_under_rebuilds(request, state)
            request = await add_resolved_hotfixes(spare_later_changes(request, state), state, self)
        intent = await read(request, state, self)
        intent = replace(intent, warnings=(*describe_evictions(before, previews), *intent.warnings))
        authorized = authorize(intent, state, self.now_ms(), is_dry_run=is_dry_run)
        scope = TokenScope(request, before, is_dry_run=is_dry_run)
        scope.check_intent(intent, previews)
        resolved = await resolve(authorized, self, built_digests)
        planned = plan(resolved, request.strategy, self.find_suspects(), self.get_memory_usage())
        # Only the plan tells which of the requested workloads change.
        scope.check_plan(planned.plan)
        planned = authorize_changes(planned, state, is_dry_run=is_dry_run)
        # These come last, so that no repository is read for a request that is refused.
        planned = await review_unsafe_changes(planned, request, self, is_dry_run=is_dry_run)
        manifest = (
            request if isinstance(request, DeployRequest) and purpose != "rehearsal" else None
        )
        if manifest and manifest.origin.kind == "git":
            looked_up = resolved.looked_up
            planned = await review_commit(planned, manifest, self, looked_up, is_dry_run=is_dry_run)
        elif manifest:
            planned = await record_hotfix(planned, manifest, self)
            # A refused takeover has passed only because the user has named it with --allow-unsafe.
            takeovers = intent.manifest.takeovers if intent.manifest else ()
            texts = [takeover.describe() for takeover in takeovers if not takeover.refused]
            refuse_dangers(describe_dangers(planned.plan.view, texts, manifest.refuse))
        if previews and not is_dry_run:
            raise PreviewsInTheWayError(before, previews)
        return planned

    async def admit(
        self,
        state: State,
        request: AnyDeployRequest,
        built_digests: Mapping[str, str] = NO_BUILT_IMAGES,
    ) -> AdmittedDeploy:
        """Return the Raft commands that start a deploy, or raise a MillError (4xx).

        `built_digests` maps the images built for this request to digests.
        """
        while True:
            planned = await self._run_stages(state, request, "deploy", built_digests)
            newest = await self.read_state()
            if _list_preconditions(newest, request) == _list_preconditions(state, request):
                admitted = build_admitted_deploy(planned, state)
                check_build_contexts_uploaded(admitted.unbuilt_specs, request.origin, newest)
                return admitted
            state = newest

    async def admit_dry_run(self, state: State, request: AnyDeployRequest) -> AdmittedDeploy:
        """Return the commands of a deploy that is only shown or rehearsed (simulated).

        Unlike `admit`, this needs no build contexts, and no admin for a protected source.
        """
        return build_admitted_deploy(await self._run_stages(state, request, "rehearsal"), state)

    async def plan(self, request: DeployRequest) -> PlanView:
        """Return the changes that a manifest would make. Raises the errors of `admit_dry_run`."""
        await parse_manifest(request, self)  # parsing may be slow, so read the state after it
        state = await self.read_state()
        deploy_plan = (await self._run_stages(state, request, "plan")).plan
        return add_git_commits_to_plan(deploy_plan.view, state, request.origin)


def _list_preconditions(state: State, request: AnyDeployRequest) -> tuple[object, ...]:
    """Return the facts that must not change during the registry lookups.

    Another deploy may take routes or capacity, and an admin may set a gate or revoke the token.
    """
    gates = {name: source.gates for name, source in state.sources.items() if source.gates}
    return state.deploys.keys(), gates, is_started_by_admin(state, request.origin)
