"""A route with a login redirects to HTTPS once its host has a certificate, through a real Envoy."""

from __future__ import annotations

import httpx
from msgspec.structs import replace

from reconciler.edge.envoy.routes import CLAIMED_SCHEME_HEADER
from reconciler.edge.routing_table import build_service_routing
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node, Source
from reconciler.language.spec import ServiceSpec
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
from tests.language.manifests import read_texts
from tests.plan.cluster import PlanningCluster

MANIFEST = f"""service "web" {{
  image = "a:v1"
  port  = 80
  route "{HOST}" {{ tls_secret = "app" }}
  route "{HOST}" {{ path = "/admin"; auth = "admins" }}
  route "{HOST}" {{ path = "/staff"; forward_auth = "http://sso/check" }}
  route "{HOST}" {{ path = "/office"; allow = ["127.0.0.0/8"] }}
  route "{HOST}" {{ path = "/printer"; auth = "admins"; tls = false }}
  route "{HOST}" {{ path = "/forced"; auth = "admins"; tls = true }}
  route "{PLAIN_HOST}" {{ auth = "admins" }}
}}"""


async def test_only_a_login_redirects_and_only_if_nothing_says_otherwise(
    node: EdgeNode, web: EchoBackend
) -> None:
    certificate = FakePublicCa().issue(HOST)
    state = with_live_service(State(), read_texts(MANIFEST).manifest.services[0], "127.77.0.1")
    state = with_alloc(state, "web-aaaaaa", "web", web.address, web.port)
    state = with_secret(state, "app", certificate.chain + certificate.key)
    state = with_secret(state, "admins", "joe:correct horse")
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


def test_service_from_before_the_upgrade_redirects_only_from_its_next_manifest() -> None:
    def redirects_after(spec: ServiceSpec) -> bool:
        cluster.deploy(spec)
        routing = build_service_routing(cluster.state, cluster.state.services["web"], frozenset())
        return routing.routes[0][1].login_needs_https

    manifest = (
        f'service "web" {{ image = "a:v1"; port = 80; route "{HOST}" {{ auth = "admins" }} }}'
    )
    old = read_texts(manifest).manifest.services[0]
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, format=21)
    cluster.deploy(old)
    cluster.add_node("node-1", 1)
    specs = (old, replace(old, replicas=2), replace(old, image="a:v2"), old)
    assert list(map(redirects_after, specs)) == [False, False, True, False]
