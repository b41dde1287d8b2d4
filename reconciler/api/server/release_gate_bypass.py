"""Let an admin deploy a commit through closed release gates, for `mill git sync --now`."""

from __future__ import annotations

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.error_responses import ForbiddenError
from reconciler.errors import Conflict
from reconciler.fsm.commands import BypassReleaseGates
from reconciler.fsm.state_records import Source


async def bypass_release_gates_for_newest_commit(ctx: RequestContext, source: Source) -> None:
    """Let the current head of a source's branch pass the gates once.

    The bypass names that commit, so a later push cannot use it. Raises ForbiddenError unless the
    caller is an admin, and Conflict if the commit would not be deployed anyway.
    """
    name = source.name
    if ctx.token and ctx.token.role != "admin":
        raise ForbiddenError(
            f"a token of role {ctx.token.role} may not bypass the release gates of {name}",
            hint="use a token of role admin",
        )
    if source.gates is None:
        return
    if source.status == "suspended" or source.hold is not None:
        raise Conflict(
            f"cannot deploy now: source {name} is "
            + ("suspended" if source.status == "suspended" else "held after a rollback"),
            hint=f"resume it first with: mill git resume {name}",
        )
    head = (await ctx.server_dependencies.sources.read_commit(name, "", "")).sha
    if head == source.applied:
        return
    if head in source.quarantined and not (
        ctx.get_bool_query_param("retry") or ctx.get_bool_query_param("no_cache")
    ):
        raise Conflict(
            f"cannot deploy {head[:7]} now: it was rolled back before",
            hint=f"push a fix, or run: mill git sync {name} --now --retry",
        )
    await ctx.server_dependencies.ledger.propose_command(
        BypassReleaseGates(name, head, ctx.caller_name)
    )
