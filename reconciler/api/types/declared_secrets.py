"""The API types for secrets that git sources declare."""

from __future__ import annotations

import msgspec

from reconciler.api.types.answers import ApiResponse


class SourceAgeKey(ApiResponse, frozen=True, kw_only=True):
    """The response of `GET /v1/sources/{name}/key`: the source's public age key (`age1…`)."""

    name: str
    key: str


class AssignSecretToSourceRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of `PUT /v1/secrets/{name}/source`: the git source that may write the secret."""

    source: str


class AssignSecretToSourceResponse(ApiResponse, frozen=True, kw_only=True):
    """The response of `PUT /v1/secrets/{name}/source`."""

    name: str
    source: str
