"""Decide whether a spec records a route's explicit `tls = false`. Pure.

A route with a login redirects to HTTPS unless its manifest says so. Older nodes cannot read that
choice, so both it and the redirect begin with a service's first deploy after the upgrade.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Service
from reconciler.language.spec import ServiceSpec, Workload

PLAIN_HTTP_FORMAT = 22


def can_redirect_logins(state: State, service: Service, spec: ServiceSpec) -> bool:
    """Return True unless `spec` dates from before the upgrade, which has dropped any `tls = false`.

    A scaling, a restart and a rollback reuse such a spec without reading its manifest.
    """
    return state.all_nodes_support_format(PLAIN_HTTP_FORMAT) and not any(
        revision.at_ms < state.new_defaults_ms
        and replace(state.spec_of_revision(revision), replicas=spec.replicas) == spec
        for revision in service.revisions
    )


def with_recordable_plain_http[Spec: Workload](spec: Spec, state: State) -> Spec:
    """Return a manifest's spec with `tls = false` only on the routes that may have a login, so that
    other manifests leave the way back to the previous release open.

    An environment or a preview can get a password without a deploy.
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
    return replace(spec, routes=routes)
