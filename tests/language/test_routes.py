"""Tests for `route` attributes: normalization of values, and errors with hints."""

from __future__ import annotations

import hashlib

import pytest

from reconciler.language.read import read_manifest
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.language.shared_limits_and_parsers import RequestRate, parse_request_rate
from reconciler.language.spec import HeaderField, Route
from reconciler.language.top_level_blocks import find_referenced_files
from tests.language.manifests import read_valid_service, service_body_problem


def read_route(body: str) -> Route:
    return read_valid_service(
        f'route "app.example.com" {{ {body} }}', 'image = "a"; port = 1'
    ).routes[0]


@pytest.mark.parametrize(
    ("source", "normalized"),
    [
        ("App.Example.com", "app.example.com"),
        ("app.example.com.", "app.example.com"),
        ("*.Example.com.", "*.example.com"),
        ("*", "*"),
        ("Bücher.example.com", "xn--bcher-kva.example.com"),
        ("*.straße.de", "*.xn--strae-oqa.de"),
        ("my_app.例え。jp", "my_app.xn--r8jz45g.jp"),
    ],
)
def test_route_host_is_normalized_to_lower_case_punycode(source: str, normalized: str) -> None:
    assert (
        read_valid_service(f'route "{source}" {{ }}', 'image = "a"; port = 1').routes[0].host
        == normalized
    )
    if not normalized.startswith("*"):
        assert read_route(f'redirect = "https://{source}/b"').redirect == f"https://{normalized}/b"


@pytest.mark.parametrize(
    ("source", "normalized"),
    [
        ("Example.com", "example.com"),
        ("https://example.com", "https://example.com"),
        ("http://example.com:8080/a/", "http://example.com:8080/a/"),
        ("/b", "/b"),
        ("b.c/d", "b.c/d"),
    ],
)
def test_redirect_accepts_host_url_or_path(source: str, normalized: str) -> None:
    assert read_route(f'path = "/a"; redirect = "{source}"').redirect == normalized


@pytest.mark.parametrize(
    ("source", "normalized", "rate"),
    [
        ("10/s", "10/s", RequestRate(10, 1_000)),
        ("100/10s", "100/10s", RequestRate(100, 10_000)),
        ("5/60s", "5/m", RequestRate(5, 60_000)),
        ("1/24h", "1/d", RequestRate(1, 86_400_000)),
    ],
)
def test_rate_limit_is_normalized_and_shown_in_plan(
    source: str, normalized: str, rate: RequestRate
) -> None:
    spec = read_valid_service(f'route "a" {{ rate = "{source}" }}', 'image = "a"; port = 1')
    assert render_spec_fields(spec)["route.a/"] == f"on, rate {normalized}"
    assert parse_request_rate(spec.routes[0].rate) == rate


def test_header_case_and_order_are_normalized() -> None:
    route = read_route('headers { X-B = 1; "x-a" = "" }; request_headers { DNT = true }')
    assert route == read_route(
        'request_headers { "dnt" = "true" }; headers { x-a = ""; "X-B" = "1" }'
    )
    assert route.headers == (HeaderField("x-a", ""), HeaderField("x-b", "1"))
    spec = read_valid_service(
        'route "a" { headers { x-a = ""; X-B = "c d" } }', 'image = "a"; port = 1'
    )
    assert render_spec_fields(spec)["route.a/"] == "on, headers (no x-a; x-b: c d)"


def test_allowed_networks_are_normalized_and_sorted() -> None:
    assert read_route('allow = ["2001:DB8::/32", "10.0.0.1"]').allow == (
        "10.0.0.1",
        "2001:db8::/32",
    )


