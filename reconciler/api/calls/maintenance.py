"""The API calls for a service's maintenance mode."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.maintenance import MaintenanceResponse, StartMaintenanceRequest

_PATH = "/v1/services/{name}/maintenance"


class StartMaintenance(Call[MaintenanceResponse], frozen=True):
    """Turn on a service's maintenance mode."""

    route = Route("PUT", _PATH, role="deploy", checks_service_scope=True)
    name: str
    body: StartMaintenanceRequest


class EndMaintenance(Call[MaintenanceResponse], frozen=True):
    """Turn off a service's maintenance mode."""

    route = Route("DELETE", _PATH, role="deploy", checks_service_scope=True)
    name: str
