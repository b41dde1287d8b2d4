"""Request and response types for the mirrors of image registries."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import ApiResponse


class SetRegistryMirrorsRequest(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """The URLs of a registry's mirrors, in the order in which they are tried (`PUT
    /v1/registries/{name}`).
    """

    mirrors: tuple[str, ...]


class RegistryRow(msgspec.Struct, frozen=True, kw_only=True):
    """An image registry, such as `docker.io`, and the URLs of its mirrors."""

    name: str
    mirrors: tuple[str, ...]


class RegistryResponse(RegistryRow, frozen=True, kw_only=True):
    """The API response that describes the mirrors of one registry."""

    index: int


class RegistryList(ApiResponse, frozen=True, kw_only=True):
    """The registries that have mirrors, sorted by name (`GET /v1/registries`)."""

    registries: tuple[RegistryRow, ...]
