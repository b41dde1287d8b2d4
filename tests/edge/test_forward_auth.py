"""Tests of routes with `forward_auth`, from the manifest to a client of a real Envoy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.fsm.state import State
from reconciler.language.forward_auth import MAX_AUTH_HEADERS
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.raw import raw_get, send_raw
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.language.manifests import read_texts

HOST = "app.example.com"
GUARD = 'forward_auth = "http://${service.sso.address}/check"; auth_headers = ["Remote-User"]'
RESPONSE_BY_COOKIE = {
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
        head = RESPONSE_BY_COOKIE.get(
            headers.get("cookie", ""), f"302 Found\r\nlocation: https://{self.name}.example.com/"
        )
        writer.write(f"HTTP/1.1 {head}\r\ncontent-length: 7\r\n\r\nsign in".encode())
        return True


@pytest_asyncio.fixture
async def sso() -> AsyncIterator[AuthBackend]:
    backend = AuthBackend("sso")
    await backend.start()
    yield backend
    await backend.kill_node()


async def publish_routes(
    harness: EnvoyHarness, routes: list[str], web: EchoBackend, *others: EchoBackend
) -> None:
    """Serve `web` with one route for each block body in `routes`, next to the other services."""
    blocks = "\n".join(f'route "{HOST}" {{ {body} }}' for body in routes)
    reading = read_texts(f'service "web" {{\nimage = "a:v1"\nport = 80\n{blocks}\n}}')
    assert reading.problems == ()
    state = with_live_service(State(), reading.manifest.services[0], "127.77.0.1")
    for backend in others:
        state = with_live_service(state, service_spec(backend.name), "127.77.0.2")
    for backend in (web, *others):
        state = with_alloc(state, backend.name, backend.name, backend.address, backend.port)
    assert (await harness.publish(replace(build_edge_routing_table(state), addresses=()))).acked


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
        "X-Original-URL: /public\r\nX-Real-IP: 192.0.2.1\r\nTransfer-Encoding: chunked\r\n\r\n"
        "2\r\nhi\r\n0\r\n\r\n".encode(),
    )
    assert (response.echoed["path"], response.echoed["body"]) == ("/a?b=%25", "hi")
    assert response.headers["set-cookie"] == "session=fresh"
    ((line, headers),) = sso.checks
    assert (line, headers["content-length"]) == ("POST /check/a?b=%25", "0")
    assert headers["host"] == headers["x-forwarded-host"] == HOST
    assert (headers["x-forwarded-method"], headers["x-forwarded-uri"]) == ("POST", "/a?b=%25")
    assert headers["x-original-url"] == f"http://{HOST}/a?b=%25"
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
    responses = [await raw_get(harness, "/", HOST, "Cookie: crash")]
    await sso.kill_node()
    responses.append(await raw_get(harness, "/", HOST, "Cookie: joe"))
    await publish_routes(harness, [GUARD], web)
    responses.append(await raw_get(harness, "/", HOST, "Cookie: joe"))
    assert [(response.status, response.body) for response in responses] == [
        (503, b"The authentication service is unavailable\n")
    ] * 3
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
