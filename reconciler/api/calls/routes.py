"""The API calls for routes."""

from __future__ import annotations

from reconciler.api.calls import Call, ProjectParam, Route
from reconciler.api.types.rows import RouteList


class ListRoutes(Call[RouteList], frozen=True):
    """List routes and TCP/UDP ports with their addresses."""

    route = Route("GET", "/v1/routes", role="read")
    project: ProjectParam = ""
