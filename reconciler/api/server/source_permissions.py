"""Decides which tokens may roll a source back, and which may resume it."""

from __future__ import annotations

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.error_responses import ForbiddenError
from reconciler.fsm.apply_sources import workloads_owned_by_source


def check_source_in_token_scope(ctx: RequestContext, name: str) -> None:
    """Raise ForbiddenError if the caller's token is limited to services and lacks any service of
    the git source.

    That includes the removed services that a rollback could restore. A source that does not exist
    or owns nothing is outside the scope of every limited token.
    """
    allowed, state = ctx.token.services if ctx.token else (), ctx.local_cluster_state
    if not allowed:
        return
    names = (
        {record.name for record in workloads_owned_by_source(state, name)}
        if name in state.sources
        else set()
    )
    hint = f"it is limited to: {', '.join(allowed)}"
    if not names:
        raise ForbiddenError(
            f"this token is limited to specific services, and has no service in source {name[:64]}",
            hint=hint,
        )
    names |= {
        service.name
        for deploy in state.deploys.values()
        if deploy.origin.source == name
        for service in deploy.removed
    }
    if outside := sorted(names - set(allowed)):
        raise ForbiddenError(
            f"this token may not change source {name}, because that can affect "
            f"{', '.join(outside[:3])}",
            hint=hint,
        )


def check_token_may_resume_source(ctx: RequestContext, name: str) -> None:
    """Raise ForbiddenError if the caller's token may not resume a paused git source.

    A token may undo only the kind of pause that it could have caused: a token that may deploy can
    hold a source (pause it after a rollback), but only an admin can suspend one.
    """
    check_source_in_token_scope(ctx, name)
    source = ctx.local_cluster_state.sources.get(name)
    if source and source.status == "suspended" and ctx.token and ctx.token.role != "admin":
        raise ForbiddenError(
            f"a token of role {ctx.token.role} may not resume source {name}, "
            "because it is suspended",
            hint="use a token of role admin",
        )
