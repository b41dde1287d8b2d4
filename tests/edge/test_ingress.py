"""Tests of the ingress through a real Envoy: hosts, paths, headers, upgrades, TLS and errors."""

from __future__ import annotations

import asyncio
import socket
import ssl

import pytest

from reconciler.edge.envoy.upstreams import UPSTREAM_IDLE_TIMEOUT
from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
)
from reconciler.pki.certificates import certificate_fingerprint, issue_tls_identity
from tests.edge.backends import EchoBackend, KeepAliveClient, free_port, next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.edge.helpers import backend_cluster
from tests.edge.raw import read_response

HOST = "app.example.com"


def single_backend_table(backend: EchoBackend, *paths: PathRoute) -> EdgeRoutingTable:
    routes = paths or (PathRoute("/", backend.name),)
    return EdgeRoutingTable(
        (backend_cluster(backend),), (), (HostRoutes("app.example.com", routes),)
    )


async def test_most_specific_host_and_longest_path_win(
    harness: EnvoyHarness, web: EchoBackend, api: EchoBackend
) -> None:
    table = EdgeRoutingTable(
        (backend_cluster(api), backend_cluster(web)),
        (),
        (
            HostRoutes("app.example.com", (PathRoute("/api", "api"), PathRoute("/", "web"))),
            HostRoutes("*.example.com", (PathRoute("/", "api"),)),
        ),
    )
    assert (await harness.publish(table)).acked
    port = harness.ingress.http_port
    for host, path, name in (
        ("app.example.com", "/", "web"),
        ("app.example.com", "/api", "api"),
        ("app.example.com", "/api/v1?q=1", "api"),
        ("app.example.com", "/apix", "web"),
        ("app.example.com", "/api/../x", "web"),
        ("APP.Example.COM", "/", "web"),
        (f"app.example.com:{port}", "/", "web"),
        ("other.example.com", "/", "api"),
        ("a.b.example.com", "/", "api"),
    ):
        response = await harness.get(host, path)
        assert (host, path, response.json()["name"]) == (host, path, name)


