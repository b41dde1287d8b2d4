"""`GET /v1/services/{name}/manifest`: the effective settings of a service."""

from __future__ import annotations

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.types.manifests import EffectiveManifest
from reconciler.errors import NotFound
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.plan.diff import truncate_and_append_hash
from reconciler.plan.plan_json import format_pinned_image


async def show_manifest(ctx: RequestContext) -> Response:
    """Return the effective settings of a service's live revision, including defaults.

    Secrets are shown by name only.
    """
    state = await ctx.read_cluster_state()
    name = ctx.path_param("name")
    if name not in state.services:
        raise NotFound(f"service {name[:64]} not found", hint="list them with: mill services")
    revision, settings = state.live_revision(name), {}
    if revision is not None:
        spec = state.spec_of_revision(revision)
        # Long values are cut as in `mill plan` and `mill why`, which have the same audience.
        settings = {
            field: truncate_and_append_hash(text)
            for field, text in render_spec_fields(spec).items()
            if text
        }
        settings["image"] = format_pinned_image(spec.image, revision.digest)
        settings |= {f"secret.{pin.name}": f"version {pin.version}" for pin in revision.secrets}
    return responses.json_response(
        EffectiveManifest(
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            name=name,
            revision=revision.number if revision else 0,
            settings=settings,
        )
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/services/{name}/manifest",
        show_manifest,
        "Show a service's effective settings, with secrets by name only",
        role="read",
        served_by="read",
        response_type=EffectiveManifest,
    ),
)
