"""Tests of routes with `forward_auth`, from the manifest to a client of a real Envoy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.envoy import listeners
from reconciler.edge.envoy.forward_auth import CHECK_FILTER
from reconciler.edge.envoy.routes import HTTP_FILTERS
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.language.forward_auth import MAX_AUTH_HEADERS
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.fake_api_server import FakeApiServer
from tests.edge.forward_auth_routes import HOST, build_table, publish_routes
from tests.edge.raw import RawResponse, raw_get, send_raw

GUARD = 'forward_auth = "http://${service.sso.address}/check"; auth_headers = ["Remote-User"]'
AUTHENTIK_PATH = "/outpost.goauthentik.io/auth/envoy"
COOKIES = ["a=1; Expires=Wed, 21 Oct 2099 07:28:00 GMT", f"b={'x' * 4000}", "c=\xe9"]
SET_COOKIES = "".join(f"\r\nset-cookie: {cookie}" for cookie in COOKIES)
TOKEN = "t" * 40_000
RESPONSE_BY_COOKIE = {
    **{str(status): f"{status} Approved\r\nremote-user: joe" for status in (201, 202, 204, 299)},
    "many": "200 OK\r\nx-group: a\r\nx-group: b, c\r\nx-group: a\r\nx-empty:\r\nx-name: Zo\xc3\xab"
    f"\r\nauthorization: Bearer {TOKEN}{SET_COOKIES}",
    "expired": f"401 No\r\nwww-authenticate: Basic\r\nwww-authenticate: Bearer{SET_COOKIES}",
    "garbage": "OK",
    "joe": "200 OK\r\nremote-user: joe\r\nx-internal: 1\r\nset-cookie: session=fresh",
    "anonymous": "200 OK",
    "page": "403 Forbidden\r\ncontent-type: text/html",
    "token": "401 Unauthorized\r\nwww-authenticate: Bearer",
    "crash": "500 Internal Server Error",
}


class AuthBackend(EchoBackend):
    """An authentication service that decides by the cookie, and records each check."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.checks: list[tuple[str, dict[str, str]]] = []

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        line, *rows = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = {name: value.strip() for name, _, value in (row.partition(":") for row in rows)}
        self.checks.append((line.removesuffix(" HTTP/1.1"), headers))
        if self.response_gate:
            await self.response_gate.wait()
        head = RESPONSE_BY_COOKIE.get(
            headers.get("cookie", ""), f"302 Found\r\nlocation: https://{self.name}.example.com/"
        )
        tail = "\r\n" if head.startswith("204") else "content-length: 7\r\n\r\nsign in"
        tail = tail.removesuffix("sign in") if line.startswith("HEAD") else tail
        writer.write(f"HTTP/1.1 {head}\r\n{tail}".encode("latin-1"))
        return True


class HeaderRecorder(EchoBackend):
    """An application that records the header lines of its last request."""

    rows: list[bytes]

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        self.rows = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nset-cookie: own=1\r\ncontent-length: 0\r\n\r\n")
        return True


@pytest_asyncio.fixture
async def sso() -> AsyncIterator[AuthBackend]:
    backend = AuthBackend("sso")
    await backend.start()
    yield backend
    await backend.kill_node()


