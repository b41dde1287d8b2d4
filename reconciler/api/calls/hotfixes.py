"""The API calls for hotfixes."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.hotfixes import HotfixList


class ListHotfixes(Call[HotfixList], frozen=True):
    """List hotfixes: manual changes that differ from their source."""

    route = Route("GET", "/v1/hotfixes", role="read")


class DiscardHotfix(Call[DeletedResourceResponse], frozen=True):
    """Discard a hotfix and redeploy from the source."""

    route = Route("POST", "/v1/hotfixes/{service}/discard", role="deploy", status=202)
    service: str
