"""The API calls for deploys, and for the changes to services that start a deploy."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import (
    Call,
    CallOrStream,
    Header,
    Method,
    ProjectParam,
    Query,
    Route,
    Stream,
)
from reconciler.api.types.progress import ProgressEventData
from reconciler.api.types.rows import (
    DeployList,
    DeployResponse,
    DetachedDeployResponse,
    ManifestFilesRequest,
    RollbackServiceRequest,
    ScaleServiceRequest,
)
from reconciler.api.types.sources import RollbackSourceRequest
from reconciler.api.types.upgrades import RollbackWithDataRequest

PruneParam = Annotated[bool, Query("Remove the owner's services that are not in the manifest")]
StrategyParam = Annotated[
    str,
    Query(
        "Deploy strategy for all services, overriding the manifest",
        values=("auto", "surge", "rolling", "recreate"),
    ),
]
PullTimeoutParam = Annotated[str, Query("Timeout for image pulls, such as 5m", is_duration=True)]
VariablesParam = Annotated[
    tuple[str, ...], Query("NAME=VALUE, which sets ${var.NAME}; may be repeated")
]
NoCacheParam = Annotated[bool, Query("Rebuild every image without the build cache")]
EnvironmentParam = Annotated[
    str | None, Query("Environment to deploy to, such as staging (default: production)")
]
AllowUnsafeParam = Annotated[
    tuple[str, ...],
    Query(
        "A service that this deploy may separate from its data; may be repeated", is_audited=True
    ),
]
DANGERS = ("hotfix", "takeover", "prune")
MAX_DEPLOY_LIMIT = 1_000
_Also = Annotated[
    tuple[str, ...], Query("Another service to include in the same deploy; may be repeated")
]


class DeployCall(CallOrStream[DetachedDeployResponse], frozen=True, kw_only=True):
    """A call that starts a deploy. The response is its event stream, unless `detach` is set."""

    detach: Annotated[
        bool, Query("Respond with 202 and the URL of the event stream as soon as the deploy starts")
    ] = False
    wait: Annotated[
        bool, Query("Wait for conflicting deploys to finish, and report them in the stream")
    ] = False


# A header, because older nodes reject an unknown query parameter.
MANIFEST_HEADERS = (
    Header(
        "directory",
        "mill-manifest-directory",
        "manifest directory",
        "Name of the manifest's directory, percent-encoded; it helps to tell stacks apart",
    ),
    Header(
        "checkout",
        "mill-checkout",
        "checkout",
        "Set by the CLI: the commits that its checkout adds or lacks, for a hotfix's warnings",
    ),
)


def _make_deploy_route(method: Method, path: str, *, accepts_manifest: bool = False) -> Route:
    return Route(
        method,
        path,
        role="deploy",
        status=202,
        checks_service_scope=True,
        idempotent=True,
        streams="deploy",
        accepts_manifest=accepts_manifest,
        headers=MANIFEST_HEADERS if accepts_manifest else (),
    )


class DeployCommitPreview(Stream[ProgressEventData], frozen=True):
    """Create a temporary preview of a commit, which is removed when the client disconnects."""

    route = Route("POST", "/v1/sources/{name}/try", role="deploy", streams="deploy")
    name: str
    commit: Annotated[str, Query("Full ID of the commit")] = ""


class StartDeploy(DeployCall, frozen=True):
    """Deploy a manifest."""

    route = _make_deploy_route("POST", "/v1/deploy", accepts_manifest=True)
    body: ManifestFilesRequest
    prune: PruneParam = False
    strategy: StrategyParam = ""
    timeout: PullTimeoutParam = ""
    var: VariablesParam = ()
    no_cache: NoCacheParam = False
    environment: EnvironmentParam = None
    directory: str = ""
    checkout: str = ""
    hold: Annotated[bool, Query("Keep this hotfix until a commit has its changes")] = False
    allow_unsafe: AllowUnsafeParam = ()
    refuse: Annotated[
        tuple[str, ...],
        Query("A danger that `mill deploy` refuses without `--yes`; may be repeated", DANGERS),
    ] = ()


class ListDeploys(Call[DeployList], frozen=True):
    """List deploys, newest first."""

    route = Route("GET", "/v1/deploys", role="read")
    limit: Annotated[
        int | None, Query("Maximum number of deploys", minimum=1, maximum=MAX_DEPLOY_LIMIT)
    ] = None
    project: ProjectParam = ""


class ShowDeploy(Call[DeployResponse], frozen=True):
    """Get a deploy."""

    route = Route("GET", "/v1/deploys/{id}", role="read")
    id: str


class FollowDeploy(Stream[ProgressEventData], frozen=True):
    """Stream a deploy's events, from the start or after Last-Event-ID."""

    route = Route(
        "GET",
        "/v1/deploys/{id}/events",
        role="read",
        served_by="here",
        streams="deploy",
        allows_local_stale=True,
    )
    id: str


class CancelDeploy(Call[DeployResponse], frozen=True):
    """Cancel a running deploy and roll it back."""

    route = Route(
        "POST", "/v1/deploys/{id}/cancel", role="deploy", status=202, checks_service_scope=True
    )
    id: str
    hold: Annotated[
        bool, Query("Also hold the source of the deploy's workloads", is_audited=True)
    ] = False


class RestartServices(DeployCall, frozen=True):
    """Restart a service."""

    route = _make_deploy_route("POST", "/v1/services/{name}/restart")
    name: str
    also: _Also = ()
    strategy: StrategyParam = ""
    allow_unsafe: AllowUnsafeParam = ()


class RestartServicesAlias(DeployCall, frozen=True):
    """Restart a service (alias of /v1/services/{name}/restart)."""

    route = _make_deploy_route("POST", "/v1/restart/{name}")
    name: str
    also: _Also = ()
    strategy: StrategyParam = ""
    allow_unsafe: AllowUnsafeParam = ()


class RollbackServices(DeployCall, frozen=True):
    """Roll a service back to an earlier revision."""

    route = _make_deploy_route("POST", "/v1/services/{name}/rollback")
    name: str
    body: RollbackServiceRequest
    also: _Also = ()
    strategy: StrategyParam = ""


class RollbackServiceWithData(DeployCall, frozen=True):
    """Undo a service's upgrade, and restore the backups that preceded it."""

    route = Route(
        "POST",
        "/v1/services/{name}/rollback-with-data",
        role="admin",
        status=202,
        idempotent=True,
        streams="deploy",
    )
    name: str
    body: RollbackWithDataRequest


class RollbackSource(DeployCall, frozen=True):
    """Roll a source back to an earlier commit."""

    route = _make_deploy_route("POST", "/v1/sources/{name}/rollback")
    name: str
    body: RollbackSourceRequest
    strategy: StrategyParam = ""


class ScaleService(DeployCall, frozen=True):
    """Scale a service."""

    route = _make_deploy_route("POST", "/v1/services/{name}/scale")
    name: str
    body: ScaleServiceRequest


class RemoveServices(DeployCall, frozen=True):
    """Remove a service."""

    route = _make_deploy_route("DELETE", "/v1/services/{name}")
    name: str
    also: _Also = ()
