"""Response type of a service's effective manifest."""

from __future__ import annotations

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
