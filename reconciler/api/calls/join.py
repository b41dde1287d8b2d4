"""The API calls for nodes that join the cluster."""

from __future__ import annotations

from reconciler.api.calls import Call, RawCall, Route
from reconciler.executor.requests import JoinRequest, JoinResponse

MAX_JOIN_BYTES = 64 * 1024


class DownloadClusterCa(RawCall, frozen=True):
    """Get the cluster's CA certificate, for nodes that join."""

    route = Route(
        "GET",
        "/v1/join/ca",
        role="read",
        served_by="here",
        public=True,
        download_media_type="application/x-pem-file",
    )


class JoinNode(Call[JoinResponse], frozen=True):
    """Join the cluster with a join token."""

    route = Route(
        "POST",
        "/v1/join",
        role="admin",
        error_statuses=(401, 403, 429),
        public=True,
        max_body_bytes=MAX_JOIN_BYTES,
    )
    body: JoinRequest
