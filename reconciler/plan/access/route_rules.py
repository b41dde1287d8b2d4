"""Find the access rule that applies to a host and a path. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable
from urllib.parse import unquote

import msgspec
from msgspec.structs import asdict, replace

from reconciler.fsm.source_passwords import is_path_at_or_below
from reconciler.language.spec import Route, ServiceSpec

RouteOwners = dict[Route, str]
"""The routes of one host, each with its service."""


class AccessRule(msgspec.Struct, frozen=True):
    """The attributes of a route that decide which clients it admits."""

    auth: str = ""
    forward_auth: str = ""
    auth_headers: tuple[str, ...] = ()
    allow: tuple[str, ...] = ()

    @property
    def is_open(self) -> bool:
        return not (self.auth or self.forward_auth or self.allow)


def get_access_rule(route: Route) -> AccessRule:
    return AccessRule(route.auth, route.forward_auth, route.auth_headers, route.allow)


def with_access_rule(route: Route, rule: AccessRule) -> Route:
    return replace(route, **asdict(rule))


def group_routes_by_host(specs: Iterable[ServiceSpec]) -> dict[str, RouteOwners]:
    hosts: dict[str, RouteOwners] = {}
    for spec in specs:
        for route in spec.routes:
            hosts.setdefault(route.host, {})[route] = spec.name
    return hosts


def find_serving_host(hosts: Container[str], host: str) -> str:
    """Return the one of `hosts` that receives the requests for `host`, or "".

    As in Envoy, that is the host itself, else the longest wildcard, else `*`.
    """
    labels = host.split(".")
    wildcards = (".".join(("*", *labels[count:])) for count in range(1, len(labels) + 1))
    return next((name for name in (host, *wildcards) if name in hosts), "")


def find_serving_route(routes: Iterable[Route], path: str) -> Route | None:
    """Return the route that receives the requests for `path`, among those of one host."""
    matches = (route for route in routes if _matches_path(route, unquote(path)))
    return max(matches, key=lambda route: len(route.path), default=None)


def _matches_path(route: Route, path: str) -> bool:
    """Match as the ingress does: a route `/admin` with a rule takes `/ADMIN` and `/admin.json`."""
    prefix = unquote(route.path)
    if get_access_rule(route).is_open:
        return is_path_at_or_below(path, prefix)
    path = path.lower()
    prefix = prefix.lower()
    return is_path_at_or_below(path, prefix) or path.startswith(f"{prefix}.")
