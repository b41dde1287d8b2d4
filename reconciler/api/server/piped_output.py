"""Decide who may read the standard output that `mill run` piped to its caller.

That output is often data, such as a database dump, which a token of role `read` must not get.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from reconciler.api.server.auth import check_token_has_permission
from reconciler.api.server.call_permissions import LocalCaller
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.error_responses import ForbiddenError
from reconciler.api.server.scope import check_host_access_allowed, check_services_in_token_scope
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import TaskRun
from reconciler.fsm.token_scopes import split_token


def list_runs_with_hidden_output(
    ctx: RequestContext, state: State, containers: Iterable[AllocOrRun]
) -> frozenset[str]:
    """Return the piped runs that the caller did not start, and could not have started."""
    return frozenset(
        run.id
        for run in containers
        if isinstance(run, TaskRun) and run.piped and not _can_read_output(ctx, state, run)
    )


def _can_read_output(ctx: RequestContext, state: State, run: TaskRun) -> bool:
    token = ctx.token
    if token is None or token.role == "read":
        return False
    if token.id == run.token:
        return True
    task = state.tasks.get(run.name)
    spec = (
        state.task_specs.get(run.spec_hash)
        or (state.task_specs.get(task.spec_hash) if task else None)
        or state.live_spec(run.name)
    )
    if spec is None and token.role != "admin":  # a deleted service may have had host access
        return False
    for part in split_token(token):
        caller = LocalCaller(ctx.server_dependencies, part)
        with contextlib.suppress(ForbiddenError):
            check_token_has_permission("exec", part)
            check_services_in_token_scope(caller, (run.name,))
            check_host_access_allowed(caller, spec, run.name)
            return True
    return False
