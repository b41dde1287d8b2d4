"""Tests of per-route rules, as a client sees them through a real Envoy."""

from __future__ import annotations

import asyncio
from pathlib import Path

import httpx
import pytest

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from reconciler.language.spec import HeaderField, Route
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.raw import RawResponse, raw_get, read_response, send_raw

HOST = "app.example.com"


def make_table(
    backends: list[EchoBackend], *routes: Route, websocket: bool = False
) -> EdgeRoutingTable:
    """Build a table that sends these routes to one service with these backends."""
    endpoints = tuple(sorted(UpstreamEndpoint(item.address, item.port) for item in backends))
    return EdgeRoutingTable(
        (UpstreamCluster("web", endpoints),),
        (),
        (
            HostRoutes(
                HOST, tuple(PathRoute(item.path, "web", websocket, rules=item) for item in routes)
            ),
        ),
    )


async def raw_post(harness: EnvoyHarness, path: str, body: str, *extra_headers: str) -> RawResponse:
    rows = "".join(f"{row}\r\n" for row in extra_headers)
    return await send_raw(
        harness, f"POST {path} HTTP/1.1\r\nHost: {HOST}\r\n{rows}\r\n{body}".encode()
    )


async def test_redirect_keeps_path_and_query(harness: EnvoyHarness, web: EchoBackend) -> None:
    assert (
        await harness.publish(
            make_table(
                [web],
                Route(host=HOST, path="/deep/old", redirect="/new"),
                Route(host=HOST, path="/blog", redirect="blog.example.com/"),
                Route(host=HOST, path="/home", redirect="/"),
                Route(
                    host=HOST,
                    path="/shop",
                    redirect="https://shop.example.com:8443/a",
                    permanent=True,
                ),
                Route(
                    host=HOST,
                    redirect="example.com",
                    headers=(HeaderField("strict-transport-security", "max-age=9"),),
                ),
            )
        )
    ).acked
    for path, status, location in (
        ("/", 307, "http://example.com/"),
        ("/a//b%2F?c=d", 307, "http://example.com/a//b%2F?c=d"),
        ("/deep/old/x?y", 307, f"http://{HOST}/new/x?y"),
        ("/deep/old", 307, f"http://{HOST}/new"),
        ("//deep/%6Fld/x", 307, f"http://{HOST}/new/x"),
        ("/blog/a", 307, "http://blog.example.com/a"),
        ("/blog", 307, "http://blog.example.com/"),
        ("/blog/?a", 307, "http://blog.example.com/?a"),
        ("/home", 307, f"http://{HOST}/"),
        ("/shop/b?c", 308, "https://shop.example.com:8443/a/b?c"),
        ("//evil.example/x", 307, "http://example.com//evil.example/x"),
    ):
        response = await raw_get(harness, path, HOST)
        assert (path, response.status, response.headers["location"]) == (path, status, location)
    assert (await raw_get(harness, "/", HOST)).headers["strict-transport-security"] == "max-age=9"


