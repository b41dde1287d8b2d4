"""Tests that paths, hosts and headers are forwarded as sent, and no encoding bypasses a route."""

from __future__ import annotations

import asyncio

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.raw import raw_get, read_response, send_raw

HOST = "app.example.com"


def make_table(*pairs: tuple[EchoBackend, PathRoute]) -> EdgeRoutingTable:
    backends = {backend.name: backend for backend, _ in pairs}
    clusters = tuple(
        UpstreamCluster(name, (UpstreamEndpoint(backends[name].address, backends[name].port),))
        for name in sorted(backends)
    )
    return EdgeRoutingTable(clusters, (), (HostRoutes(HOST, tuple(route for _, route in pairs)),))


async def test_path_is_forwarded_unchanged(harness: EnvoyHarness, web: EchoBackend) -> None:
    assert (await harness.publish(make_table((web, PathRoute("/", "web"))))).acked
    for path in (
        "/api/queues/%2F/tasks",
        "/api/v4/projects/team%2fweb",
        "/@scope%2Fname",
        "//",
        "/a//b///",
        "/resize/200/https://example.org/a.png?x=//y/../z",
        "/a;v=1/b;c?d;e",
        "/.well-known/x",
        "/v1.2/..a/a../...",
        "/%41%7Eb%2d%2e5",
        "/a%20b+c%C3%A9%c3%a9",
        "/!$&'()*+,;=:@-._~",
        "/%25%3F%23",
        "/a%5Cb",
        "/" + "a" * 8000 + "?" + "q" * 50_000,
        "/?",
        "/a?",
        "/a?/../b",
        '/{id}|[0]^`"<x>',
    ):
        response = await raw_get(harness, path)
        assert (path, response.status) == (path, 200)
        assert response.echoed["path"] == path
    assert (await raw_get(harness, "/a//" + "b" * 20_000 + "?" + "//" * 20_000)).status == 200
    assert (await raw_get(harness, "/a//" + "b" * 40_000)).status == 414


async def test_no_path_encoding_bypasses_its_route(
    harness: EnvoyHarness, web: EchoBackend, api: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table((api, PathRoute("/api/v2", "api")), (web, PathRoute("/", "web")))
        )
    ).acked
    for path, expected in (
        ("/api/v2", "/api/v2"),
        ("/api/v2/x", "/api/v2/x"),
        # Dot segments are resolved, as browsers do.
        ("/x/../api/v2", "/api/v2"),
        ("/x/%2E%2e/api/./v2", "/api/v2"),
        ("/../api/v2", "/api/v2"),
        ("/x/..%2Fapi/v2", "/api/v2"),
        ("/x%2F..%2Fapi/v2/a%2Fb", "/api/v2/a%2Fb"),
        ("/x\\..\\api\\v2", "/api\\v2"),
        ("/x/..;a=b/api/v2/", "/api/v2/"),
        ("/api/v2/x/..", "/api/v2/"),
        ("/api/v2/x/.?a=/../b", "/api/v2/x/?a=/../b"),
        # Matched to the route, and forwarded unchanged.
        ("//api/v2", "//api/v2"),
        ("/api///v2//x", "/api///v2//x"),
        ("/%61pi/v%32", "/%61pi/v%32"),
        ("/api%2Fv2%2fx", "/api%2Fv2%2fx"),
        ("/api;a=b/v2;c/x", "/api;a=b/v2;c/x"),
        ("/api\\v2", "/api\\v2"),
    ):
        response = await raw_get(harness, path)
        assert (path, response.status) == (path, 200)
        assert (path, response.echoed["name"], response.echoed["path"]) == (path, "api", expected)
    for path, expected in (
        ("/api/v2/../x", "/api/x"),
        ("/api/v22", "/api/v22"),
        ("/api", "/api"),
        ("/x?/../api/v2", "/x?/../api/v2"),
        ("/api%252Fv2", "/api%252Fv2"),
        ("/api/v2/../..", "/"),
    ):
        response = await raw_get(harness, path)
        assert (path, response.echoed["name"], response.echoed["path"]) == (path, "web", expected)


