"""Choose the request that compares two versions of a service, before a switch or a revert. Pure."""

from __future__ import annotations

from typing import Literal, NamedTuple
from urllib.parse import quote

from reconciler.fsm.source_passwords import find_service_password
from reconciler.fsm.state import State
from reconciler.language.spec import Route, ServiceSpec

CLIENT_ADDRESS = "203.0.113.1"
"""A documentation address (RFC 5737), which no rule for an internal network exempts."""
SAFE_PATH_CHARS = "/%:@!$&'()*+,;=~"


class RouteRequest(NamedTuple):
    """A GET request as the ingress would pass it to a container."""

    port: int
    path: str
    headers: dict[str, str]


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

    @property
    def has_failed(self) -> bool:
        """True if the container got the request, and did not pass it."""
        return self.result in ("failed", "silent")


def plan_route_requests(state: State, new: ServiceSpec, old: ServiceSpec) -> RouteRequests | None:
    """Return the request for the shortest path that mill may request, or None if there is none."""
    service = state.services.get(new.name)
    if service is None or service.maintenance or new.port is None or old.port is None:
        return None
    password = find_service_password(state, new, service.owner)

    def is_protected(route: Route) -> bool:
        if route.auth or route.forward_auth or route.allow or password is None:
            return True
        secret, open_paths = password
        return bool(secret) and route.path not in open_paths

    routes = [
        route
        for route in new.routes
        if route.protocol == "http" and not (route.redirect or route.maintenance)
        # Behind a login, a GET may have an effect, because only trusted clients can send it.
        if route.path == "/" or not is_protected(route)
    ]
    if not routes:
        return None
    route = min(routes, key=lambda item: (len(item.path), "*" in item.host, item.host, item.path))
    same = (item for item in old.routes if (item.host, item.path) == (route.host, route.path))
    earlier = next(same, None)
    return RouteRequests(
        route.path,
        _build_request(route, route.port or new.port),
        _build_request(earlier or route, (earlier and earlier.port) or old.port),
    )


def choose_request_host(route: Route) -> str:
    """Return a host that a route serves."""
    return "example.com" if route.host == "*" else route.host.replace("*", "any")


def _build_request(route: Route, port: int) -> RouteRequest:
    path = route.path
    if route.strip_prefix:
        path = "/"
    elif route.trailing_slash:
        path = f"{path.rstrip('/')}/"
    headers = {
        "host": choose_request_host(route),
        "accept": "*/*",
        "connection": "close",
        "user-agent": "mill-release-check",
        "x-forwarded-for": CLIENT_ADDRESS,
        "x-forwarded-proto": "https" if route.tls else "http",
        "x-real-ip": CLIENT_ADDRESS,
    }
    headers |= {header.name: header.value for header in route.request_headers}
    return RouteRequest(
        port,
        quote(path, safe=SAFE_PATH_CHARS),
        {name: value for name, value in headers.items() if value},
    )