async def test_headers_are_set_and_removed_literally_in_both_directions(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    special_value = '100% %REQ(host)% "a"; b=ü'
    assert (
        await harness.publish(
            make_table(
                [web],
                Route(
                    host=HOST,
                    headers=(
                        HeaderField("x-1"),
                        HeaderField("x-2", special_value),
                        HeaderField("x-new", "n"),
                    ),
                    request_headers=(
                        HeaderField("authorization"),
                        HeaderField("x-who", special_value),
                    ),
                ),
            )
        )
    ).acked
    response = await raw_get(harness, "/headers/3", HOST, "Authorization: secret", "X-Who: me")
    assert "x-1" not in response.headers
    assert response.headers["x-0"] == "0"
    assert response.headers["x-2"].encode("latin-1").decode() == special_value
    assert response.headers["x-new"] == "n"
    assert "authorization" not in response.echoed["headers"]
    assert response.echoed["headers"]["x-who"].encode("latin-1").decode() == special_value


async def test_oversized_body_is_rejected_with_or_without_content_length(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table(
                [web],
                Route(host=HOST, path="/big", max_body_bytes=5_000_000),
                Route(host=HOST, max_body_bytes=1_000),
                websocket=True,
            )
        )
    ).acked

    def chunked(size: int) -> tuple[str, str]:
        return f"{size:x}\r\n{'a' * size}\r\n0\r\n\r\n", "Transfer-Encoding: chunked"

    for path, size, status in (("/", 1_000, 200), ("/", 1_001, 413), ("/big", 3_000_000, 200)):
        response = await raw_post(harness, path, "a" * size, f"Content-Length: {size}")
        assert (path, size, response.status) == (path, size, status)
    assert (await raw_post(harness, "/", *chunked(1_001))).status == 413
    # Asking for an upgrade does not lift the limit.
    assert (await raw_post(harness, "/", *chunked(1_001), "Upgrade: websocket")).status == 413
    for protocol in ("h2c", "TLS/1.2"):
        upgrade = f"Upgrade: {protocol}", "Connection: upgrade"
        assert (await raw_post(harness, "/", *chunked(1_001), *upgrade)).status == 413
    assert (
        await raw_post(
            harness, "/", "a" * 1_001, "Content-Length: 1001", "Upgrade: tcp", "Connection: upgrade"
        )
    ).status in (400, 413)
    assert web.response_count == 2
    for path, size in (("/", 1_000), ("/big", 2_000_000)):
        assert len((await raw_post(harness, path, *chunked(size))).echoed["body"]) == size
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    writer.write(
        f"GET / HTTP/1.1\r\nHost: {HOST}\r\nUpgrade: websocket\r\n"
        "Connection: upgrade\r\n\r\n".encode()
    )
    assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
    writer.write(b"b" * 2_000)
    assert await reader.readexactly(2_000) == b"b" * 2_000
    writer.close()


async def test_limited_body_streams_and_is_cut_off_at_the_limit(harness: EnvoyHarness) -> None:
    first_chunk = asyncio.Event()
    rest: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"first\r\n")
        first_chunk.set()
        rest.set_result(await reader.read())
        writer.close()

    backend = EchoBackend("web")
    server = await asyncio.start_server(serve, backend.address)
    backend.port = server.sockets[0].getsockname()[1]
    assert (
        await harness.publish(make_table([backend], Route(host=HOST, max_body_bytes=1_000)))
    ).acked
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    writer.write(
        f"POST / HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\n"
        "5\r\nfirst\r\n".encode()
    )
    await first_chunk.wait()
    writer.write(b"3e4\r\n%s\r\n0\r\n\r\n" % (b"a" * 996))
    assert (await read_response(reader)).status == 413
    assert await rest == b""
    writer.close()
    server.close()


async def test_sticky_cookie_is_cross_site_only_over_https(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    own_cookie = HeaderField("set-cookie", "theme=dark; SameSite=Lax")
    assert (
        await harness.publish(
            make_table([web], Route(host=HOST, sticky=True, headers=(own_cookie,)))
        )
    ).acked
    ingress = harness.ingress
    async with httpx.AsyncClient(trust_env=False, verify=False) as client:
        for origin, attributes in (
            (f"http://{ingress.address}:{ingress.http_port}", {"SameSite=Lax"}),
            (f"https://{ingress.address}:{ingress.https_port}", {"SameSite=None", "Secure"}),
        ):
            client.cookies.clear()
            response = await client.get(
                origin, headers={"host": HOST, "x-forwarded-proto": "https"}
            )
            sticky, other = sorted(response.headers.get_list("set-cookie"))
            cookie, *rest = sticky.split("; ")
            assert (set(rest), other) == ({"Path=/", "HttpOnly", *attributes}, own_cookie.value)
            response = await client.get(origin, headers={"host": HOST, "cookie": cookie})
            assert response.headers.get_list("set-cookie") == [own_cookie.value]


async def test_request_headers_of_a_route_override_x_real_ip(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table(
                [web],
                Route(host=HOST, path="/none", request_headers=(HeaderField("x-real-ip"),)),
                Route(host=HOST, request_headers=(HeaderField("x-real-ip", "hidden"),)),
            )
        )
    ).acked
    assert "x-real-ip" not in (await raw_get(harness, "/none")).echoed["headers"]
    assert (await raw_get(harness, "/")).echoed["headers"]["x-real-ip"] == "hidden"


