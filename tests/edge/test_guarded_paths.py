"""Tests that no path encoding bypasses an access rule, and that harmless encodings still work."""

from __future__ import annotations

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.language.spec import Route
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.raw import raw_get

DENY_CLIENT_RULES = Route(host="a", allow=("192.0.2.1",))
ALLOW_CLIENT_RULES = Route(host="a", allow=("127.0.0.0/8",))


def make_table(web: EchoBackend, **hosts: tuple[PathRoute, ...]) -> EdgeRoutingTable:
    return EdgeRoutingTable(
        (UpstreamCluster("web", (UpstreamEndpoint(web.address, web.port),)),),
        (),
        tuple(HostRoutes(f"{name}.example.com", paths) for name, paths in hosts.items()),
    )


async def get_following_redirect(harness: EnvoyHarness, path: str, host: str) -> tuple[int, str]:
    """Return the status and the path that the service received, after following one redirect."""
    response = await raw_get(harness, path, host)
    if response.status == 307:
        location = response.headers["location"]
        assert location.startswith("/")
        assert not location.startswith(("//", "/\\"))
        response = await raw_get(harness, location, host)
    return response.status, response.echoed["path"] if response.status == 200 else ""


async def test_access_rule_applies_to_every_path_encoding(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    admin = PathRoute("/admin", "web", rules=DENY_CLIENT_RULES)
    assert (
        await harness.publish(
            make_table(
                web,
                app=(admin, PathRoute("/", "web")),
                lone=(admin,),
                deep=(PathRoute("/a/@b", "web", rules=DENY_CLIENT_RULES), PathRoute("/", "web")),
            )
        )
    ).acked
    for path in (
        "/admin",
        "/admin/",
        "/admin/x",
        "/admin?q",
        "//admin",
        "///admin//x",
        "/%61dmin",
        "/%61%64%6D%69%6e/x",
        "/x/../admin",
        "/x/%2e%2E/admin",
        "/./admin",
        "/x/..%2Fadmin",
        "/x%2f..%2fadmin/y",
        "/..;/admin",
        "/x/..;a=b/admin",
        "/admin;v=1",
        "/admin;v=1/x",
        "/admin%2Fx",
        "/admin%2F",
        "/%2Fadmin",
        "/\\admin",
        "/x\\..\\admin",
        "/%5Cadmin",
        "/%2561dmin",
        "/%252561dmin",
        "/x%252F..%252Fadmin",
        "/admin%3Bx",
        "/admin%253Bx",
        "/admin%3Fx",
        "/admin%23x",
        "/admin%00",
        "/admin%00.png",
        "/Admin",
        "/ADMIN/x",
        "/%41dmin",
        "/admin.json",
        "/Admin.JSON",
        "/admin/../admin",
        "/admin/./x",
        "/admin%20",
        "/admin%20/x",
        "/%20admin",
        "/admin%0d%0A",
        "/%09admin%1F/x",
        "/admin%2520",
        "/admin%20;v=1",
        "/admin%20%2Fx",
        "/ADMIN%20",
        "/admin.json%20",
        "/admin.",
        "/admin./x",
    ):
        assert (path, await get_following_redirect(harness, path, "app.example.com")) == (
            path,
            (403, ""),
        )
        lone = await get_following_redirect(harness, path, "lone.example.com")
        assert (path, lone) in {(path, (403, "")), (path, (404, ""))}
    for path in ("/a/@b", "/a/%40b/x", "/A/%40B", "//a//%2540b"):
        assert (path, await get_following_redirect(harness, path, "deep.example.com")) == (
            path,
            (403, ""),
        )


async def test_unrestricted_paths_are_forwarded_unchanged(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table(
                web,
                app=(PathRoute("/admin", "web", rules=DENY_CLIENT_RULES), PathRoute("/", "web")),
            )
        )
    ).acked
    for path, expected in (
        ("/administrator", "/administrator"),
        ("/admin2", "/admin2"),
        ("/admin.2/x", "/admin.2/x"),
        ("/x/admin", "/x/admin"),
        ("//x//y", "//x//y"),
        ("/a%2Fb", "/a%2Fb"),
        ("/x?/admin", "/x?/admin"),
        ("/admin%20x", "/admin%20x"),
        ("/a%20b%20", "/a%20b%20"),
        ("/50%25", "/50%25"),
        ("/a%252Fb", "/a%252Fb"),
        ("/admin/../x//y?q", "/x//y?q"),
        ("/admin%2F..", "/"),
        ("/admin/..//x", "/x"),
        # Some services parse the first segment as a host and the rest as the path.
        ("//x/admin", "/x/admin"),
        ("/\\x/admin", "/x/admin"),
    ):
        assert (path, await get_following_redirect(harness, path, "app.example.com")) == (
            path,
            (200, expected),
        )


async def test_allowed_client_reaches_restricted_route_with_original_path(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table(
                web,
                app=(PathRoute("/admin", "web", rules=ALLOW_CLIENT_RULES), PathRoute("/", "web")),
                all=(PathRoute("/open", "web"), PathRoute("/", "web", rules=ALLOW_CLIENT_RULES)),
                strip=(PathRoute("/admin", "web", strip_prefix=True, rules=ALLOW_CLIENT_RULES),),
            )
        )
    ).acked
    for host, path, expected in (
        ("app", "/admin/a%2Fb//c;d?e=//f", "/admin/a%2Fb//c;d?e=//f"),
        ("app", "/Admin", "/Admin"),
        ("app", "//admin/a%2Fb//c", "/admin/a%2Fb//c"),
        ("app", "/%61dmin%2Fx%2Fy", "/admin/x%2Fy"),
        ("all", "//a//b%2F", "//a//b%2F"),
        ("all", "//open/x", "/open/x"),
        ("all", "/open", "/open"),
        ("strip", "/ADMIN/x", "/x"),
        ("strip", "//admin//x", "//x"),
    ):
        result = await get_following_redirect(harness, path, f"{host}.example.com")
        assert (path, result) == (path, (200, expected))
