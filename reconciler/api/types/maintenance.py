"""Request and response types for a service's maintenance mode."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import ApiResponse


class StartMaintenanceRequest(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """The page for a service's visitors (`PUT /v1/services/{name}/maintenance`).

    The `message` is plain text. An empty one keeps the current or the default page.
    """

    message: str = ""


class MaintenanceRow(msgspec.Struct, frozen=True, kw_only=True):
    """Who turned on a service's maintenance mode, and when."""

    by: str
    at: str


class MaintenanceResponse(ApiResponse, frozen=True, kw_only=True):
    """A service's maintenance mode, which is null if it is off.

    `notes` say what the mode does not affect. `warnings` name the routes and nodes whose visitors
    do not see the requested result.
    """

    service: str
    maintenance: MaintenanceRow | None
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
