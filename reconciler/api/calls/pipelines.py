"""The API call for pipelines."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.pipelines import PipelineList


class ListPipelines(Call[PipelineList], frozen=True):
    """List each repository's stages, with the commit at each and how far it is behind."""

    route = Route("GET", "/v1/pipelines", role="read")
