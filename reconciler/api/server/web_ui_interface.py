"""The interface through which the API server serves the web UI without importing it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp

from reconciler.api.server.server_dependencies import ApiServerDependencies

SHELL_PATH_PREFIX = "/shell/"
"""Path prefix of a web shell's websocket. The allocation id follows it."""


class WebUi(Protocol):
    """The interface through which the API server passes requests to the web UI."""

    def is_ui_path(self, path: str) -> bool:
        """Return whether a path belongs to the web UI."""

    async def handle_request(self, request: Request) -> Response:
        """Handle a request for a page, a static file or a form."""

    def build_session_headers(self, request: Request) -> dict[str, str]:
        """Return the headers that authenticate an API call for the request's session.

        There are none if the request has no session or is cross-origin.
        """

    def is_same_origin(self, request: Request) -> bool:
        """Return whether a page of this web UI sent the request."""

    def preload(self) -> None:
        """Start loading the templates, because a browser is about to connect."""


WebUiFactory = Callable[[ASGIApp, ApiServerDependencies, asyncio.Event, float], WebUi]
"""Creates the web UI from the API application, its backend, the event that is set at shutdown, and
the heartbeat interval of streams in seconds."""
