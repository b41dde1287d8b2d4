"""Find out whether a route's authentication service approves a request without credentials.

Some services answer an unknown path with their sign-in page and 200, so a mistake in a
`forward_auth` URL opens the route to everyone. That result fails a deploy before its switch. All
other results only cause warnings, after the switch. The probe imitates the check that
`edge/envoy/forward_auth_script.py` sends.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple, assert_never
from urllib.parse import quote

import h11

from reconciler.errors import MillError
from reconciler.executor.leader.deploy.container_requests import fetch_response
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployFailure, WarningLabel
from reconciler.language.forward_auth import check_style, check_url_path
from reconciler.language.spec import ForwardAuthTarget, Route, ServiceSpec
from reconciler.plan.route_requests import CLIENT_ADDRESS, SAFE_PATH_CHARS, choose_request_host
from reconciler.plan.warning_labels import list_warning_labels

TIMEOUT_S = 5.0
"""The limit for all of a deploy's probes together, because the deploy waits for them."""
MAX_CONCURRENT_PROBES = 8
MAX_WARNINGS = 20
"""Each warning is a log entry, and one mistake may affect every route of a cluster."""
PROBE_PAGE = "mill-probe"

MAX_BODY_BYTES = 16 * 1024
_HTML_DOCUMENT_RE = re.compile(
    rb"(?is)(?:\xef\xbb\xbf|\s|<\?xml[^>]*>|<!--.*?-->)*+<(?:!doctype\s+html|html[\s>])"
)
"""The start of a whole page. The type proves nothing: Express sends even `OK` as `text/html`."""


class _GuardedRoute(NamedTuple):
    """A route with `forward_auth`, and the service that has it."""

    service: str
    route: Route
    target: ForwardAuthTarget

    @property
    def description(self) -> str:
        return f"route {self.route.host}{self.route.path.rstrip('/')} of {self.service}"

    def is_affected_by(self, deployed_services: set[str]) -> bool:
        return self.service in deployed_services or self.target.service in deployed_services


class _ProbeResult(NamedTuple):
    """The warning about a route, or "". `approves_with_page` shows that its URL is a mistake."""

    warning: str = ""
    approves_with_page: bool = False


_Probe = tuple[_GuardedRoute, Sequence[Allocation]]
"""A route, and the replicas of its authentication service, of which the first reachable counts."""
ProbeForwardAuth = Callable[[Sequence[_Probe]], Awaitable[list[_ProbeResult]]]


async def skip_forward_auth_probe(probes: Sequence[_Probe]) -> list[_ProbeResult]:
    """Find nothing, for a leader whose containers are simulated."""
    return [_ProbeResult()] * len(probes)


async def probe_forward_auth(netns_path: str, probes: Sequence[_Probe]) -> list[_ProbeResult]:
    """Send checks without credentials, and return the result of each probe.

    `netns_path` is the network namespace that can reach all allocations; "" is the caller's own.
    """
    slots = asyncio.Semaphore(MAX_CONCURRENT_PROBES)
    deadline = asyncio.get_running_loop().time() + TIMEOUT_S

    async def probe(guarded: _GuardedRoute, allocs: Sequence[Allocation]) -> _ProbeResult:
        problem = "has no healthy replica"
        for alloc in allocs:
            try:
                async with asyncio.timeout_at(deadline), slots:
                    return await _probe_route(netns_path, alloc, guarded)
            except TimeoutError:
                problem = f"did not respond within {TIMEOUT_S:g} s"
                break
            except MillError as error:
                problem = f"cannot be reached: {error.what}"
            except OSError, h11.ProtocolError:
                problem = "did not send an HTTP response"
        return _ProbeResult(
            f"cannot tell whether {guarded.description} requires credentials: "
            f"{guarded.target.service} {problem}; open the route in a private browser window"
        )

    return await asyncio.gather(*(probe(*item) for item in probes))


