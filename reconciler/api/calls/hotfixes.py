"""The API calls for hotfixes."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Query, Route
from reconciler.api.types.hotfixes import (
    HotfixDiscardResponse,
    HotfixList,
    HotfixResolutionResponse,
)

_ExpectedCommit = Annotated[
    str, Query("Reject the request unless it acts on this commit", is_audited=True)
]
_ExpectedHotfix = Annotated[str, Query("Reject the request unless this hotfix is still running")]


class ListHotfixes(Call[HotfixList], frozen=True):
    """List hotfixes: manual changes that differ from their source."""

    route = Route("GET", "/v1/hotfixes", role="read")


class DiscardHotfix(Call[HotfixDiscardResponse], frozen=True):
    """Discard a hotfix and redeploy from the source."""

    route = Route("POST", "/v1/hotfixes/{service}/discard", role="deploy", status=202)
    service: str
    commit: _ExpectedCommit = ""
    hotfix: _ExpectedHotfix = ""


class PlanHotfixDiscard(Call[HotfixDiscardResponse], frozen=True):
    """Show which commit would replace a discarded hotfix."""

    route = Route("POST", "/v1/hotfixes/{service}/discard/plan", role="deploy", audit_exempt=True)
    service: str


class ResolveHotfix(Call[HotfixResolutionResponse], frozen=True):
    """Declare that the head of the branch has a hotfix's fix."""

    route = Route("POST", "/v1/hotfixes/{service}/resolve", role="deploy")
    service: str
    commit: _ExpectedCommit = ""
    hotfix: _ExpectedHotfix = ""


class PlanHotfixResolution(Call[HotfixResolutionResponse], frozen=True):
    """Show how the head of the branch differs from a hotfix."""

    route = Route("POST", "/v1/hotfixes/{service}/resolve/plan", role="deploy", audit_exempt=True)
    service: str
