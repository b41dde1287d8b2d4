"""The API calls for plans."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import MAX_INDEX, Call, Query, Route
from reconciler.api.calls.deploys import (
    MANIFEST_HEADERS,
    EnvironmentParam,
    NoCacheParam,
    PruneParam,
    PullTimeoutParam,
    StrategyParam,
    VariablesParam,
)
from reconciler.api.types.plans import (
    DeployPlanResponse,
    HotfixBaseResponse,
    RollbackWithDataPlanResponse,
    ServiceRollbackPlanResponse,
    SourceResumePlanResponse,
    SourceRollbackPlanResponse,
)
from reconciler.api.types.rows import ManifestFilesRequest

_RestoreAccessParam = Annotated[bool, Query("Restore the earlier access rules too")]


class PlanSourceCommit(Call[DeployPlanResponse], frozen=True):
    """Plan the deploy of a commit of a source."""

    route = Route("POST", "/v1/sources/{name}/plan", role="read", audit_exempt=True)
    name: str
    branch: Annotated[str, Query("Branch to plan instead of the source's branch")] = ""
    commit: Annotated[str, Query("Commit to plan instead of the head of the branch")] = ""
    post: Annotated[bool, Query("Post the result to the forge as a commit status")] = False
    next: Annotated[bool, Query("Plan the source's next commit, and check its gates now")] = False
    tested: Annotated[str, Query("With next: commit to plan instead if it has passed staging")] = ""


class PlanSourceRollback(Call[SourceRollbackPlanResponse], frozen=True):
    """Plan the rollback of a source."""

    route = Route("GET", "/v1/sources/{name}/rollback", role="read")
    name: str
    to: Annotated[str, Query("Commit or release to go to instead of the previous release")] = ""
    keep_secrets: Annotated[bool, Query("Keep the current values of declared secrets")] = False
    strategy: StrategyParam = ""
    restore_access: _RestoreAccessParam = False


class PlanServiceRollback(Call[ServiceRollbackPlanResponse], frozen=True):
    """Plan the rollback of a service."""

    route = Route("GET", "/v1/services/{name}/rollback", role="read")
    name: str
    also: Annotated[tuple[str, ...], Query("Another service to roll back in the same deploy")] = ()
    to: Annotated[
        int | None, Query("Revision to go to instead of the previous one", maximum=MAX_INDEX)
    ] = None
    hold: Annotated[bool, Query("Plan to hold the services' source")] = False
    strategy: StrategyParam = ""
    keep_routes: Annotated[bool, Query("Go to other containers, and keep the live routes")] = False
    restore_access: _RestoreAccessParam = False


class PlanRollbackWithData(Call[RollbackWithDataPlanResponse], frozen=True):
    """Plan the rollback of a service with its data."""

    route = Route("GET", "/v1/services/{name}/rollback-with-data", role="read")
    name: str
    to: Annotated[
        int | None, Query("Revision from before an earlier upgrade", maximum=MAX_INDEX)
    ] = None
    volume: Annotated[tuple[str, ...], Query("A volume that the rollback must restore")] = ()
    upgrade: Annotated[str, Query("Deploy whose backups to restore, instead of `to`")] = ""


class PlanSourceResume(Call[SourceResumePlanResponse], frozen=True):
    """Show what resuming a source would do."""

    route = Route("GET", "/v1/sources/{name}/resume", role="read")
    name: str


class FindHotfixBase(Call[HotfixBaseResponse], frozen=True):
    """Get the variables and commits that a hotfix starts from."""

    route = Route("POST", "/v1/plan/base", role="read", audit_exempt=True, accepts_manifest=True)
    body: ManifestFilesRequest
    var: VariablesParam = ()
    environment: EnvironmentParam = None


class PlanDeploy(Call[DeployPlanResponse], frozen=True):
    """Plan the deploy of a manifest."""

    route = Route(
        "POST",
        "/v1/plan",
        role="read",
        audit_exempt=True,
        accepts_manifest=True,
        headers=MANIFEST_HEADERS,
    )
    body: ManifestFilesRequest
    prune: PruneParam = False
    strategy: StrategyParam = ""
    timeout: PullTimeoutParam = ""
    var: VariablesParam = ()
    no_cache: NoCacheParam = False
    environment: EnvironmentParam = None
    directory: str = ""
    checkout: str = ""