async def test_prefix_is_stripped_in_every_encoding(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table((web, PathRoute("/a.b/caf%C3%A9", "web", strip_prefix=True)))
        )
    ).acked
    for path, expected in (
        ("/a.b/caf%C3%A9", "/"),
        ("/a.b/caf%c3%a9/x//y%2Fz?/a.b", "/x//y%2Fz?/a.b"),
        ("//%61.b/caf%C3%A9//x", "//x"),
        ("/a%2Eb;v=1/caf%C3%A9;w?q", "/?q"),
    ):
        response = await raw_get(harness, path)
        assert (path, response.status, response.echoed["path"]) == (path, 200, expected)


async def test_host_matches_with_trailing_dot_port_or_upper_case(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (await harness.publish(make_table((web, PathRoute("/", "web"))))).acked
    for host in (HOST, f"{HOST}.", f"{HOST}:8080", f"{HOST}.:8080", "APP.Example.COM."):
        response = await raw_get(harness, "/", host)
        assert (host, response.status) == (host, 200)
        assert response.echoed["headers"]["host"].lower().startswith(HOST)


async def test_large_and_numerous_headers_pass_in_both_directions(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (await harness.publish(make_table((web, PathRoute("/", "web"))))).acked
    many = [f"X-{number}: {number}" for number in range(400)]
    response = await raw_get(harness, "/headers/400", HOST, f"Cookie: a={'c' * 60_000}", *many)
    assert response.status == 200
    assert len(response.echoed["headers"]["cookie"]) == 60_002
    assert {"x-0", "x-399"} <= response.echoed["headers"].keys()
    assert {"x-0", "x-399"} <= response.headers.keys()
    rejected = await raw_get(harness, "/", HOST, f"Cookie: {'c' * 300_000}")
    assert rejected.status == 431


async def test_http_1_0_is_served_and_honors_keep_alive(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (await harness.publish(make_table((web, PathRoute("/", "web"))))).acked
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    request_head = f"GET /a HTTP/1.0\r\nHost: {HOST}\r\n"
    for _ in range(2):
        writer.write(f"{request_head}Connection: keep-alive\r\n\r\n".encode())
        response = await read_response(reader)
        assert (response.status, response.echoed["path"]) == (200, "/a")
        assert response.headers["connection"].lower() == "keep-alive"
    writer.write(f"{request_head}\r\n".encode())
    assert (await read_response(reader)).status == 200
    assert await reader.read() == b""
    writer.close()


async def test_request_without_host_gets_health_response_or_catch_all_route(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    """HAProxy's `option httpchk` sends this request by default."""
    check = b"OPTIONS / HTTP/1.0\r\n\r\n"
    assert (await harness.publish(EdgeRoutingTable())).acked
    assert (await send_raw(harness, check)).status == 200
    routes = (HostRoutes("*", (PathRoute("/", "web"),)),)
    catch_all = EdgeRoutingTable(make_table((web, PathRoute("/", "web"))).clusters, (), routes)
    assert (await harness.publish(catch_all)).acked
    assert (await send_raw(harness, check)).echoed["method"] == "OPTIONS"


async def test_unknown_upgrade_protocol_is_ignored(harness: EnvoyHarness, web: EchoBackend) -> None:
    """Java's HttpClient sends such an upgrade in every plain HTTP request."""
    assert (await harness.publish(make_table((web, PathRoute("/", "web"))))).acked
    for protocol in ("TLS/1.2", "h2c", "HTTP/2.0", "IRC/6.9, RTA/x11"):
        response = await raw_get(harness, "/", HOST, f"Upgrade: {protocol}", "Connection: Upgrade")
        assert (protocol, response.status) == (protocol, 200)
        assert "upgrade" not in response.echoed["headers"]