async def find_opened_route(
    probe: ProbeForwardAuth, state: State, deploy: Deploy, replica: Allocation | None = None
) -> DeployFailure | None:
    """Return the failure of a deploy whose switch would open a route to everyone, or None.

    With a `replica` that is about to get traffic, probe only that one.
    """
    if deploy.origin.kind not in ("git", "manual"):
        return None
    probes: list[_Probe] = []
    for guarded in _iter_changed_routes(state, deploy):
        name = guarded.target.service
        if replica is None:
            new = (a for a in state.allocs_of_deploy(deploy.id, name) if a.status == "healthy")
            probes.append((guarded, list(new) or _list_serving_replicas(state, name)))
        elif replica.service == name:
            probes.append((guarded, [replica]))
    for (guarded, _), result in zip(probes, await probe(probes), strict=True):
        if result.approves_with_page:
            # The fix is in the route, so the version of the authentication service is not blamed.
            return DeployFailure(reason=result.warning, service=guarded.service)
    return None


def _iter_changed_routes(state: State, deploy: Deploy) -> Iterator[_GuardedRoute]:
    """Yield the routes that a deploy gives a new `forward_auth`, or a new image of that service."""
    changes = {change.service: change for change in deploy.changes}
    new_images = {
        name
        for name, change in changes.items()
        if not ((live := state.live_revision(name)) and live.digest == change.digest)
    }
    live_routes = list(_guarded_routes(state))
    known = {(g.service, g.route.host, g.route.path, g.target) for g in live_routes}
    routes = [guarded for guarded in live_routes if guarded.service not in changes]
    for name, change in changes.items():
        routes += _iter_guarded_routes_of(name, state.specs.get(change.spec_hash))
    for guarded in routes:
        key = guarded.service, guarded.route.host, guarded.route.path, guarded.target
        if key not in known or guarded.target.service in new_images:
            yield guarded


def _list_serving_replicas(state: State, service: str) -> list[Allocation]:
    return [a for a in state.active_allocs_of_service(service) if a.live and a.status == "healthy"]


async def list_forward_auth_warnings(
    probe: ProbeForwardAuth, state: State, deploy: Deploy
) -> list[WarningLabel]:
    """Return the warnings about the `forward_auth` routes that a committed deploy affects."""
    routes = list(_affected_routes(state, deploy))
    results = await probe([(g, _list_serving_replicas(state, g.target.service)) for g in routes])
    warnings = [
        WarningLabel(result.warning, "forward_auth", guarded.description)
        for guarded, result in zip(routes, results, strict=True)
        if result.warning
    ]
    if len(warnings) > MAX_WARNINGS:
        text = f"{len(warnings) - MAX_WARNINGS} more routes have warnings about `forward_auth`"
        warnings[MAX_WARNINGS:] = [WarningLabel(text, "forward_auth")]
    return warnings


def list_guarded_routes(state: State) -> list[str]:
    """Return the live routes with `forward_auth`, as the labels of their warnings name them."""
    return [guarded.description for guarded in _guarded_routes(state)]


def current_forward_auth_warnings(state: State, source: str) -> tuple[str, ...]:
    """Return the warnings of the latest probe of each live guarded route of a source.

    That probe may belong to another source's deploy, which changed the authentication service.
    """
    routes = [
        guarded
        for guarded in _guarded_routes(state)
        if state.services[guarded.service].owner == source
    ]
    newest_first = sorted(
        # A deploy is routed only after its probes.
        (
            deploy
            for deploy in state.deploys.values()
            if deploy.routed or deploy.outcome == "deployed"
        ),
        key=deploy_order,
        reverse=True,
    )
    warnings: list[str] = []
    for deploy in newest_first:
        deployed = {change.service for change in deploy.changes}
        labels = list_warning_labels(deploy, "forward_auth")
        unprobed = []
        for guarded in routes:
            if not guarded.is_affected_by(deployed):
                unprobed.append(guarded)
                continue
            warnings += [
                label.text for label in labels if label.subject == guarded.description
            ] or [label.text for label in labels if not label.subject]
        if not (routes := unprobed):
            break
    return tuple(dict.fromkeys(warnings))


def _affected_routes(state: State, deploy: Deploy) -> Iterator[_GuardedRoute]:
    """Yield the guarded routes whose own service or authentication service is in the deploy."""
    deployed = {change.service for change in deploy.changes}
    return (guarded for guarded in _guarded_routes(state) if guarded.is_affected_by(deployed))


