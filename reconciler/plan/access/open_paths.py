"""Refuse a manifest that protects a path on one host, and opens it on another by accident. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from reconciler.fsm.certificate_hosts import live_service_specs
from reconciler.fsm.state import State
from reconciler.language.read import ManifestReadResult
from reconciler.language.routes import ROUTE_SCHEMA
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import Route, ServiceSpec
from reconciler.plan.access.route_rules import (
    RouteOwners,
    find_serving_host,
    find_serving_route,
    get_access_rule,
    group_routes_by_host,
)
from reconciler.plan.diff import ServiceDiff


def find_paths_open_on_other_hosts(
    reading: ManifestReadResult, diffs: Sequence[ServiceDiff], state: State
) -> Iterator[Problem]:
    """Yield a problem for each protected path that a deploy opens on a service's other host.

    A host's own route for the path is a decision. A rule that is already live beside an open host
    stays allowed.
    """
    specs = [diff.spec for diff in diffs if diff.spec and any(map(_is_guard, diff.spec.routes))]
    if not specs:
        return
    live = {spec.name: spec for spec in live_service_specs(state)}
    before = group_routes_by_host(live.values())
    planned = {**live, **{diff.service: diff.spec for diff in diffs}}
    after = group_routes_by_host(filter(None, planned.values()))
    for spec in specs:
        new = {
            (opening.host, guard.path): (guard, opening)
            for guard, opening in iter_openings(after, spec)
            if not _is_live_opening(before, live.get(spec.name), guard, opening.host)
        }
        for guard, opening in new.values():
            yield _describe_open_path(reading, spec.name, guard, opening)


def iter_openings(
    hosts: Mapping[str, RouteOwners], spec: ServiceSpec
) -> Iterator[tuple[Route, Route]]:
    """Yield each route that protects a path, with each route that opens it on another host."""
    names = sorted({route.host for route in spec.routes})
    for guard in filter(_is_guard, reversed(spec.routes)):
        for host in names:
            if opening := _find_opening(hosts, spec, guard, host):
                yield guard, opening


def _is_live_opening(
    hosts: Mapping[str, RouteOwners], live: ServiceSpec | None, guard: Route, host: str
) -> bool:
    """Return True if a service runs with a guard's rule, and with its path open on `host`."""
    return live is not None and any(
        _find_opening(hosts, live, route, host)
        for route in live.routes
        if (route.host, route.path) == (guard.host, guard.path)
        and get_access_rule(route) == get_access_rule(guard)
    )


def _is_guard(route: Route) -> bool:
    """Return True if a route protects a part of its service. With `strip_prefix`, the service sees
    no such part.
    """
    return not (get_access_rule(route).is_open or route.path == "/" or route.strip_prefix)


def _find_opening(
    hosts: Mapping[str, RouteOwners], spec: ServiceSpec, guard: Route, host: str
) -> Route | None:
    """Return the route through which everyone reaches a guard's path on a host, or None."""
    owners = hosts.get(find_serving_host(hosts, host), {})
    route = find_serving_route(owners, guard.path)
    if route is None or route.redirect or owners[route] != spec.name:
        return None
    return route if get_access_rule(route).is_open and _leads_past(route, guard, spec) else None


def _leads_past(opening: Route, guard: Route, spec: ServiceSpec) -> bool:
    """Return True if a route for a shorter path passes the guard's path to the same server."""
    changes_path = opening.strip_prefix and opening.path != "/"
    has_same_port = (opening.port or spec.port) == (guard.port or spec.port)
    return opening.path != guard.path and has_same_port and not changes_path


def _describe_open_path(
    reading: ManifestReadResult, service: str, guard: Route, opening: Route
) -> Problem:
    rules = [
        f'{name} = "{text}"' for name in ("auth", "forward_auth") if (text := getattr(guard, name))
    ]
    rules += [
        f"{name} = {ROUTE_SCHEMA.attributes[name].formatter(values)}"
        for name in ("auth_headers", "allow")
        if (values := getattr(guard, name))
    ]
    return reading.field_position(service, f"route.{opening.host}{opening.path}").to_problem(
        f"{service} protects {guard.path} on {guard.host}, but {opening.host} opens it to everyone",
        f'add route "{opening.host}" {{ path = "{guard.path}"; {"; ".join(rules)} }}; '
        "if the path is public there, add that route with only its `path`",
    )
