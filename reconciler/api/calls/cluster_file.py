"""The API calls for the cluster file."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.cluster_file import (
    ClusterApplyResponse,
    ClusterFileRequest,
    ClusterFileResponse,
    ClusterPlanResponse,
)


class ExportClusterFile(Call[ClusterFileResponse], frozen=True):
    """Export the cluster's settings as a cluster file."""

    route = Route("GET", "/v1/cluster-file", role="read")


class PlanClusterFile(Call[ClusterPlanResponse], frozen=True):
    """Plan a cluster file."""

    route = Route("POST", "/v1/cluster-file/plan", role="read", audit_exempt=True)
    body: ClusterFileRequest


class ApplyClusterFile(Call[ClusterApplyResponse], frozen=True):
    """Apply a cluster file."""

    route = Route("PUT", "/v1/cluster-file", role="admin", idempotent=True)
    body: ClusterFileRequest
