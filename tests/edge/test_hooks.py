"""Tests that the ingress exposes the API's webhooks on every host, and no other API path."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import EdgeRoutingTable, HostRoutes, PathRoute
from reconciler.language.spec import Route
from tests.edge.conftest import EnvoyHarness
from tests.edge.fake_api_server import FakeApiServer


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Path]:
    server = FakeApiServer(tmp_path / "api.sock")
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield tmp_path / "api.sock"
    server.shutdown()
    server.server_close()


async def test_webhook_is_routed_on_any_host_but_other_api_paths_are_not(
    harness: EnvoyHarness, api: Path
) -> None:
    harness = harness._replace(builder=XdsResourceBuilder(harness.ingress, api_socket=str(api)))
    guarded = PathRoute("/", "web", rules=Route(host="guarded.test", allow=("192.0.2.1",)))
    published = await harness.publish(
        EdgeRoutingTable(
            hosts=(
                HostRoutes("app.test", (PathRoute("/", "web"),)),
                HostRoutes("guarded.test", (guarded,)),
                HostRoutes("no-host.invalid", (PathRoute("/", "web"),)),
            )
        )
    )
    assert published.acked
    base = f"http://{harness.ingress.address}:{harness.ingress.http_port}"
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
        for host, path in (
            ("app.test", "/.well-known/mill/hooks/shop"),
            ("app.test:8080", "/.well-known/mill/hooks/shop"),
            ("app.test", "/.well-known/mill/hooks/x/%2E%2E/shop"),
            ("guarded.test", "/.well-known/mill/hooks/shop"),
            ("elsewhere.test", "/.well-known/mill/hooks/shop"),
        ):
            response = await client.post(
                f"{base}{path}",
                content="{}",
                headers={"host": host, "x-hub-signature-256": "sha256=1"},
            )
            assert (response.status_code, response.json()) == (
                202,
                ["/v1/hooks/shop", "{}", "sha256=1"],
            )
        for path in ("/v1/hooks/shop", "/v1/status"):
            response = await client.post(f"{base}{path}", headers={"host": "elsewhere.test"})
            assert response.status_code == 404
