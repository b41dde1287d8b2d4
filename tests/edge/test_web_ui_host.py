"""Tests that the ingress serves the web UI on its own host, only over HTTPS and without the API."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from msgspec.structs import replace
from websockets.asyncio.client import connect

from reconciler.api.server.app import listen_on_unix_socket
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.executor.rpc.exec_session_frames import STDIN, STDOUT, decode_frame, encode_frame
from reconciler.pki.certificates import issue_tls_identity
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import CLUSTER_CA, TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.edge.conftest import EnvoyHarness

HOST = "mill.example.test"


@pytest.fixture
async def cluster(harness: EnvoyHarness, tmp_path: Path) -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(format=FORMAT) as test_cluster:
        await complete_deploy(test_cluster)
        node = test_cluster.nodes[0]
        await node.server.start(sockets=[listen_on_unix_socket(tmp_path / "api.sock")])
        response = await test_cluster.client().put("/v1/pages", json={"host": HOST.upper()})
        assert response.json()["url"].startswith(f"https://{HOST}")
        identity = issue_tls_identity(CLUSTER_CA, "node-1", names=(HOST,))
        api_harness = harness._replace(
            builder=XdsResourceBuilder(harness.ingress, identity, str(tmp_path / "api.sock"))
        )
        table = replace(
            build_edge_routing_table(node.state), addresses=()
        )  # virtual addresses exist only on a real node
        assert (await api_harness.publish(table)).acked
        yield test_cluster


@pytest.mark.slow
async def test_web_ui_host_serves_pages_streams_and_shells_but_no_api(
    harness: EnvoyHarness, cluster: ApiTestCluster
) -> None:
    ingress = harness.ingress
    tls_context = ssl.create_default_context(cadata=CLUSTER_CA.cert_pem.decode())
    base, origin = f"https://{ingress.address}:{ingress.https_port}", f"https://{HOST}"
    headers = {"host": HOST, "origin": origin, "sec-fetch-site": "same-origin"}
    async with httpx.AsyncClient(
        base_url=base, verify=tls_context, headers=headers, timeout=60, trust_env=False
    ) as client:
        client.event_hooks["request"].append(_set_sni)
        login = await client.post("/login", data={"token": TOKENS["admin"]})
        assert login.status_code == 303, login.text
        cookie = login.headers["set-cookie"].partition(";")[0]
        client.headers["cookie"] = cookie
        assert "All services are healthy." in (await client.get("/")).text
        async with client.stream("GET", "/stream?page=/") as stream:
            assert "<!doctype html>" in await anext(stream.aiter_text())
        admin = {"authorization": f"Bearer {TOKENS['admin']}"}
        for path in ("/v1/status", "/v2/", "/git/app", "/healthz"):
            assert (await client.get(path, headers=admin)).status_code == 404, path
        plain = await client.get(f"http://{ingress.address}:{ingress.http_port}/nodes")
        assert plain.headers["location"].startswith(origin)
    alloc = next(iter(cluster.nodes[0].state.allocations))
    async with connect(
        f"wss://{HOST}/shell/{alloc}",
        host=ingress.address,
        origin=origin,
        port=ingress.https_port,
        ssl=tls_context,
        additional_headers={"cookie": cookie},
    ) as shell:
        await shell.send(encode_frame(STDIN, b"ls\n"))
        message = await shell.recv()
        assert isinstance(message, bytes)
        assert decode_frame(message) == (STDOUT, b"ls\n")


async def _set_sni(request: httpx.Request) -> None:
    request.extensions["sni_hostname"] = HOST
