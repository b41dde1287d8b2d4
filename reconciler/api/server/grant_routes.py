"""The calls that a token with grants may make, besides those that every token may make.

Every other call refuses such a token. Each call here needs a rule in `call_permissions.py`, which
checks that one grant covers its arguments.
"""

from __future__ import annotations

from reconciler.api.calls import (
    BaseCall,
    Route,
    deploys,
    exec_sessions,
    hotfixes,
    maintenance,
    sources,
    task_runs,
    tasks,
)
from reconciler.fsm.token_scopes import Scope


def _index_routes(*calls: type[BaseCall]) -> frozenset[tuple[str, str]]:
    return frozenset((call.route.method, call.route.path) for call in calls)


_ROUTES_OF_EVERY_GRANT = _index_routes(
    deploys.StartDeploy,
    deploys.RestartServices,
    deploys.RestartServicesAlias,
    deploys.RollbackServices,
    deploys.RollbackSource,
    deploys.ScaleService,
    deploys.RemoveServices,
    deploys.CancelDeploy,
    exec_sessions.OpenExecSession,
    maintenance.StartMaintenance,
    maintenance.EndMaintenance,
    sources.ResumeSource,
    sources.ReleaseCommit,
    task_runs.StartTaskRun,
    task_runs.StopTaskRun,
    tasks.PauseTaskSchedule,
    tasks.ResumeTaskSchedule,
)
_ROUTES_OF_APPROVERS = _index_routes(
    hotfixes.DiscardHotfix,
    hotfixes.PlanHotfixDiscard,
    hotfixes.ResolveHotfix,
    hotfixes.PlanHotfixResolution,
    sources.SyncSource,
    sources.ApproveCommit,
    sources.WithdrawApproval,
)


def is_route_open_to_grant(route: Route, grant: Scope) -> bool:
    """Return whether a grant allows a route for at least some arguments."""
    if route.right == "exec" and not grant.can_exec:
        return False
    key = route.method, route.path
    return (
        route.public
        or route.role == "read"
        or key in _ROUTES_OF_EVERY_GRANT
        or (key in _ROUTES_OF_APPROVERS and grant.can_approve)
    )
