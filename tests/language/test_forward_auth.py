"""Tests for reading `forward_auth` and `auth_headers`, and for the references that they create."""

from __future__ import annotations

import pytest

from reconciler.fsm.state import State
from reconciler.language.read import ManifestReadResult
from reconciler.plan.deploy_plan import dependents_of_removed_services, find_dangling_references
from reconciler.versioned_structs import min_data_format_version_for
from tests.edge.states import service_spec, with_live_service
from tests.language.helpers import read_as_preview, services_by_name
from tests.language.manifests import read_texts

SSO = 'service "sso" { image = "sso:v1"; port = 4180 }\n'
GUARD = 'forward_auth = "http://${service.sso.address}/check"'


def web_manifest(route_body: str) -> str:
    return f'service "web" {{ image = "web:v1"; port = 80; route "a.com" {{ {route_body} }} }}\n'


def read_route(route_body: str) -> ManifestReadResult:
    return read_texts(web_manifest(route_body), 'service "worker" { image = "a:v1" }')


@pytest.mark.parametrize("host", ["${service.sso.address}", "sso", "sso.mill"])
def test_url_and_headers_are_normalized_and_need_format_6(host: str) -> None:
    reading = read_route(f'forward_auth = "http://{host}/a.mill/"; auth_headers = ["X-B", "x-a"]')
    assert reading.problems == ()
    spec = reading.manifest.services[0]
    (route,) = spec.routes
    assert (route.forward_auth, route.auth_headers) == ("http://sso.mill/a.mill", ("x-a", "x-b"))
    assert spec.forward_auth_services == {"sso"}
    assert min_data_format_version_for(spec).format == 6


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("/", "/?"),
        ("?a=b/", "/?a=b/"),
        ("/*", ""),
        ("/oauth2/auth/", "/oauth2/auth?"),
        ("/oauth2/auth/*", "/oauth2/auth"),
        ("/api/authz/forward-auth", "/api/authz/forward-auth?"),
        ("/api/auth/nginx", "/api/auth/nginx?"),
        ("/outpost.goauthentik.io/auth/traefik", "/outpost.goauthentik.io/auth/traefik?"),
        ("/outpost.goauthentik.io/auth/envoy", "/outpost.goauthentik.io/auth/envoy"),
    ],
)
def test_fixed_endpoint_is_stored_with_question_mark(written: str, stored: str) -> None:
    (route,) = read_route(f'forward_auth = "http://sso{written}"').manifest.services[0].routes
    assert route.forward_auth == f"http://sso.mill{stored}"


@pytest.mark.parametrize(
    ("route_body", "message"),
    [
        ('forward_auth = ""', "a service in this cluster"),
        ('forward_auth = "https://sso.example.com/"', "a service in this cluster"),
        ('forward_auth = "http://sso:9000/"', "a service in this cluster"),
        ('forward_auth = "http://sso/a b"', "invalid path"),
        ('forward_auth = "http://sso/${secret(a)}"', "must not contain secrets"),
        ('forward_auth = "http://worker"', "has no `port`"),
        ('auth_headers = ["a"]', "requires `forward_auth`"),
        (f'{GUARD}; auth_headers = ["x-*"]', "invalid header name"),
        (f'{GUARD}; auth_headers = ["Cookie"]', "cannot contain `cookie`"),
        (f'{GUARD}; redirect = "b.com"', "no effect with `redirect`"),
    ],
)
def test_invalid_route_is_rejected(route_body: str, message: str) -> None:
    (problem,) = read_route(route_body).problems
    assert message in problem.message


def test_authentication_service_must_exist_and_has_a_dependent() -> None:
    web = read_route(GUARD).manifest.services[0]
    (missing,) = find_dangling_references([web], State(), frozenset())
    assert missing.message == "service web authenticates requests with `sso`, which does not exist"
    state = with_live_service(State(), service_spec("sso"), "127.77.0.1")
    assert not find_dangling_references([web], state, frozenset())
    assert dependents_of_removed_services({"sso"}, with_live_service(state, web, "127.77.0.2")) == [
        ("web", "sso")
    ]


def test_preview_uses_only_its_own_authentication_service() -> None:
    preview = read_as_preview(SSO + web_manifest(GUARD))
    assert preview.problems == ()
    (route,) = services_by_name(preview)["web-login"].routes
    assert route.forward_auth == "http://sso-login.mill/check"
    (problem,) = read_as_preview(web_manifest(GUARD)).problems
    assert "`sso`, which is not in this manifest" in problem.message
