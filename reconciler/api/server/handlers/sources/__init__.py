"""Handlers for git sources, with their gates, previews and webhooks."""

from reconciler.api.server.handlers.sources import (
    edit,
    gates,
    lifecycle,
    pipelines,
    previews,
    release,
    webhooks,
)

CALLS = (
    *lifecycle.CALLS,
    *edit.CALLS,
    *gates.CALLS,
    *release.CALLS,
    *previews.CALLS,
    *webhooks.CALLS,
    *pipelines.CALLS,
)