async def test_rate_limited_client_gets_429_with_retry_after(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (
        await harness.publish(
            make_table(
                [web],
                Route(host=HOST, path="/total", rate_total="1/h"),
                Route(host=HOST, path="/one", rate="3/h"),
                Route(host=HOST),
            )
        )
    ).acked
    responses = [(await raw_get(harness, "/one", HOST)) for _ in range(4)]
    assert [item.status for item in responses] == [200, 200, 200, 429]
    assert responses[3].headers["retry-after"] == "1200"
    sent = [await raw_post(harness, "/one", "hello", "Content-Length: 5") for _ in range(4)]
    assert [item.status for item in sent] == [200, 200, 200, 429], "they are counted apart"
    assert [(await raw_get(harness, path, HOST)).status for path in ("/total", "/total", "/")] == [
        200,
        429,
        200,
    ]


async def test_unresponsive_service_times_out_with_504(harness: EnvoyHarness) -> None:
    silent = await EchoBackend("web", delay_s=60).start()
    try:
        assert (await harness.publish(make_table([silent], Route(host=HOST, timeout_ms=200)))).acked
        assert (await raw_get(harness, "/", HOST)).status == 504
    finally:
        await silent.kill_node()


@pytest.mark.slow
async def test_traffic_split_sends_stable_share_of_clients_to_other_service(
    tmp_path: Path, web: EchoBackend
) -> None:
    new = await EchoBackend("new").start()
    clusters = tuple(
        UpstreamCluster(item.name, (UpstreamEndpoint(item.address, item.port),))
        for item in (new, web)
    )
    split = HostRoutes(HOST, (PathRoute("/", "web", split=(("new", 30),)),))
    try:
        async with start_envoy_harness(tmp_path, new_ingress(("127.0.0.0/8",))) as harness:
            assert (await harness.publish(EdgeRoutingTable(clusters, (), (split,)))).acked
            first_round, second_round = [
                [
                    (
                        await raw_get(harness, "/", HOST, f"X-Forwarded-For: 192.0.2.{number}")
                    ).echoed["name"]
                    for number in range(200)
                ]
                for _ in range(2)
            ]
        assert first_round == second_round
        assert 30 < first_round.count("new") < 90
    finally:
        await new.kill_node()


async def test_maintenance_and_error_pages_are_served_with_503(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    html = "<h1>100% %REQ(host)%</h1>" + "." * 10_000
    routes = make_table(
        [web],
        Route(host=HOST, path="/new", maintenance=html),
        Route(host=HOST, error_page="Come again"),
    )
    assert (await harness.publish(routes)).acked
    down = await raw_get(harness, "/new/x", HOST)
    assert (down.status, down.body.decode()) == (503, html)
    assert down.headers["content-type"] == "text/html; charset=utf-8"
    assert (down.headers["cache-control"], down.headers["retry-after"]) == ("no-store", "300")
    assert (await raw_get(harness, "/headers/1", HOST)).echoed["name"] == "web"
    no_endpoints = EdgeRoutingTable((UpstreamCluster("web"),), (), routes.hosts)
    assert (await harness.publish(no_endpoints)).acked
    failed = await raw_get(harness, "/", HOST)
    assert (failed.status, failed.body) == (503, b"Come again")
    assert failed.headers["content-type"] == "text/plain; charset=utf-8"


async def test_sticky_session_keeps_container_until_it_is_removed(harness: EnvoyHarness) -> None:
    backends = [await EchoBackend(f"web-{number}").start() for number in range(3)]
    try:
        assert (await harness.publish(make_table(backends, Route(host=HOST, sticky=True)))).acked
        first = await raw_get(harness, "/", HOST)
        cookie = first.headers["set-cookie"].split(";")[0]
        names = {
            (await raw_get(harness, "/", HOST, f"Cookie: {cookie}")).echoed["name"]
            for _ in range(9)
        }
        assert names == {first.echoed["name"]}
        remaining = [item for item in backends if item.name != first.echoed["name"]]
        assert (await harness.publish(make_table(remaining, Route(host=HOST, sticky=True)))).acked
        moved = await raw_get(harness, "/", HOST, f"Cookie: {cookie}")
        assert moved.echoed["name"] in {item.name for item in remaining}
        assert "mill-web=" in moved.headers["set-cookie"]
    finally:
        for item in backends:
            await item.kill_node()


@pytest.mark.slow
async def test_allow_rule_uses_forwarded_address_only_from_trusted_proxy(
    tmp_path: Path, web: EchoBackend
) -> None:
    office = make_table([web], Route(host=HOST, allow=("203.0.113.0/24", "2001:db8::/32")))
    from_office = "X-Forwarded-For: 203.0.113.9"
    for number, (trusted, expected) in enumerate(
        (
            ("192.0.2.0/24", {(from_office,): 403}),
            (
                "127.0.0.0/8",
                {
                    (): 403,
                    (from_office,): 200,
                    ("X-Forwarded-For: 2001:db8::7",): 200,
                    ("X-Forwarded-For: 203.0.113.9, 198.51.100.1",): 403,
                    # The format of Azure and AWS load balancers.
                    ("X-Forwarded-For: 198.51.100.1:80, 203.0.113.9:4711",): 200,
                    ("X-Forwarded-For: [2001:db8::7]:4711",): 200,
                    # The format of nginx and other dual-stack proxies.
                    ("X-Forwarded-For: 198.51.100.1, ::ffff:203.0.113.9",): 200,
                    ("X-Forwarded-For: [::FFFF:203.0.113.9]:4711",): 200,
                    ("X-Forwarded-For: ::ffff:198.51.100.1",): 403,
                    ("X-Forwarded-For: 203.0.113.9, 198.51.100.1:4711",): 403,
                },
            ),
        )
    ):
        async with start_envoy_harness(tmp_path / str(number), new_ingress((trusted,))) as harness:
            assert (await harness.publish(office)).acked
            assert {
                headers: (await raw_get(harness, "/", HOST, *headers)).status
                for headers in expected
            } == expected


async def test_allow_rule_applies_to_websockets(harness: EnvoyHarness, web: EchoBackend) -> None:
    assert (
        await harness.publish(
            make_table([web], Route(host=HOST, allow=("192.0.2.1",)), websocket=True)
        )
    ).acked
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    writer.write(
        f"GET / HTTP/1.1\r\nHost: {HOST}\r\nUpgrade: websocket\r\n"
        "Connection: upgrade\r\n\r\n".encode()
    )
    assert (await read_response(reader)).status == 403
    writer.close()


async def test_only_a_page_at_the_bare_prefix_is_redirected_to_its_slash(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    routes = (
        Route(host=HOST, path="/tool", strip_prefix=True, trailing_slash=True),
        Route(
            host=HOST, path="/shut", strip_prefix=True, trailing_slash=True, allow=("192.0.2.0/24",)
        ),
    )
    assert (await harness.publish(make_table([web], *routes))).acked
    for path, location in (("/tool", "/tool/"), ("/tool?a=b", "/tool/?a=b"), ("/%74ool", "/tool/")):
        response = await send_raw(
            harness, f"GET {path} HTTP/1.1\r\nHost: {HOST}:81\r\n\r\n".encode()
        )
        assert (response.status, response.headers["location"]) == (
            307,
            f"http://{HOST}:81{location}",
        )
    for request, status in (
        ("GET /tool/ HTTP/1.1", 200),
        ("GET /tool/a HTTP/1.1", 200),
        ("POST /tool HTTP/1.1\r\nContent-Length: 0", 200),
        ("GET /shut HTTP/1.1", 403),
    ):
        response = await send_raw(harness, f"{request}\r\nHost: {HOST}\r\n\r\n".encode())
        assert response.status == status, request
    upgrade = (
        f"GET /tool HTTP/1.1\r\nHost: {HOST}\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"
    )
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    writer.write(upgrade.encode())
    assert b" 101 " in await reader.readline()
    writer.close()