def _guarded_routes(state: State) -> Iterator[_GuardedRoute]:
    routed = filter(attrgetter("routes"), state.specs.values())
    names = {spec.name for spec in routed for route in spec.routes if route.forward_auth}
    for name in sorted(names):
        yield from _iter_guarded_routes_of(name, state.live_spec(name))


def _iter_guarded_routes_of(service: str, spec: ServiceSpec | None) -> Iterator[_GuardedRoute]:
    for route in spec.routes if spec else ():
        if target := route.forward_auth_target:
            yield _GuardedRoute(service, route, target)


async def _probe_route(netns_path: str, alloc: Allocation, guarded: _GuardedRoute) -> _ProbeResult:
    """Check the route's own path and a page below it, and return the most serious result.

    Both are needed: tinyauth answers `/check/` with 404, but `/check/page` with 200.
    """
    approval = ""
    warning = ""
    for path in (guarded.route.path, f"{guarded.route.path.rstrip('/')}/{PROBE_PAGE}"):
        request = _build_check(guarded, quote(path, safe=SAFE_PATH_CHARS))
        response, body = await fetch_response(
            netns_path, alloc.address, alloc.port or 0, request, MAX_BODY_BYTES
        )
        status = response.status_code
        if _HTML_DOCUMENT_RE.match(body):
            return _ProbeResult(_describe_page(guarded, request, status), approves_with_page=True)
        if status < 300:
            approval = approval or _describe_status(guarded, request, status)
        warning = warning or _describe_status(guarded, request, status)
    return _ProbeResult(approval or warning)


def _describe_page(guarded: _GuardedRoute, request: h11.Request, status: int) -> str:
    return (
        f"`forward_auth` of {guarded.description} admits everyone: {guarded.target.service} "
        f"answered GET {request.target.decode()} without credentials with {status} and an HTML "
        "page; use the path of its check (see docs/reference/forward-auth.md)"
    )


def _build_check(guarded: _GuardedRoute, path: str) -> h11.Request:
    """Build the check for a browser's request for `path`."""
    route = guarded.route
    host = choose_request_host(route)
    url = check_url_path(guarded.target)
    match style := check_style(guarded.target):
        case "fixed":
            pass
        case "parameter":
            url += quote(path, safe="/%")
        case "path" | "path_and_query":
            url += path
        case _:
            assert_never(style)
    scheme = "https" if route.tls else "http"
    headers = {
        "host": host,
        "accept": "text/html,*/*",
        "connection": "close",
        "user-agent": "mill-forward-auth-probe",
        "x-auth-request-redirect": f"{scheme}://{host}{path}",
        "x-forwarded-for": CLIENT_ADDRESS,
        "x-forwarded-host": host,
        "x-forwarded-method": "GET",
        "x-forwarded-proto": scheme,
        "x-forwarded-uri": path,
        "x-original-method": "GET",
        "x-original-uri": path,
        "x-original-url": f"{scheme}://{host}{path}",
        "x-real-ip": CLIENT_ADDRESS,
    }
    return h11.Request(method="GET", target=url, headers=list(headers.items()))


def _describe_status(guarded: _GuardedRoute, request: h11.Request, status: int) -> str:
    """Return the warning for the status of a check without credentials, or "" if it is a denial."""
    result = f"{guarded.target.service} answered GET {request.target.decode()} with {status}"
    if status < 300:
        return (
            f"`forward_auth` of {guarded.description} approves a request without credentials: "
            f"{result}; unless that page is public, correct the URL "
            "(see docs/reference/forward-auth.md)"
        )
    if status == 404 and check_style(guarded.target) in ("path", "path_and_query"):
        return (
            f"`forward_auth` of {guarded.description} may reject everyone: {result}; if it expects "
            "a fixed path, end the URL with `?`"
        )
    if status in (400, 404) or status >= 500:
        return (
            f"`forward_auth` of {guarded.description} may reject everyone: {result}; see: "
            f"mill logs {guarded.target.service}"
        )
    return ""
