"""The API calls for the releases of a git source."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.releases import CommitProgressResponse, ReleaseList


class ListReleases(Call[ReleaseList], frozen=True):
    """List the releases of a source, newest first."""

    route = Route("GET", "/v1/sources/{name}/releases", role="read")
    name: str


class ShowCommitProgress(Call[CommitProgressResponse], frozen=True):
    """Get what has become of a commit of a source."""

    route = Route("GET", "/v1/sources/{name}/commits/{commit}", role="read", served_by="lead")
    name: str
    commit: str