async def test_missing_route_returns_404_and_no_healthy_endpoint_returns_503(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    paths = (PathRoute("/down", "down"), PathRoute("/drains", "drains"), PathRoute("/web", "web"))
    draining = UpstreamCluster("drains", (UpstreamEndpoint(web.address, web.port, draining=True),))
    table = EdgeRoutingTable(
        (UpstreamCluster("down"), draining, backend_cluster(web)),
        (),
        (HostRoutes("app.example.com", paths),),
    )
    assert (await harness.publish(table)).acked
    assert (await harness.get("app.example.com", "/web")).status_code == 200
    assert (await harness.get("app.example.com", "/down")).status_code == 503
    assert (await harness.get("app.example.com", "/drains")).status_code == 503
    assert (await harness.get("app.example.com", "/else")).status_code == 404
    assert (await harness.get("nobody.example.com", "/web")).status_code == 404


async def test_health_path_is_answered_by_node_for_any_host(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    """Load balancers probe by IP address."""
    check = "/.well-known/mill/health"
    catch_all = EdgeRoutingTable(
        (backend_cluster(web),), (), (HostRoutes("*", (PathRoute("/", "web"),)),)
    )
    for table in (EdgeRoutingTable(), single_backend_table(web, PathRoute("/", "web")), catch_all):
        assert (await harness.publish(table)).acked
        for host in (harness.ingress.address, "app.example.com"):
            response = await harness.get(host, check)
            assert (response.status_code, response.text) == (200, "serving\n")
    assert (await harness.get(harness.ingress.address, f"{check}/x")).json()["name"] == "web"


async def test_strip_prefix_forwards_remaining_path(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    paths = (PathRoute("/a.b/c", "web", strip_prefix=True), PathRoute("/", "web"))
    await harness.publish(single_backend_table(web, *paths))
    for path, seen in (
        ("/a.b/c", "/"),
        ("/a.b/c/", "/"),
        ("/a.b/c/x/y?q=/a.b/c", "/x/y?q=/a.b/c"),
        ("/a.b/c?q", "/?q"),
        ("/aXb/c/x", "/aXb/c/x"),
    ):
        assert (await harness.get("app.example.com", path)).json()["path"] == seen


async def test_forwarding_headers_are_set_and_client_values_are_replaced(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    await harness.publish(single_backend_table(web))
    headers = {"x-forwarded-proto": "https", "x-request-id": "mine"}
    response = await harness.get(f"app.example.com:{harness.ingress.http_port}", "/", **headers)
    seen = response.json()["headers"]
    assert seen["x-forwarded-proto"] == "http"
    assert seen["x-forwarded-for"]
    assert seen["x-request-id"] not in ("", "mine")
    assert seen["host"] == f"app.example.com:{harness.ingress.http_port}"


async def test_supported_upgrades_work_on_any_route(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    """Covers websockets and the POST upgrades of Docker, kubectl and Headscale."""
    await harness.publish(single_backend_table(web))
    for method, protocol in (
        ("GET", "websocket"),
        ("GET", "WebSocket"),
        ("POST", "tcp"),
        ("POST", "SPDY/3.1"),
        ("POST", "tailscale-control-protocol"),
    ):
        reader, writer = await asyncio.open_connection(
            harness.ingress.address, harness.ingress.http_port
        )
        writer.write(
            f"{method} / HTTP/1.1\r\nhost: {HOST}\r\nupgrade: {protocol}\r\n"
            "connection: upgrade\r\n\r\n".encode()
        )
        head = await reader.readuntil(b"\r\n\r\n")
        assert (protocol, head[9:12]) == (protocol, b"101")
        writer.write(b"ping")
        assert await reader.readexactly(4) == b"ping"
        writer.close()


async def test_https_serves_routes_with_cluster_certificate_and_rotates_it(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    await harness.publish(single_backend_table(web))
    tls_context = ssl.create_default_context(cadata=harness.authority.cert_pem.decode())
    tls_context.set_alpn_protocols(["http/1.1"])

    async def https() -> tuple[bytes, str]:
        reader, writer = await asyncio.open_connection(
            harness.ingress.address,
            harness.ingress.https_port,
            ssl=tls_context,
            server_hostname="app.example.com",
        )
        peer_der = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.write(b"GET / HTTP/1.1\r\nhost: app.example.com\r\nconnection: close\r\n\r\n")
        response = await reader.read()
        writer.close()
        return response, certificate_fingerprint(ssl.DER_cert_to_PEM_cert(peer_der).encode())

    response, before = await https()
    assert b" 200 OK" in response
    assert b'"x-forwarded-proto": "https"' in response
    renewed = issue_tls_identity(harness.authority, "edge.test", names=("app.example.com",))
    harness.builder.certificate = renewed
    assert (await harness.publish(single_backend_table(web))).acked
    assert (await https())[1] == certificate_fingerprint(renewed.cert_pem) != before


async def test_virtual_address_proxies_tcp_to_its_service(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    vip = next_loopback_address()
    port = free_port(vip)
    table = EdgeRoutingTable((backend_cluster(web),), (VirtualAddress(vip, port, "web"),), ())
    assert (await harness.publish(table)).acked
    assert await KeepAliveClient(vip, port, "any.thing").request() == (200, "web")
    assert (await harness.publish(EdgeRoutingTable())).acked
    refused = False
    async with asyncio.timeout(60):
        while not refused:
            # Envoy acknowledges just before it closes the socket, and resets connections in
            # between.
            try:
                await KeepAliveClient(vip, port, "any.thing").request()
            except ConnectionRefusedError:
                refused = True
            except ConnectionResetError, asyncio.IncompleteReadError:
                await asyncio.sleep(0.01)


async def test_rejected_listener_is_reported_and_retried_while_others_serve(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    with socket.socket() as foreign:
        foreign.bind((next_loopback_address(), 0))
        foreign.listen()
        address, port = foreign.getsockname()
        good = VirtualAddress(next_loopback_address(), port, "web")
        table = EdgeRoutingTable(
            (backend_cluster(web),), (VirtualAddress(address, port, "web"), good), ()
        )
        refused = await harness.publish(table)
        assert not refused.acked
        assert f"{address}:{port}" in refused.error
        assert await KeepAliveClient(good.ip, port, "x").request() == (200, "web")
    retried = await harness.publish(table)
    assert retried.acked
    assert await KeepAliveClient(address, port, "x").request() == (200, "web")


async def test_dead_endpoint_fails_no_request(harness: EnvoyHarness, web: EchoBackend) -> None:
    twin = await EchoBackend("web").start()
    await harness.publish(
        EdgeRoutingTable(
            (backend_cluster(web, twin),),
            (),
            (HostRoutes("app.example.com", (PathRoute("/", "web"),)),),
        )
    )
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, "app.example.com")
    assert await client.request() == (200, "web")
    await twin.kill_node()
    results = [await client.request("POST" if n % 2 else "GET") for n in range(100)]
    assert set(results) == {(200, "web")}


async def test_only_endpoint_is_not_ejected_after_reset(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    await harness.publish(single_backend_table(web))
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, "app.example.com")
    for _ in range(5):
        status, _ = await client.request("POST", "/reset")
        assert status == 503
        assert await client.request("POST", "/") == (200, "web")
    assert web.resets == 5


async def test_get_is_retried_after_reset_but_post_is_not(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    await harness.publish(single_backend_table(web))
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, "app.example.com")
    assert (await client.request("POST", "/reset"))[0] == 503
    assert web.resets == 1
    assert (await client.request("GET", "/reset"))[0] == 503
    assert web.resets == 1 + 2, "once more, for what ends one replica would end each of them"


async def test_envoy_closes_idle_upstream_connection_before_server_does(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    """Otherwise a POST could hit a closing connection. gunicorn's 2 s is the shortest common
    timeout.
    """
    assert float(UPSTREAM_IDLE_TIMEOUT.removesuffix("s")) <= 1
    await harness.publish(single_backend_table(web))
    client = KeepAliveClient(harness.ingress.address, harness.ingress.http_port, HOST)
    assert await client.request("POST") == (200, "web")
    async with asyncio.timeout(60):
        await web.disconnected.wait()
    assert await client.request("POST") == (200, "web")


@pytest.mark.slow
async def test_service_that_pauses_reading_receives_complete_upload(harness: EnvoyHarness) -> None:
    """Simulates a garbage collection or checkpoint, through a route and a virtual address."""
    size = 50_000_000  # more than all buffers in between

    async def read_after_pause(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(2)  # TCP_USER_TIMEOUT would drop the connection after half of this
        remaining = size
        while remaining and (data := await reader.read(1 << 20)):
            remaining -= len(data)
        writer.write(
            b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%d" % (len(f"{remaining}"), remaining)
        )
        writer.close()

    server = await asyncio.start_server(read_after_pause, next_loopback_address(), 0)
    ip, port = server.sockets[0].getsockname()
    vip = VirtualAddress(next_loopback_address(), port, "web")
    table = EdgeRoutingTable(
        (UpstreamCluster("web", (UpstreamEndpoint(ip, port),)),),
        (vip,),
        (HostRoutes(HOST, (PathRoute("/", "web"),)),),
    )
    assert (await harness.publish(table)).acked

    async def upload(address: str, port: int) -> tuple[int, bytes]:
        reader, writer = await asyncio.open_connection(address, port)
        writer.write(f"POST / HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: {size}\r\n\r\n".encode())
        writer.write(bytes(size))
        response = await read_response(reader)
        writer.close()
        return response.status, response.body

    assert (
        await asyncio.gather(
            upload(harness.ingress.address, harness.ingress.http_port), upload(vip.ip, vip.port)
        )
        == [(200, b"0")] * 2
    )
    server.close()
