"""The API calls for host folders."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.folders import (
    HostFolderList,
    HostFolderResponse,
    RegisterHostFolderRequest,
)


class ListHostFolders(Call[HostFolderList], frozen=True):
    """List host folders."""

    route = Route("GET", "/v1/folders", role="read")


class RegisterHostFolder(Call[HostFolderResponse], frozen=True):
    """Register a host folder."""

    route = Route("PUT", "/v1/folders/{name}", role="admin")
    name: str
    body: RegisterHostFolderRequest


class UnregisterHostFolder(Call[DeletedResourceResponse], frozen=True):
    """Unregister a host folder."""

    route = Route("DELETE", "/v1/folders/{name}", role="admin")
    name: str
