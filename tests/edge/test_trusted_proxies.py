"""Tests that forwarding headers are accepted only from trusted proxies."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.edge.envoy.listeners import (
    TRUSTED_PROXY_SUFFIX,
    build_http_connection_manager_filter,
)
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
)
from tests.edge.backends import EchoBackend
from tests.edge.conftest import new_ingress, start_envoy_harness
from tests.edge.raw import raw_get

HOST = "app.example.com"
FORWARDING_HEADERS = (
    "X-Forwarded-Proto: https",
    "X-Forwarded-For: 203.0.113.9",
    "X-Forwarded-Host: a.example",
    "X-Forwarded-Port: 443",
    "X-Request-ID: mine",
    "X-Real-IP: 192.0.2.66",
    "X_Real_IP: 192.0.2.66",
    "X-Forwarded_For: 192.0.2.66",
    "Forwarded: for=203.0.113.9",
    "True-Client-IP: 203.0.113.9",
    "X-Forwarded-Prefix: /a",
    "X-Forwarded-User: ann",
)


async def headers_at_backend(
    directory: Path, *trusted: str, sent: tuple[str, ...] = FORWARDING_HEADERS
) -> dict[str, str]:
    """Return the headers that a service receives if 127.0.0.1 sends the headers in `sent`."""
    backend = await EchoBackend("web").start()
    table = EdgeRoutingTable(
        (UpstreamCluster("web", (UpstreamEndpoint(backend.address, backend.port),)),),
        (),
        (HostRoutes(HOST, (PathRoute("/", "web"),)),),
    )
    try:
        async with start_envoy_harness(directory, new_ingress(trusted)) as harness:
            assert (await harness.publish(table)).acked
            headers: dict[str, str] = (await raw_get(harness, "/", HOST, *sent)).echoed["headers"]
            return headers
    finally:
        await backend.kill_node()


async def test_headers_from_trusted_proxy_are_kept(tmp_path: Path) -> None:
    headers = await headers_at_backend(tmp_path, "192.0.2.0/24", "127.0.0.0/8")
    assert headers["x-forwarded-proto"] == "https"
    assert headers["x-forwarded-for"].split(",")[0] == "203.0.113.9"
    assert headers["x-forwarded-host"] == "a.example"
    assert headers["x-forwarded-port"] == "443"
    assert headers["x-request-id"] == "mine"
    assert headers["forwarded"] == "for=203.0.113.9"
    assert headers["x-real-ip"] == "203.0.113.9"
    assert "192.0.2.66" not in headers.values()


async def test_repeated_real_ip_header_is_replaced(tmp_path: Path) -> None:
    sent = ("X-Real-IP: 192.0.2.66", "x-real-ip: 192.0.2.67")
    assert (await headers_at_backend(tmp_path, sent=sent))["x-real-ip"] == "127.0.0.1"


async def test_missing_headers_from_trusted_proxy_are_filled_in(tmp_path: Path) -> None:
    headers = await headers_at_backend(tmp_path, "127.0.0.1/32", sent=())
    assert headers["x-forwarded-proto"] == "http"
    assert headers["x-forwarded-for"]
    assert headers["x-real-ip"] == "127.0.0.1"


async def test_headers_from_untrusted_peer_are_replaced(tmp_path: Path) -> None:
    headers = await headers_at_backend(tmp_path, "192.0.2.0/24", "2001:db8::/32")
    assert headers["x-forwarded-proto"] == "http"
    assert headers["x-request-id"] != "mine"
    assert headers["x-real-ip"] == "127.0.0.1"
    assert {name for name in headers if not name.startswith("x-envoy-")} == {
        "host",
        "x-forwarded-for",
        "x-forwarded-proto",
        "x-real-ip",
        "x-request-id",
        "x-forwarded-user",
    }


@pytest.mark.parametrize(
    "name", ["http", "https", "http" + TRUSTED_PROXY_SUFFIX, "https" + TRUSTED_PROXY_SUFFIX]
)
def test_idle_timeout_exceeds_that_of_load_balancers(name: str) -> None:
    """Google keeps connections for 600 s and Cloudflare for 900 s. Closing first may lose a
    request.
    """
    options = build_http_connection_manager_filter(name, access_log_enabled=False)["typed_config"][
        "common_http_protocol_options"
    ]
    assert int(options["idle_timeout"].removesuffix("s")) > 900
