"""The API calls for the status and health of the cluster."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import MAX_INDEX, Call, Query, RawCall, Route
from reconciler.api.types.rows import ClusterStatusResponse, LivenessResponse, ReadinessResponse


class ShowStatus(Call[ClusterStatusResponse], frozen=True):
    """Get the cluster status."""

    route = Route("GET", "/v1/status", role="read")
    at: Annotated[
        int | None,
        Query("Return the status as it was at this log index", minimum=1, maximum=MAX_INDEX),
    ] = None
    alarms: Annotated[bool, Query("Include active alarms as structured records")] = False


class CheckLiveness(Call[LivenessResponse], frozen=True):
    """Check that the node is alive."""

    route = Route("GET", "/healthz", role="read", served_by="here", public=True)


class CheckReadiness(Call[ReadinessResponse], frozen=True):
    """Check that the node is ready: it knows the leader."""

    route = Route("GET", "/readyz", role="read", served_by="here", public=True)


class DownloadOpenApi(RawCall, frozen=True):
    """Get this OpenAPI document."""

    route = Route("GET", "/v1/openapi.json", role="read", served_by="here")
