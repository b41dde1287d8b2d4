"""Which request compares two versions of a service."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import MaintenanceMode, Service
from reconciler.language.spec import ServiceSpec
from reconciler.plan.route_requests import plan_route_requests
from tests.language.manifests import read_texts

STATE = State(services={"web": Service(name="web", vip="")})


def parse(routes: str, port: int = 80) -> ServiceSpec:
    text = f'service "web" {{ image = "a"; port = {port}\n{routes}\n}}'
    return read_texts(text).require_valid().services[0]


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ('route "a.test" { path = "/shop" }\nroute "b.test" { path = "/x" }', ("b.test", "/x")),
        ('route "*.a.test" { }\nroute "b.test" { }', ("b.test", "/")),
        ('route "*.a.test" { }', ("any.a.test", "/")),
        ('route "a.test" { path = "/x"; strip_prefix = true }', ("a.test", "/")),
        ('route "a.test" { auth = "users" }', ("a.test", "/")),
        ('route "a.test" { path = "/x"; auth = "users" }', None),
        ('route "a.test" { path = "/x"; allow = ["10.0.0.0/8"] }', None),
        ('route "a.test" { protocol = "grpc" }', None),
        ('route "a.test" { protocol = "h2c" }', None),
        ('route "a.test" { maintenance = "Back soon" }', None),
        ('route "a.test" { redirect = "https://b.test" }\nroute "b.test" { }', ("b.test", "/")),
        ("", None),
    ],
)
def test_shortest_path_that_may_be_requested_is_chosen(routes: str, expected: object) -> None:
    requests = plan_route_requests(STATE, parse(routes), parse(routes))
    assert (requests and (requests.new.headers["host"], requests.new.path)) == expected


def test_each_version_gets_the_request_that_the_ingress_would_send_it() -> None:
    new = parse('route "a.test" { path = "/x"; port = 81; tls = true; strip_prefix = true }')
    requests = plan_route_requests(STATE, new, parse('route "a.test" { path = "/x" }', 82))
    assert [(r.port, r.path, r.headers["x-forwarded-proto"]) for r in requests[1:]] == [
        (81, "/", "https"),
        (82, "/x", "http"),
    ]


def test_service_in_maintenance_gets_no_request() -> None:
    service = replace(STATE.services["web"], maintenance=MaintenanceMode("ada", 1))
    spec = parse('route "a.test" { }')
    assert plan_route_requests(State(services={"web": service}), spec, spec) is None


OTHER_ROUTES = """
route "a.test" { path = "/admin"; auth = "users" }
route "a.test" { path = "/old"; redirect = "https://b.test" }
route "a.test" { path = "/app"; strip_prefix = true; port = 81 }
route "b.test" { }
"""


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("/login?next=/", (80, "/login?next=/", "http")),
        ("login#top", (80, "/login", "http")),
        ("https://A.test", (80, "/", "https")),
        ("/app/x/", (81, "/x/", "http")),
        ("/app", (81, "/", "http")),
        ("/caf%C3%A9", (80, "/caf%C3%A9", "http")),
        *[(path, None) for path in ("/admin/x", "/ADMIN", "/x/../admin", "/%61dmin", "/admin;a")],
        *[(url, None) for url in ("//b.test/", "http://a.test:81/", "ftp://a.test/", "http://[")],
        ("/old", None),
        ("/private", None),
    ],
)
def test_redirect_is_followed_only_to_an_open_page_of_the_same_host(
    location: str, expected: object
) -> None:
    new = parse(f'route "a.test" {{ }}{OTHER_ROUTES}')
    old = parse('route "a.test" { }\nroute "a.test" { path = "/private"; auth = "users" }')
    request = plan_route_requests(STATE, new, old).new.follow(location)
    assert (request and (*request[:2], request.headers["x-forwarded-proto"])) == expected


def test_redirect_behind_a_login_is_not_followed() -> None:
    spec = parse('route "a.test" { auth = "users" }')
    assert plan_route_requests(STATE, spec, spec).new.follow("/start") is None
