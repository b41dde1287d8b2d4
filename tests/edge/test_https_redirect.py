"""A route redirects to HTTPS once its host has a certificate, through a real Envoy."""

from __future__ import annotations

import httpx
from msgspec.structs import replace

from reconciler.edge.envoy.listeners import PROXY_HEADERS
from reconciler.edge.envoy.path_matching import HEALTH_PATH
from reconciler.edge.envoy.routes import CLAIMED_SCHEME_HEADER, VISITOR_SCHEME_HEADER
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node, Source
from tests.edge.backends import EchoBackend
from tests.edge.hosts import FakePublicCa
from tests.edge.nodes import HOST, PLAIN_HOST, EdgeNode
from tests.edge.states import (
    FakeLedger,
    with_alloc,
    with_live_service,
    with_next_index,
    with_secret,
)
from tests.edge.visitors import BALANCER, CDN, OUTSIDER, visit
from tests.language.manifests import read_texts

MANIFEST = f"""service "web" {{
  image = "a:v1"
  port  = 80
  route "{HOST}" {{ tls_secret = "app" }}
  route "{HOST}" {{ path = "/admin"; auth = "admins" }}
  route "{HOST}" {{ path = "/staff"; forward_auth = "http://sso/check" }}
  route "{HOST}" {{ path = "/office"; allow = ["127.0.0.0/8"] }}
  route "{HOST}" {{ path = "/printer"; auth = "admins"; tls = false }}
  route "{HOST}" {{ path = "/forced"; auth = "admins"; tls = true }}
  route "{HOST}" {{ path = "/sensor"; tls = false }}
  route "{PLAIN_HOST}" {{ path = "/open" }}
  route "{PLAIN_HOST}" {{ auth = "admins" }}
}}"""


def build_state(web: EchoBackend) -> State:
    certificate = FakePublicCa().issue(HOST)
    state = with_live_service(State(), read_texts(MANIFEST).manifest.services[0], "127.77.0.1")
    state = with_alloc(state, "web-aaaaaa", "web", web.address, web.port)
    state = with_secret(state, "app", certificate.chain + certificate.key)
    return with_secret(state, "admins", "joe:correct horse")


async def test_service_from_before_the_upgrade_redirects_only_its_logins(
    node: EdgeNode, web: EchoBackend
) -> None:
    state = build_state(web)
    node.enable_https().start(FakeLedger(state))
    await node.wait_until_confirmed()
    url = f"http://{node.ingress.address}:{node.ingress.http_port}"
    async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=20) as client:

        async def get(path: str, **headers: str) -> int:
            return (await client.get(url + path, headers={"host": HOST, **headers})).status_code

        for path in ("/admin", "/ADMIN/x", "/admin//%61", "/staff"):
            assert await get(path) == 308
        assert [await get(path) for path in ("/", "/office", "/printer")] == [200, 200, 401]
        assert await get("/", host=PLAIN_HOST) == 401
        for claim, status in (("https", 401), ("HTTPS, http", 401), ("http", 308)):
            assert await get("/admin", **{"x-forwarded-proto": claim}) == status
        assert await get("/forced", **{"x-forwarded-proto": "https"}) == 308
        echoed = await client.get("/", headers={"host": HOST, "x-forwarded-proto": "https"})
        assert echoed.json()["headers"]["x-forwarded-proto"] == "http"
        assert CLAIMED_SCHEME_HEADER not in echoed.json()["headers"]

        source = Source(name="staging", url="", environment="staging", auth="admins")
        staging = replace(
            state,
            services={"web": replace(state.services["web"], owner="staging")},
            sources={"staging": replace(source, auth_except=("/hook",))},
        )
        staging = await node.apply_state(with_next_index(staging))
        assert [await get(path) for path in ("/", "/hook", "/printer")] == [308, 200, 401]

        # An older node could not have recorded `tls = false`.
        old = Node(
            name="node-2", number=2, api="", agent="", cpu_milli=1, memory_bytes=1, format=21
        )
        await node.apply_state(with_next_index(replace(staging, nodes={old.name: old})))
        assert await get("/admin") == 401


SILENT_PROXIES = [
    *((f"{name}: 203.0.113.7",) for name in (*PROXY_HEADERS, "X-Forwarded-For", "X-Real-IP")),
    ("Via: HTTP/1.1 balancer",),
    ("CF-Connecting-IP: 203.0.113.7",),
]
FOR = "X-Forwarded-For: 203.0.113.7"
PROXIES_OF_HTTPS_VISITORS = [
    (FOR, "X-Forwarded-Proto: https"),
    (FOR, "X-Forwarded-Proto: http, HTTPS"),
    (FOR, "X-Forwarded-Proto: wss"),
    ("Forwarded: for=203.0.113.7;proto=https",),
    (FOR, "X-Forwarded-Proto: http", 'CF-Visitor: {"scheme":"https"}'),
    (FOR, "X-Forwarded-Proto: http", "CloudFront-Forwarded-Proto: https"),
    (FOR, "X-Forwarded-Proto: http", "X-Forwarded-Ssl: on"),
]
PROXIES_OF_HTTP_VISITORS = [
    (FOR, "X-Forwarded-Proto: http"),
    (FOR, "X-Forwarded-Scheme: http"),
    ("Forwarded: for=203.0.113.7;proto=http;by=balancer",),
]
PROXY_HEADER = b"PROXY TCP4 203.0.113.7 192.0.2.1 4000 80\r\n"


async def test_route_redirects_only_a_visitor_who_is_known_to_use_http(
    node: EdgeNode, web: EchoBackend
) -> None:
    state = build_state(web)
    service = state.services["web"]
    revisions = (replace(service.revisions[0], redirects_to_https=True),)
    state = replace(state, services={"web": replace(service, revisions=revisions)})
    node.ingress = replace(node.ingress, trusted_proxies=(CDN,), proxy_protocol_from=(BALANCER,))
    node.enable_https().start(FakeLedger(state))
    await node.wait_until_confirmed()
    http = node.ingress.address, node.ingress.http_port
    https = node.ingress.address, node.ingress.https_port

    for sender, preamble in ((OUTSIDER, b""), (CDN, b""), (BALANCER, PROXY_HEADER)):
        for status, proxies in (
            (200, SILENT_PROXIES + PROXIES_OF_HTTPS_VISITORS),
            (308, PROXIES_OF_HTTP_VISITORS),
            (200 if preamble else 308, [()]),
        ):
            for headers in proxies:
                response = await visit(http, sender, "/", *headers, preamble=preamble)
                assert response.status == status, (sender, headers)
    response = await visit(http, OUTSIDER, "/a?b")
    assert response.headers["location"] == f"https://{HOST}:{node.ingress.https_port}/a?b"
    for sender, status in ((OUTSIDER, 200), (CDN, 308)):
        assert (await visit(https, sender, tls=True)).status == 200
        response = await visit(https, sender, "/", FOR, "X-Forwarded-Proto: http", tls=True)
        assert response.status == status

    statuses = {"/office": 308, "/sensor": 200, "/printer": 401, HEALTH_PATH: 200}
    assert {path: (await visit(http, OUTSIDER, path)).status for path in statuses} == statuses
    assert (await visit(http, OUTSIDER, "/admin", FOR)).status == 308
    assert VISITOR_SCHEME_HEADER not in (await visit(http, CDN, "/sensor")).echoed["headers"]
    async with httpx.AsyncClient(trust_env=False, headers={"host": PLAIN_HOST}) as client:
        assert (await client.get("http://{}:{}/open".format(*http))).status_code == 200
