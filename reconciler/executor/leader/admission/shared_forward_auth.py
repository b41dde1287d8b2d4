"""Let an environment or a project use an outside authentication service if it has none of its own.

Only the ingress calls that service, so their containers still cannot reach it.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.language.read import ManifestReadResult
from reconciler.language.spec import Manifest, Route
from reconciler.language.suffixed_names import suffixed_name
from reconciler.plan.diff import services_to_prune


def share_production_auth_services(
    original: Manifest,
    rewritten: ManifestReadResult,
    state: State,
    request: DeployRequest,
    suffix: str,
) -> ManifestReadResult:
    """Point each `forward_auth` back at production's service if the environment or project
    `suffix` will have none of that name after this deploy.
    """
    manifest = rewritten.manifest
    own = {spec.name for spec in (*manifest.services, *manifest.tasks)}
    project = rewritten.project.name
    removed = services_to_prune(own, state, request.owner, project) if request.prune else ()
    production_by_copy = {
        copy: name
        for spec in original.services
        for name in spec.forward_auth_services
        if (copy := suffixed_name(name, suffix)) not in own
        and (copy in removed or state.live_spec(copy) is None)
        and _is_in_production(state, name)
    }

    def share(route: Route) -> Route:
        target = route.forward_auth_target
        if target is None or target.service not in production_by_copy:
            return route
        shared = replace(target, service=production_by_copy[target.service])
        return replace(route, forward_auth=shared.url)

    services = (replace(spec, routes=tuple(map(share, spec.routes))) for spec in manifest.services)
    return replace(rewritten, manifest=replace(manifest, services=tuple(services)))


def shared_auth_service_warnings(
    rewritten: Manifest, state: State, environment: str
) -> Iterator[str]:
    """Yield a warning for each service of an environment that production authenticates for."""
    own = {spec.name for spec in rewritten.services}
    for spec in rewritten.services:
        for name in sorted(spec.forward_auth_services - own):
            if _is_in_production(state, name):
                yield (
                    f"{spec.name} authenticates requests with production's {name}, because "
                    f"environment {environment} has no {suffixed_name(name, environment)}"
                )


def _is_in_production(state: State, service: str) -> bool:
    spec = state.live_spec(service)
    return spec is not None and not spec.environment and not spec.preview_alias
