"""Choose the request that compares two versions of a service, before a switch or a revert. Pure."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple
from urllib.parse import quote, urljoin, urlsplit

from msgspec.structs import replace

from reconciler.fsm.source_passwords import find_service_password, is_path_at_or_below
from reconciler.fsm.state import State
from reconciler.language.spec import Route, ServiceSpec
from reconciler.plan.access.route_rules import find_serving_route, get_access_rule

CLIENT_ADDRESS = "203.0.113.1"
"""A documentation address (RFC 5737), which no rule for an internal network exempts."""
SAFE_PATH_CHARS = "/%:@!$&'()*+,;=~"
_AMBIGUOUS_PATH_RE = re.compile(r"%(?![89A-Fa-f])|[;\\]|//|/\.")
"""A service may read such a path as another one, which could be protected."""


class RouteRequest(NamedTuple):
    """A GET request as the ingress would pass it to a container.

    `follow` returns the request for a redirect's `Location`, or None if mill must not send it.
    """

    port: int
    path: str
    headers: dict[str, str]
    follow: Callable[[str], RouteRequest | None]


class RouteRequests(NamedTuple):
    """A visitor's request for `path`, as it reaches the new and the old version."""

    path: str
    new: RouteRequest
    old: RouteRequest


class RouteResponse(NamedTuple):
    """The result of a request. It has `failed` if its status is 5xx, or the container dropped it.

    It is `silent` if nothing came back in time, and `unsent` if the leader could not send it.
    """

    result: Literal["passed", "failed", "silent", "unsent"]
    description: str = ""
    status: int = 0

    @property
    def has_failed(self) -> bool:
        """True if the container got the request, and did not pass it."""
        return self.result in ("failed", "silent")


def plan_route_requests(state: State, new: ServiceSpec, old: ServiceSpec) -> RouteRequests | None:
    """Return the request for the shortest path that mill may request, or None if there is none."""
    service = state.services.get(new.name)
    if service is None or service.maintenance or new.port is None or old.port is None:
        return None
    routes = [
        route
        for route in filter(_is_plain_http, new.routes)
        # Behind a login, a GET may have an effect, because only trusted clients can send it.
        if route.path == "/" or not _is_protected(state, new, route.host, route.path)
    ]
    if not routes:
        return None
    route = min(routes, key=lambda item: (len(item.path), "*" in item.host, item.host, item.path))
    same = (item for item in old.routes if (item.host, item.path) == (route.host, route.path))
    earlier = next(same, None)
    return RouteRequests(
        route.path,
        _build_first_request(state, (new, old), route),
        _build_first_request(state, (old, new), earlier or replace(route, port=0)),
    )


def choose_request_host(route: Route) -> str:
    """Return a host that a route serves."""
    return "example.com" if route.host == "*" else route.host.replace("*", "any")


def _is_plain_http(route: Route) -> bool:
    return route.protocol == "http" and not (route.redirect or route.maintenance)


def _is_protected(state: State, spec: ServiceSpec, host: str, path: str) -> bool:
    route = find_serving_route((route for route in spec.routes if route.host == host), path)
    password = find_service_password(state, spec, state.services[spec.name].owner)
    if password is None or (route and not get_access_rule(route).is_open):
        return True
    is_open = any(is_path_at_or_below(path, prefix) for prefix in password.open_paths)
    return bool(password.secret) and not is_open


def _build_first_request(
    state: State, versions: tuple[ServiceSpec, ServiceSpec], route: Route
) -> RouteRequest:
    path = f"{route.path.rstrip('/')}/" if route.trailing_slash else route.path
    scheme = "https" if route.tls else "http"
    url = f"{scheme}://{choose_request_host(route)}{quote(path, safe=SAFE_PATH_CHARS)}"
    return _build_request(state, versions, route, url)


def _follow_redirect(
    state: State, versions: tuple[ServiceSpec, ServiceSpec], host: str, url: str, location: str
) -> RouteRequest | None:
    """Return the request for a redirect to an unprotected page of the same host and service."""
    try:
        target = urlsplit(urljoin(url, location))
        is_same_host = target.hostname == urlsplit(url).hostname and target.port in (None, 80, 443)
    except ValueError:
        return None
    path = target.path or "/"
    if (
        not is_same_host
        or target.scheme not in ("http", "https")
        or _AMBIGUOUS_PATH_RE.search(path)
    ):
        return None
    if any(_is_protected(state, spec, host, path) for spec in versions):
        return None
    changes = (change for deploy in state.running_deploys() for change in deploy.changes)
    specs = *map(state.live_spec, state.services), *(state.specs.get(c.spec_hash) for c in changes)
    others = (spec for spec in specs if spec and spec.name != versions[0].name)
    routes = (route for spec in (versions[0], *others) for route in spec.routes)
    route = find_serving_route((route for route in routes if route.host == host), path)
    if route is None or route not in versions[0].routes or not _is_plain_http(route):
        return None
    return _build_request(state, versions, route, target._replace(path=path).geturl())


def _build_request(
    state: State, versions: tuple[ServiceSpec, ServiceSpec], route: Route, url: str
) -> RouteRequest:
    """Return a visitor's request for `url` as it reaches the first of two versions of a service."""
    scheme, _, path, query, _ = urlsplit(url)
    if route.strip_prefix:
        path = "/" + "/".join(path.split("/")[route.path.rstrip("/").count("/") + 1 :])
    headers = {
        "host": choose_request_host(route),
        "accept": "*/*",
        "connection": "close",
        "user-agent": "mill-release-check",
        "x-forwarded-for": CLIENT_ADDRESS,
        "x-forwarded-proto": "https" if route.tls else scheme,
        "x-real-ip": CLIENT_ADDRESS,
    }
    headers |= {header.name: header.value for header in route.request_headers}
    return RouteRequest(
        route.port or versions[0].port or 0,
        quote(f"{path}?{query}" if query else path, safe=f"{SAFE_PATH_CHARS}?"),
        {name: value for name, value in headers.items() if value},
        partial(_follow_redirect, state, versions, route.host, url),
    )
