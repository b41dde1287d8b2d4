"""Decide when a service's routes begin to redirect to HTTPS. Pure.

Earlier releases have stored `tls = false` only on a route that may have a login. So the other
routes redirect only from the next deploy that takes their spec from a manifest.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.same_version import is_same_declared_spec

PLAIN_HTTP_FORMAT = 22
"""The first data format in which a route with a login redirects."""
HTTPS_DEFAULT_FORMAT = 23
"""The first data format in which every route redirects."""


def with_recordable_plain_http[Spec: Workload](spec: Spec, state: State, digest: str = "") -> Spec:
    """Return a manifest's spec as an earlier release stores it, while a node runs that release, or
    if its `tls = false` would be the only change of a service with the image `digest`.
    """
    if not isinstance(spec, ServiceSpec) or not any(r.allows_plain_http for r in spec.routes):
        return spec
    is_supported = state.all_nodes_support_format(PLAIN_HTTP_FORMAT)
    may_get_password = bool(spec.environment or spec.preview_alias)
    routes = tuple(
        route
        if is_supported and (may_get_password or route.auth or route.forward_auth)
        else replace(route, allows_plain_http=False)
        for route in spec.routes
    )
    earlier = replace(spec, routes=routes)
    if state.all_nodes_support_format(HTTPS_DEFAULT_FORMAT):
        return earlier if _is_unchanged(earlier, digest, state) else spec
    return earlier


def _is_unchanged(spec: ServiceSpec, digest: str, state: State) -> bool:
    """Return True if a service does not redirect yet, and runs this version or has it in git."""
    live = state.live_revision(spec.name)
    if live is None or live.redirects_to_https:
        return False
    service = state.services[spec.name]
    return any(
        revision.digest == digest and is_same_declared_spec(spec, state.spec_of_revision(revision))
        for revision in service.revisions
        if revision is live or revision.spec_hash == service.source_spec_hash
    )


def can_begin_redirects(declared: ServiceSpec, recorded: ServiceSpec, state: State) -> bool:
    """Return True if all nodes can redirect, and a spec has each `tls = false` of its manifest."""
    return declared.routes == recorded.routes and state.all_nodes_support_format(
        HTTPS_DEFAULT_FORMAT
    )


def announce_redirects(spec: ServiceSpec) -> tuple[str, ...]:
    """Return the plan's line for a service whose routes begin to redirect, if any of them does."""
    if all(r.tls or r.allows_plain_http or r.auth or r.forward_auth for r in spec.routes):
        return ()
    return (
        f"{spec.name} now redirects HTTP to HTTPS on each host that has a certificate; to keep "
        "plain HTTP, write `tls = false` in the route",
    )
