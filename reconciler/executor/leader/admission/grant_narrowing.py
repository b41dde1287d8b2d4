"""Limit a manifest's request to the project and the environment that it deploys. Pure.

Otherwise, a manifest could use the secrets, hosts and images of its sender's other projects.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.executor.leader.admission.environments import environment_of_request
from reconciler.executor.leader.admission.token_scope import OutsideTokenScopeError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.grant_scope import Stage, name_environment
from reconciler.fsm.project_membership import list_stage_workloads
from reconciler.fsm.state import State
from reconciler.fsm.token_scopes import advise_on_scopes, covers_everything


def narrow_request_to_stage(request: DeployRequest, project: str, state: State) -> DeployRequest:
    """Return the request with only those of its grants that cover a manifest of `project`.

    Without a project, nothing tells whose a new service or secret is. Only the present services
    then count, unless a grant covers all projects and environments.

    Raises OutsideTokenScopeError if no grant covers the manifest.
    """
    environment = environment_of_request(state, request)
    stage = Stage(project, name_environment(environment.name if environment else ""))
    scopes = tuple(scope for scope in request.scopes if scope.covers_stage(stage))
    if not scopes:
        subject = f"project {project}" if project else "a manifest without a project"
        raise OutsideTokenScopeError(
            f"no grant of this token covers {subject} in {stage.environment}",
            hint=advise_on_scopes(request.scopes),
        )
    if project or covers_everything(scopes):
        return replace(request, scopes=scopes)
    if request.prune:
        raise OutsideTokenScopeError(
            "this token may not prune with a manifest that has no project",
            hint="omit --prune, and remove services with: mill delete NAME",
        )
    services = frozenset(list_stage_workloads(state, stage))
    return replace(request, scopes=tuple(replace(scope, services=services) for scope in scopes))