def test_page_is_inline_text_or_referenced_file() -> None:
    text = b"""variables { at = "noon"; name = "down" }
service "s" { image = "a"; port = 1
  route "a" { maintenance = "Back at ${var.at}"; error_page = "pages/${var.name}.html" }
}"""
    files = {"x/a.mill": text, "x/pages/down.html": "\ufeff<p>ü\n".encode()}
    assert [reference.path for reference in find_referenced_files({"x/a.mill": text}, {})] == [
        "x/pages/down.html"
    ]
    spec = read_manifest(files).require_valid().services[0]
    assert spec.routes[0].maintenance == "Back at noon"
    assert spec.routes[0].error_page == "<p>ü\n"
    assert render_spec_fields(spec)["route.a/"] == (
        'on, maintenance "Back at noon", error_page "<p>ü"… (6 bytes, sha256 '
        f"{hashlib.sha256('<p>ü'.encode() + bytes([10])).hexdigest()[:8]})"
    )
    (missing,) = read_manifest({"x/a.mill": text}).problems
    assert missing.message == "file `x/pages/down.html` not found"
    for content, message in (
        (b"\xff", "not valid UTF-8"),
        (b" ", "must not be empty"),
        (b"a" * 32_001, "32 KB"),
    ):
        (problem,) = read_manifest(files | {"x/pages/down.html": content}).problems
        assert message in problem.message


@pytest.mark.parametrize(
    ("body", "message", "hint"),
    [
        ('redirect = "app.example.com"', "redirect loop", "HTTPS by itself"),
        ('redirect = "https://app.example.com"', "redirect loop", "HTTPS by itself"),
        ('path = "/a"; redirect = "/a/b"', "redirect loop", "a different host"),
        ('redirect = "*.example.com"', "invalid host or port", "for example"),
        ('redirect = "ftp://example.com"', "must be a host", "for example"),
        ('redirect = "example.com?a=b"', "must be a host", "for example"),
        ('redirect = "example.com:99999"', "invalid host or port", "for example"),
        ('redirect = "example.com/a b"', "plain URL path", "%XX"),
        ('redirect = "a.b"; sticky = true', "`sticky` has no effect", "target of the redirect"),
        ("permanent = true", "requires `redirect`", "redirect ="),
        ('allow = ["10.0.0.5/8"]', "invalid IP address or CIDR range", "did you mean 10.0.0.0/8?"),
        ('allow = ["example.com"]', "invalid IP address or CIDR range", "10.0.0.0/8"),
        ("allow = []", "would deny all clients", "remove it"),
        ('allow = ["10.0.0.1", "10.0.0.1"]', "twice", ""),
        ('allow = "10.0.0.0/8"', "must be a list", 'write ["10.0.0.0/8"]'),
        ('rate = "10"', "must be a request rate", "10/s"),
        ('rate = "10 r/s"', "must be a request rate", 'write "10/s"'),
        ('rate = "0/s"', "must be a request rate", "10/s"),
        ('rate = "1/2d"', "must be a request rate", "10/s"),
        ("max_body = 10", "1K to 1T", '"10M"'),
        ('max_body = "1M"; protocol = "grpc"', "cannot be used with gRPC", "remove it"),
        ("headers { Content-Length = 1 }", "message framing", "remove it"),
        ('headers { "a b" = 1 }', "invalid header name", "X-Frame-Options"),
        ('headers { A = 1; "a" = 2 }', "duplicate header", "remove one"),
        ('headers { A = "b\\nc: d" }', "a single line of at most", "for example"),
        ('headers { A = "${secret(x)}" }', "secrets are allowed only in", "logs"),
        ('request_headers { Host = "b" }', "the client's value is always passed on", "remove it"),
        ("split { s = 10 }", "cannot list its own service", "remove it"),
        ("split { a = 101 }", "from 1 to 100", "10"),
        ("split { nobody-knows = 60; b = 50 }", "add up to more than 100", "web-next = 10"),
        ("split { A = 1 }", "invalid service name", "web-next = 10"),
        ("headers { A { } }", "cannot contain blocks", "X-Frame-Options"),
    ],
)
def test_invalid_route_attribute_reports_message_and_hint(
    body: str, message: str, hint: str
) -> None:
    problem = service_body_problem(f'route "app.example.com" {{ {body} }}', 'image = "a"; port = 1')
    assert message in problem.message
    assert hint in problem.hint
