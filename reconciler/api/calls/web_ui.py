"""The API calls for the web UI's settings."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.tokens import ConfigureWebUiRequest, WebUiSettingsResponse


class ShowUiSettings(Call[WebUiSettingsResponse], frozen=True):
    """Get the host and single sign-on settings of the web UI."""

    route = Route("GET", "/v1/pages", role="read")


class SetUiSettings(Call[WebUiSettingsResponse], frozen=True):
    """Configure the host or single sign-on of the web UI."""

    route = Route("PUT", "/v1/pages", role="admin")
    body: ConfigureWebUiRequest
