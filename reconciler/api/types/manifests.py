"""Response types of a service's effective manifest, and of the export of manifests."""

from __future__ import annotations

from typing import Literal

import msgspec

from reconciler.api.types.answers import ApiResponse


class EffectiveManifest(ApiResponse, frozen=True, kw_only=True):
    """The API response with a service's current settings, including defaults (`GET
    /v1/services/{name}/manifest`).

    `settings` maps the field names of a plan to their values. It is empty, and `revision` is 0,
    until the first deploy has finished.
    """

    name: str
    revision: int
    settings: dict[str, str]


class OmittedSourceRow(msgspec.Struct, frozen=True):
    """A source that an export leaves out. `url` is its repository, or "" for a preview."""

    kind: Literal["source", "environment", "preview"]
    name: str
    url: str


class ManifestExport(ApiResponse, frozen=True, kw_only=True):
    """The manifests of everything that was deployed by hand (`GET /v1/manifests`).

    `files` maps relative paths to contents in base64. Each project has its own directory.
    """

    files: dict[str, bytes]
    omitted: tuple[OmittedSourceRow, ...]
    warnings: tuple[str, ...]
