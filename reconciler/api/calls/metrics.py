"""The API calls for metrics."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Query, RawCall, Route
from reconciler.api.types.alarms import ResourceUsageResponse, TimeSeriesResponse


class ExportMetrics(RawCall, frozen=True):
    """Get the metrics of all nodes in the Prometheus text format."""

    route = Route("GET", "/v1/metrics", role="read", download_media_type="text/plain")


class ShowTimeSeries(Call[TimeSeriesResponse], frozen=True):
    """Get time series of the last 24 hours for each host and service."""

    route = Route("GET", "/v1/curves", role="read")
    recent: Annotated[bool, Query("Return the last 72 minutes in 15-second steps instead")] = False


class ShowResourceUsage(Call[ResourceUsageResponse], frozen=True):
    """Get the current resource usage of nodes and allocations."""

    route = Route("GET", "/v1/top", role="read")