@pytest.mark.slow
async def test_denial_reaches_client_unchanged_and_request_never_reaches_service(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    redirect = await raw_get(harness, "/", HOST)
    assert (redirect.status, redirect.headers["location"]) == (302, "https://sso.example.com/")
    page = await raw_get(harness, "/", HOST, "Cookie: page")
    assert (page.status, page.headers["content-type"], page.body) == (403, "text/html", b"sign in")
    challenge = await raw_get(harness, "/", HOST, "Cookie: token")
    assert (challenge.status, challenge.headers["www-authenticate"]) == (401, "Bearer")
    assert web.request_count == 0
    assert (await raw_get(harness, "/.well-known/mill/health", HOST)).status == 200


async def test_check_describes_real_request_and_body_goes_only_to_service(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    response = await send_raw(
        harness,
        f"POST /a?b=%25 HTTP/1.1\r\nHost: {HOST}\r\nCookie: joe\r\nX-Forwarded-Uri: /public\r\n"
        "X-Auth-Request-Redirect: https://other.test/\r\n"
        "X-Original-URL: /public\r\nX-Real-IP: 192.0.2.1\r\nTransfer-Encoding: chunked\r\n\r\n"
        "2\r\nhi\r\n0\r\n\r\n".encode(),
    )
    assert (response.echoed["path"], response.echoed["body"]) == ("/a?b=%25", "hi")
    assert response.headers["set-cookie"] == "session=fresh"
    ((line, headers),) = sso.checks
    assert (line, headers["content-length"]) == ("POST /check/a", "0")
    assert headers["host"] == headers["x-forwarded-host"] == HOST
    assert (headers["x-forwarded-method"], headers["x-forwarded-uri"]) == ("POST", "/a?b=%25")
    assert headers["x-original-url"] == f"http://{HOST}/a?b=%25"
    assert headers["x-auth-request-redirect"] == f"http://{HOST}/a?b=%25"
    assert "x-auth-request-redirect" not in response.echoed["headers"]
    assert headers["x-real-ip"].startswith("127.")
    assert headers["x-forwarded-for"] == response.echoed["headers"]["x-forwarded-for"]


async def test_identity_headers_come_only_from_authentication_service(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    names = ", ".join(f'"x-{"long-" * 8}{n}"' for n in range(MAX_AUTH_HEADERS - 1))
    await publish_routes(harness, [GUARD.replace("[", f"[{names}, ")], web, sso)
    supplied = ("Remote-User: root", "remote-user: root", "Remote_User: root", "X-Mill-User: root")
    for cookie, user in (("joe", "joe"), ("anonymous", None)):
        response = await raw_get(harness, "/", HOST, f"Cookie: {cookie}", *supplied)
        headers = response.echoed["headers"]
        assert headers.get("remote-user") == user
        assert "x-internal" not in headers
        assert "root" not in str(headers) + str(sso.checks)


async def test_every_spelling_of_guarded_path_is_checked(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [f'path = "/admin"; {GUARD}', ""], web, sso)
    spellings = (
        r"/admin /admin/x /admin?q //admin /%61dmin /x/../admin /x/%2e%2E/admin /x/..%2Fadmin "
        r"/..;/admin /admin;v=1 /admin%2Fx /\admin /%2561dmin /admin%3Fx /admin%00 /ADMIN/x "
        r"/admin.json /admin%20 /admin. /admin/../../admin"
    )
    for path in spellings.split():
        response = await raw_get(harness, path, HOST)
        if response.status == 307:
            response = await raw_get(harness, response.headers["location"], HOST)
        assert (path, response.status) == (path, 302)
    assert web.request_count == 0
    assert all(line.lower().startswith("get /check/admin") for line, _ in sso.checks)
    assert (await raw_get(harness, "/administration", HOST)).status == 200


async def test_websocket_is_checked_before_upgrade(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [f"websocket = true; {GUARD}"], web, sso)
    request = f"GET / HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    assert (await send_raw(harness, f"{request}\r\n".encode())).status == 302
    reader, writer = await asyncio.open_connection(
        harness.ingress.address, harness.ingress.http_port
    )
    try:
        writer.write(f"{request}Cookie: joe\r\n\r\n".encode())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
        writer.write(b"ping")
        assert await reader.readexactly(4) == b"ping"
    finally:
        writer.close()
    assert ["upgrade" in headers for _, headers in sso.checks] == [False, False]


async def test_failing_stopped_or_deleted_authentication_service_gives_503(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    responses = [await raw_get(harness, "/", HOST, f"Cookie: {c}") for c in ("crash", "garbage")]
    await sso.kill_node()
    responses.append(await raw_get(harness, "/", HOST, "Cookie: joe"))
    await publish_routes(harness, [GUARD], web)
    responses.append(await raw_get(harness, "/", HOST, "Cookie: joe"))
    assert [(response.status, response.body) for response in responses] == [
        (503, b"The authentication service is unavailable\n")
    ] * 4
    assert web.request_count == 0


async def test_each_route_uses_its_own_service_and_combines_with_allow(
    harness: EnvoyHarness, web: EchoBackend, api: EchoBackend, sso: AuthBackend
) -> None:
    routes = [
        GUARD,
        'path = "/other"; forward_auth = "http://api"',
        f'path = "/office"; allow = ["192.0.2.1"]; {GUARD}',
    ]
    await publish_routes(harness, routes, web, sso, api)
    assert (await raw_get(harness, "/other", HOST)).echoed["name"] == "web"
    assert (await raw_get(harness, "/office", HOST, "Cookie: joe")).status == 403
    assert (api.request_count, sso.checks) == (1, [])
    assert (await raw_get(harness, "/", HOST)).status == 302
    assert (api.request_count, len(sso.checks)) == (1, 1)


async def test_any_2xx_approves(harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    for status in (201, 202, 204, 299):
        response = await raw_get(harness, "/", HOST, f"Cookie: {status}")
        assert (response.status, response.echoed["headers"]["remote-user"]) == (200, "joe")


async def test_repeated_long_and_empty_headers_arrive_whole(
    harness: EnvoyHarness, sso: AuthBackend
) -> None:
    web = HeaderRecorder("web")
    await web.start()
    try:
        names = '"X-Group", "X-Empty", "X-Name", "Authorization", '
        await publish_routes(harness, [GUARD.replace("[", f"[{names}")], web, sso)
        approved = await raw_get(harness, "/", HOST, "Cookie: many", "X-Group: admin", "X-Empty: 1")
        denied = await raw_get(harness, "/", HOST, "Cookie: expired")
    finally:
        await web.kill_node()
    listed = (b"x-group", b"x-empty", b"x-name", b"authorization")
    assert [row.decode() for row in web.rows if row.startswith(listed)] == [
        f"authorization: Bearer {TOKEN}",
        "x-empty: ",
        "x-group: a",
        "x-group: b, c",
        "x-group: a",
        "x-name: Zo\xeb",
    ]
    assert approved.values("set-cookie") == ["own=1", *COOKIES]
    assert denied.values("set-cookie") == COOKIES
    assert denied.values("www-authenticate") == ["Basic", "Bearer"]
    assert (denied.values("content-length"), denied.body) == (["7"], b"sign in")


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("/check", "POST /check/page"),
        ("/*", "POST /page"),
        ("/oauth2/auth/*", "POST /oauth2/auth/page"),
        (AUTHENTIK_PATH, f"POST {AUTHENTIK_PATH}/page?a=1&groups=sales"),
        ("/api/authz/ext-authz/", "POST /api/authz/ext-authz/page"),
        ("/api/auth/envoy?path=", "POST /api/auth/envoy?path=/page%3Fa%3D1%26groups%3Dsales"),
        ("/check?groups=ops", "GET /check?groups=ops"),
        ("/check?rd=https://a.example/&key=YQ==", "GET /check?rd=https://a.example/&key=YQ=="),
        ("/verify/?", "GET /verify/"),
        ("/oauth2/auth", "GET /oauth2/auth"),
        ("", "GET /"),
    ],
)
async def test_url_decides_what_check_appends(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend, url: str, expected: str
) -> None:
    await publish_routes(harness, [f'forward_auth = "http://sso{url}"'], web, sso)
    head = f"POST /p%61ge?a=1&groups=sales HTTP/1.1\r\nHost: {HOST}\r\nCookie: joe\r\n"
    response = await send_raw(harness, f"{head}Content-Length: 2\r\n\r\nhi".encode())
    assert response.echoed["path"] == "/p%61ge?a=1&groups=sales"
    ((line, headers),) = sso.checks
    assert line == expected
    assert headers["x-forwarded-method"] == "POST"
    assert headers["x-forwarded-uri"] == "/page?a=1&groups=sales"


async def test_path_in_parameter_cannot_add_or_invalidate_parameters(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, ['forward_auth = "http://sso/auth?g=ops&path="'], web, sso)
    for path in ("/a&path=/public", "/a;b&g=x", "/a+b?path=/public&g=%26", "/a%zz%4", "/a%"):
        await raw_get(harness, path, HOST)
        query = urlsplit(sso.checks[-1][0].split()[1]).query
        assert parse_qs(query) == {"g": ["ops"], "path": [path]}
        assert ";" not in query


FORGED_NAMES = """
    X-Real-IP X_Real_IP X.Real.IP X_Forwarded_For X.Forwarded.For Forwarded True-Client-IP Client-IP
    CF-Connecting-IP Fastly-Client-IP X-ProxyUser-IP X-Envoy-External-Address X-Original-URL
    X_Original_URL X-Original-Forwarded-For X-Original-Method X-Rewrite-URL X-Forwarded-Host
    X-Forwarded-Uri X-Forwarded-Prefix X-Forwarded-Port X-Forwarded-Method X-HTTP-Method-Override
    X-Auth-Request-Redirect X-Authelia-URL
""".split()  # noqa: SIM905
FORGED_IDENTITIES = (
    "Remote-User",
    "Remote.User",
    "Remote_Groups",
    "X-Forwarded-User",
    "X-Auth-Request-Groups",
    "X-authentik-username",
)


async def send_forged_headers(harness: EnvoyHarness, sso: AuthBackend, address: str) -> None:
    """Assert that plain and upgrade requests are checked with `address` and no forged value."""
    forged = [f"{name}: 192.0.2.66" for name in (*FORGED_NAMES, *FORGED_IDENTITIES)]
    forged += ["X-Forwarded-For: 192.0.2.66", "X-Forwarded-For: 192.0.2.66, 2001:db8::9"]
    forged += ["X-Forwarded-Proto: https://192.0.2.66/?", "Authorization: Basic am9lOnB3"]
    upgrade = ("Connection: Upgrade", "Upgrade: websocket")
    assert (await raw_get(harness, "/", HOST, *forged, *upgrade)).status == 302
    received = (await raw_get(harness, "/", HOST, *forged, "Cookie: anonymous")).echoed["headers"]
    assert not {name.lower() for name in (*FORGED_IDENTITIES, "X-Original-URL")} & received.keys()
    for _, headers in sso.checks[-2:]:
        assert "192.0.2.66" not in str(headers)
        assert (headers["x-forwarded-for"], headers["x-real-ip"]) == (address, address)


async def test_client_cannot_forge_address_identity_or_request(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    await send_forged_headers(harness, sso, "127.0.0.1")
    for host in (f"{HOST}:1@public.example.com", f"{HOST}:x"):
        assert (await raw_get(harness, "/", host, "Cookie: joe")).status in (400, 404)
    await raw_get(harness, "/", "APP.example.com.:8080")
    assert sso.checks[-1][1]["x-forwarded-host"] == f"{HOST}:8080"


async def test_client_of_preview_behind_trusted_proxy_cannot_forge_either(
    tmp_path: Path, web: EchoBackend, sso: AuthBackend
) -> None:
    table = build_table([GUARD], web, sso)
    (host,) = table.hosts
    login = "joe:{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM="
    path = replace(host.paths[0], preview_auth="team", users=(login,))
    async with start_envoy_harness(tmp_path, new_ingress(("127.0.0.0/8",))) as harness:
        assert (await harness.publish(replace(table, hosts=(replace(host, paths=(path,)),)))).acked
        assert (await raw_get(harness, "/", HOST, "Cookie: joe")).status == 401
        await send_forged_headers(harness, sso, "2001:db8::9")
        await raw_get(
            harness, "/", HOST, "X-Forwarded-Proto: https", "Authorization: Basic am9lOnB3"
        )
    assert sso.checks[-1][1]["x-original-url"] == f"https://{HOST}/"
    assert "authorization" not in str(sso.checks)


async def test_large_upload_waits_for_check(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    await publish_routes(harness, [GUARD], web, sso)
    sso.response_gate = asyncio.Event()
    body = "x" * 3_000_000
    head = f"PUT / HTTP/1.1\r\nHost: {HOST}\r\nCookie: joe\r\nContent-Length: {len(body)}\r\n\r\n"
    upload = asyncio.create_task(send_raw(harness, (head + body).encode()))
    for _ in range(50):  # gives Envoy time to read the body, if it wrongly buffers it
        await raw_get(harness, "/.well-known/mill/health", HOST)
    sso.response_gate.set()
    assert (await upload).echoed["body"] == body


@pytest.mark.parametrize("rule", [GUARD, 'auth = "team"'])
async def test_webhook_needs_no_approval(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend, tmp_path: Path, rule: str
) -> None:
    with FakeApiServer(tmp_path / "api.sock") as server:
        server.timeout = 6
        builder = XdsResourceBuilder(harness.ingress, api_socket=str(tmp_path / "api.sock"))
        await publish_routes(harness._replace(builder=builder), [rule], web, sso)
        head = f"POST /.well-known/mill/hooks/shop HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: 0"
        response, _ = await asyncio.gather(
            send_raw(harness, f"{head}\r\n\r\n".encode()), asyncio.to_thread(server.handle_request)
        )
    assert (response.status, sso.checks) == (202, [])
    for tail in ("../../../admin", "a/../../../../admin", "%2e%2e/x", ".."):
        await raw_get(harness, f"/.well-known/mill/hooks/{tail}", HOST)
    assert web.request_count == 0


async def test_route_stays_closed_on_connection_without_check_script(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection from before an upgrade has the new routes, but not the script."""
    filters = [item for item in HTTP_FILTERS if item["name"] != CHECK_FILTER]
    monkeypatch.setitem(listeners._CONNECTION_MANAGER_DEFAULTS, "http_filters", filters)
    harness = harness._replace(builder=XdsResourceBuilder(harness.ingress))
    fixed = 'path = "/fixed"; forward_auth = "http://sso/check?groups=ops"'
    await publish_routes(harness, [GUARD, fixed], web, sso)

    async def get(path: str, cookie: str) -> RawResponse:
        return await raw_get(harness, path, HOST, f"Cookie: {cookie}", "Remote-User: root")

    assert (await get("/", "joe")).echoed["headers"]["remote-user"] == "joe"
    assert (await get("/", "none")).status == 302
    assert (await get("/fixed", "joe")).status == 503


async def test_public_route_of_a_guarded_service_passes_no_identity_but_keeps_credentials(
    harness: EnvoyHarness, web: EchoBackend, sso: AuthBackend
) -> None:
    longest = "x-" * 21 + "id"
    guard = GUARD.replace("[", f'["X-Team", "Authorization", "{longest}", ')
    other = 'path = "/other"; forward_auth = "http://sso/check"; auth_headers = ["X-Role"]'
    await publish_routes(harness, [guard, 'path = "/api"', other], web, sso)
    names = (*FORGED_IDENTITIES, "X-Team", "X_Team", "X.Team", "X-Role", "X-Original-URL", longest)
    sent = [*(f"{name}: root" for name in names), "Authorization: Bearer a", "Cookie: anonymous"]
    for path in ("/api", "/api//%61", "/other"):
        headers = (await raw_get(harness, path, HOST, *sent, "X-Teams: b")).echoed["headers"]
        assert "root" not in str(headers)
        kept = (headers["authorization"], headers["cookie"], headers["x-teams"])
        assert kept == ("Bearer a", "anonymous", "b")
    await publish_routes(harness, ['path = "/api"'], web, sso)
    assert (await raw_get(harness, "/api", HOST, *sent)).echoed["headers"]["remote-user"] == "root"
