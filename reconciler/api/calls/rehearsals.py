"""The API calls for rehearsals."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Query, Route, Stream
from reconciler.api.calls.deploys import (
    MANIFEST_HEADERS,
    EnvironmentParam,
    NoCacheParam,
    PruneParam,
    PullTimeoutParam,
    StrategyParam,
    VariablesParam,
)
from reconciler.api.types.rows import ManifestFilesRequest
from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS


class RehearseDeploy(Stream[RehearsalReport], frozen=True):
    """Rehearse the deploy of a manifest under simulated failures."""

    route = Route(
        "POST",
        "/v1/rehearse",
        role="read",
        audit_exempt=True,
        streams="rehearsal",
        accepts_manifest=True,
        headers=MANIFEST_HEADERS,
        idempotent=True,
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


class RehearseService(Stream[RehearsalReport], frozen=True):
    """Rehearse a restart, rollback or scale of a service."""

    route = Route(
        "POST",
        "/v1/services/{name}/rehearse",
        role="read",
        audit_exempt=True,
        streams="rehearsal",
        idempotent=True,
    )
    name: str
    change: Annotated[
        str, Query("Operation to rehearse", values=("restart", "rollback", "scale"))
    ] = ""
    replicas: Annotated[
        int | None, Query("New number of replicas, if `change` is `scale`", maximum=MAX_REPLICAS)
    ] = None
    restore_access: Annotated[
        bool, Query("Restore the earlier access rules too, if `change` is `rollback`")
    ] = False
