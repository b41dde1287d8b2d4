"""Combine an earlier revision with the live routes, and describe how the two differ. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from reconciler.language.routes import ROUTE_SCHEMA
from reconciler.language.spec import Route, ServiceSpec
from reconciler.plan.access.port_allow_lists import (
    format_allow_list,
    keep_allow_lists,
    map_allow_lists,
)
from reconciler.plan.probe_hosts import select_probe_host
from reconciler.plan.releases.hotfixes import join_with_limit

MAX_LISTED_ROUTES = 10
MAX_DIFFERENCES = 50
MAX_VALUE_CHARS = 200
"""These limits keep the warnings for hundreds of routes within a log entry."""
_COMPARED_ATTRIBUTES = (
    *("auth", "forward_auth", "auth_headers", "allow", "rate", "rate_total", "max_body"),
    *("port", "protocol"),
)
"""The attributes that decide who reaches a container, and at which port."""


def with_routes_of(target: ServiceSpec, live: ServiceSpec) -> ServiceSpec:
    """Return `target` with the live routes and allow lists. It keeps the `Host` of its probe,
    because the earlier version may not know a newer host.
    """
    spec = replace(target, routes=live.routes, listens=keep_allow_lists(target, live))
    if spec.health.kind == "http" and select_probe_host(spec) != select_probe_host(target):
        return replace(spec, restored_probe_host=select_probe_host(target))
    return spec


def describe_kept_rules(target: ServiceSpec, live: ServiceSpec, label: str) -> list[str]:
    """Return a warning for each access rule or port of the live routes that differs in `target`,
    which the warning calls `label`.
    """
    places_by_difference: dict[tuple[str, str, str], list[str]] = {}
    for place, earlier, kept in _pair_routes(target, live):
        for name in _COMPARED_ATTRIBUTES:
            old = _format_attribute(earlier, name, target.port)
            new = _format_attribute(kept, name, target.port)
            if old != new:
                places_by_difference.setdefault((name, old, new), []).append(place)
    earlier_lists = map_allow_lists([target])
    for port, allow in map_allow_lists([live]).items():
        if (earlier_list := earlier_lists.get(port, ())) != allow:
            difference = "allow", format_allow_list(earlier_list), format_allow_list(allow)
            places_by_difference.setdefault(difference, []).append(f"tcp port {port}")
    warnings = [
        f"{live.name} keeps {name} {_shorten(new)} on {join_with_limit(places, MAX_LISTED_ROUTES)}"
        f"; {label} had {_shorten(old)}"
        for (name, old, new), places in places_by_difference.items()
    ]
    if omitted := warnings[MAX_DIFFERENCES:]:
        warnings[MAX_DIFFERENCES:] = [f"{live.name} keeps {len(omitted)} more rules that differ"]
    return warnings


def _pair_routes(target: ServiceSpec, live: ServiceSpec) -> Iterator[tuple[str, Route, Route]]:
    """Yield each proxied host and path, with its earlier route and its live one.

    A new host is compared with the target's first host. The paths of both specs count, because
    removing the route `/admin` leaves its requests to the route `/`.
    """
    earlier = _group_by_host(target)
    first_host = next((route.host for route in target.routes if not route.redirect), "")
    for host, routes in _group_by_host(live).items():
        earlier_routes = earlier.get(host) or earlier.get(first_host, {})
        for path in sorted({*routes, *earlier_routes}):
            kept = _match_path(routes, path)
            if kept is not None and not kept.redirect:
                yield host + path, _match_path(earlier_routes, path) or Route(host=host), kept


def _group_by_host(spec: ServiceSpec) -> dict[str, dict[str, Route]]:
    hosts: dict[str, dict[str, Route]] = {}
    for route in spec.routes:
        hosts.setdefault(route.host, {})[route.path] = route
    return hosts


def _match_path(routes: Mapping[str, Route], path: str) -> Route | None:
    while path and path not in routes:
        path = path.rpartition("/")[0]
    return routes.get(path or "/")


def _format_attribute(route: Route, name: str, default_port: int | None) -> str:
    if name == "port":
        return str(route.port or default_port)
    attribute = ROUTE_SCHEMA.attributes[name]
    value = getattr(route, attribute.spec_field)
    return attribute.formatter(value) if value else "(none)"


def _shorten(value: str) -> str:
    return value if len(value) <= MAX_VALUE_CHARS else value[:MAX_VALUE_CHARS] + "…"
