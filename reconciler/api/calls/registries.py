"""The API calls for the mirrors of image registries."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.registries import (
    RegistryList,
    RegistryResponse,
    SetRegistryMirrorsRequest,
)


class ListRegistries(Call[RegistryList], frozen=True):
    """List the registries that have mirrors."""

    route = Route("GET", "/v1/registries", role="read")


class SetRegistryMirrors(Call[RegistryResponse], frozen=True):
    """Set the mirrors of a registry."""

    route = Route("PUT", "/v1/registries/{name}", role="admin")
    name: str
    body: SetRegistryMirrorsRequest


class RemoveRegistryMirrors(Call[DeletedResourceResponse], frozen=True):
    """Remove the mirrors of a registry."""

    route = Route("DELETE", "/v1/registries/{name}", role="admin")
    name: str
