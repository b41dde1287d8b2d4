"""The API calls for reading services."""

from __future__ import annotations

from reconciler.api.calls import Call, ProjectParam, Route
from reconciler.api.types.manifests import EffectiveManifest, ManifestExport
from reconciler.api.types.rows import ServiceList, ServiceResponse


class ListServices(Call[ServiceList], frozen=True):
    """List services."""

    route = Route("GET", "/v1/services", role="read")
    project: ProjectParam = ""


class ShowService(Call[ServiceResponse], frozen=True):
    """Get a service with its revisions and finished allocations."""

    route = Route("GET", "/v1/services/{name}", role="read")
    name: str


class ShowManifest(Call[EffectiveManifest], frozen=True):
    """Show a service's effective settings, with secrets by name only."""

    route = Route("GET", "/v1/services/{name}/manifest", role="read")
    name: str


class ExportManifests(Call[ManifestExport], frozen=True):
    """Export everything that was deployed by hand as manifests."""

    route = Route("GET", "/v1/manifests", role="admin")
