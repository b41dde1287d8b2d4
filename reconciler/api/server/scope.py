"""Check the scope of `deploy` tokens that are limited to services, a project or grants."""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from typing import Protocol

from reconciler.api.server.error_responses import ForbiddenError
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.errors import NotFound
from reconciler.fsm.apply_sources import workloads_owned_by_source
from reconciler.fsm.project_membership import list_covered_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token
from reconciler.fsm.token_scopes import UNLIMITED, advise_on_scopes, covers_everything, list_scopes
from reconciler.language.container_settings import attribute_granting_host_access
from reconciler.language.spec import Workload
from reconciler.plan.releases.commit_deploys import list_removed_services

MAX_NAMES_IN_ERROR = 3


class Caller(Protocol):
    """The part of a request's context that permissions depend on."""

    @property
    def token(self) -> Token | None: ...

    @property
    def local_cluster_state(self) -> State: ...

    @property
    def server_dependencies(self) -> ApiServerDependencies: ...


class OutsideGrantsError(ForbiddenError):
    """No single scope of a token covers the services of a request: 403."""

    problem_type = "forbidden"

    def __init__(self, subject: str, hint: str) -> None:
        super().__init__(f"this token has no access to {subject}", hint=hint)
        self.subject = subject


def is_admin(token: Token | None) -> bool:
    return token is not None and token.role == "admin"


def _list_uncovered(ctx: Caller, names: Set[str]) -> list[str]:
    """Return the names outside the caller's best scope. One scope must cover them all."""
    scopes = list_scopes(ctx.token)
    if covers_everything(scopes):
        return []
    rests = (names - list_covered_workloads(ctx.local_cluster_state, scope) for scope in scopes)
    rest: Set[str] = min(rests, key=len, default=names)
    return sorted(rest)


def _shorten(names: Sequence[str]) -> str:
    omitted = names[MAX_NAMES_IN_ERROR:]
    more = f" and {len(omitted)} more" if omitted else ""
    return ", ".join(name[:64] for name in names[:MAX_NAMES_IN_ERROR]) + more


def check_services_in_token_scope(ctx: Caller, services: Iterable[str]) -> None:
    """Raise a 403 error, naming the services, unless one of the token's scopes covers them all."""
    names = set(services)
    if outside := _list_uncovered(ctx, names):
        raise OutsideGrantsError(_shorten(outside), advise_on_scopes(list_scopes(ctx.token)))


def reject_service_scoped_token(ctx: Caller, action: str) -> None:
    """Raise a 403 error if the token is limited, because `action` affects other services too."""
    scopes = list_scopes(ctx.token)
    if scopes != UNLIMITED:
        raise ForbiddenError(f"this token may not {action}", hint=advise_on_scopes(scopes))


def check_host_access_allowed(ctx: Caller, spec: Workload | None, name: str) -> None:
    """Raise a 403 error if the spec has host access and the token is not an admin's.

    Running a command in such a container amounts to root access to the machine.
    """
    field = attribute_granting_host_access(spec) if spec is not None else ""
    if field and not is_admin(ctx.token):
        raise ForbiddenError(
            f"{name} has `{field}`, which gives it access to the host: {_describe_role(ctx)} "
            "may not run commands in it",
            hint="use a token of role admin",
        )


def _describe_role(ctx: Caller) -> str:
    return f"a token of role {ctx.token.role}" if ctx.token else "a request without a token"


def require_accessible_service(ctx: Caller, name: str) -> str:
    """Check that a service exists and is within the token's scope, and return its name."""
    check_services_in_token_scope(ctx, (name,))
    state = ctx.local_cluster_state
    if (task := state.tasks.get(name)) and name not in state.services:
        is_scheduled = state.task_specs[task.spec_hash].schedule
        raise NotFound(
            f"service {name} not found: {name} is a task",
            hint=f"to pause its schedule, run: mill tasks {name} --pause"
            if is_scheduled
            else f"list its runs with: mill tasks {name}",
        )
    if name not in state.services:
        raise NotFound(f"service {name} not found", hint="list them with: mill services")
    return name


def check_source_in_token_scope(ctx: Caller, name: str) -> None:
    """Raise ForbiddenError if the caller's token is limited to services and lacks any service of
    the git source.

    That includes the removed services that a rollback could restore. A source that does not exist
    or owns nothing is outside the scope of every token that is limited to services, projects or
    environments.
    """
    scopes = list_scopes(ctx.token)
    state = ctx.local_cluster_state
    if covers_everything(scopes):
        return
    names = (
        {record.name for record in workloads_owned_by_source(state, name)}
        if name in state.sources
        else set()
    )
    if names:
        names |= {service.name for service in list_removed_services(state, name)}
    outside = _list_uncovered(ctx, names)
    if names and not outside:
        return
    hint = advise_on_scopes(scopes)
    if names:
        raise OutsideGrantsError(f"source {name}, which can affect {_shorten(outside)}", hint)
    if name not in state.sources:
        raise OutsideGrantsError(f"source {name[:64]}", hint)
    raise ForbiddenError(
        f"this token has no access to source {name}, which has no services",
        hint="a limited token covers a source through its services, so ask an admin to deploy or "
        "approve its first release",
    )


def check_token_may_resume_source(ctx: Caller, name: str) -> None:
    """Raise ForbiddenError if the caller's token may not resume a paused git source.

    A token may undo only the kind of pause that it could have caused: a token that may deploy can
    hold a source (pause it after a rollback), but only an admin can suspend one.
    """
    check_source_in_token_scope(ctx, name)
    source = ctx.local_cluster_state.sources.get(name)
    if source and source.is_suspended and not is_admin(ctx.token):
        raise ForbiddenError(
            f"{_describe_role(ctx)} may not resume source {name}, because it is suspended",
            hint="use a token of role admin",
        )
