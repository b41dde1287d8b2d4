"""Tests that run the examples of "Behind a load balancer or CDN" in front of a real Envoy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.edge.envoy.listeners import PROXY_HEADERS, IngressConfig
from tests.edge.backends import EchoBackend
from tests.edge.conftest import new_ingress, start_envoy_harness
from tests.edge.forward_auth_routes import publish_routes
from tests.edge.front_proxies import (
    build_cdn_config,
    read_example,
    read_http_example,
    replace_addresses,
    run_proxy,
)
from tests.edge.plain_routes import HOST
from tests.edge.raw import read_response
from tests.edge.scripted_backend import ScriptedBackend, script_response
from tests.edge.visitors import BALANCER, CDN, OFFICE, OUTSIDER, visit

pytestmark = [pytest.mark.programs("haproxy", "nginx"), pytest.mark.slow]

ROUTES = [
    "",
    f'path = "/office"; allow = ["{OFFICE}"]',
    'path = "/assets"; headers { Cache-Control = "public, max-age=31536000" }',
]
FORGED_NAMES = (*PROXY_HEADERS, "x-forwarded-for", "x-forwarded-proto", "x-real-ip", "x-request-id")
FORGED = [f"{name}: {OFFICE}" for name in (*FORGED_NAMES, *map(str.upper, FORGED_NAMES))]

each_balancer = pytest.mark.parametrize("kind", ["tcp", "haproxy", "nginx"])


@contextlib.asynccontextmanager
async def run_balancer(
    kind: str, web: EchoBackend, directory: Path, *, behind_cdn: bool
) -> AsyncIterator[IngressConfig]:
    """Set up an ingress and a balancer as the guide says, and yield the balancer's ports."""
    program = "nginx" if kind == "nginx" else "haproxy"
    if kind == "tcp":
        node = replace(new_ingress((CDN,) if behind_cdn else ()), proxy_protocol_from=(BALANCER,))
        example = read_example(program, "mode tcp")
    else:
        node = new_ingress((BALANCER,))
        example = read_http_example(program, behind_cdn=behind_cdn)
    front = new_ingress()
    config = replace_addresses(example, front, node).replace("/etc/ssl/private", str(directory))
    async with start_envoy_harness(directory, node) as harness:
        await publish_routes(harness, ROUTES, web)
        identity = harness.builder.certificate
        assert identity is not None
        (directory / "app.pem").write_bytes(identity.cert_pem + identity.key_pem)
        async with run_proxy(program, config, front, directory / "balancer"):
            yield front


@contextlib.asynccontextmanager
async def run_cdn(origin: IngressConfig, directory: Path) -> AsyncIterator[tuple[str, int]]:
    front = replace(new_ingress(), https_port=0)
    async with run_proxy("nginx", build_cdn_config(front, origin), front, directory / "cdn"):
        yield front.address, front.http_port


async def assert_no_forged_header_passes(balancer: IngressConfig) -> None:
    for port, scheme in ((balancer.http_port, "http"), (balancer.https_port, "https")):
        address, tls = (balancer.address, port), scheme == "https"
        seen = (await visit(address, OUTSIDER, "/", *FORGED, tls=tls)).echoed["headers"]
        assert (seen["x-real-ip"], seen["x-forwarded-proto"]) == (OUTSIDER, scheme)
        assert not [name for name, value in seen.items() if OFFICE in value.split(",")]
        assert (await visit(address, OUTSIDER, "/office", *FORGED, tls=tls)).status == 403
        assert (await visit(address, OFFICE, "/office", tls=tls)).status == 200


@each_balancer
async def test_balancer_passes_on_the_visitor_and_no_forged_header(
    kind: str, web: EchoBackend, tmp_path: Path
) -> None:
    async with run_balancer(kind, web, tmp_path, behind_cdn=False) as balancer:
        await assert_no_forged_header_passes(balancer)


@each_balancer
async def test_balancer_behind_a_cdn_passes_on_the_cdns_visitor(
    kind: str, web: EchoBackend, tmp_path: Path
) -> None:
    async with (
        run_balancer(kind, web, tmp_path, behind_cdn=True) as balancer,
        run_cdn(balancer, tmp_path) as cdn,
    ):
        await assert_no_forged_header_passes(balancer)
        # HAProxy's `hdr_ip` would take the quote as the start of a string that hides the comma.
        for number, claim in enumerate((OFFICE, f"{OFFICE}, {CDN}", f'{OFFICE}:"')):
            response = await visit(cdn, OUTSIDER, f"/{number}", f"X-Forwarded-For: {claim}")
            seen = response.echoed["headers"]
            assert (seen["x-real-ip"], seen["x-forwarded-proto"]) == (OUTSIDER, "https")
            assert kind == "tcp" or seen["x-forwarded-for"] == f"{OUTSIDER},{BALANCER}"
        for source, status in ((OUTSIDER, 403), (OFFICE, 200), (OUTSIDER, 403)):
            assert (await visit(cdn, source, "/office/export.csv")).status == status


@each_balancer
async def test_balancer_passes_on_an_upload_of_2_mb(
    kind: str, web: EchoBackend, tmp_path: Path
) -> None:
    async with run_balancer(kind, web, tmp_path, behind_cdn=False) as balancer:
        reader, writer = await asyncio.open_connection(balancer.address, balancer.http_port)
        with contextlib.closing(writer):
            head = f"POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {2 << 20}\r\n\r\n"
            writer.write(head.encode() + b"x" * (2 << 20))
            assert (await read_response(reader)).status == 200


@pytest.mark.soak
@pytest.mark.timeout(300)
@each_balancer
async def test_quiet_websocket_outlasts_the_balancers_default_timeout(
    kind: str, web: EchoBackend, tmp_path: Path
) -> None:
    async with run_balancer(kind, web, tmp_path, behind_cdn=False) as balancer:
        reader, writer = await asyncio.open_connection(balancer.address, balancer.http_port)
        with contextlib.closing(writer):
            # For `websocket`, HAProxy would check the handshake's key, which the backend ignores.
            upgrade = "Upgrade: tcp\r\nConnection: upgrade"
            writer.write(f"GET / HTTP/1.1\r\nHost: {HOST}\r\n{upgrade}\r\n\r\n".encode())
            assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(), 65)  # nginx has 60 s, Debian's HAProxy 50 s
            writer.write(b"x")
            assert await reader.read(1) == b"x"


async def test_cdn_keeps_public_files_but_no_protected_or_missing_file(tmp_path: Path) -> None:
    web = await ScriptedBackend("web").start()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(web.kill_node)
        balancer = run_balancer("haproxy", web, tmp_path, behind_cdn=True)
        origin = await stack.enter_async_context(balancer)
        cdn = await stack.enter_async_context(run_cdn(origin, tmp_path))
        for target, requests in {
            script_response("/assets/a.js", 200): 1,
            script_response("/assets/b.js", 404): 2,
            script_response("/office/a", 200, "X-Accel-Expires: 600", "Cache-Control: public"): 2,
            script_response("/office/b", 200, "Expires: Thu, 31 Dec 2099 23:55:55 GMT"): 2,
        }.items():
            web.request_count = 0
            for _ in range(2):
                await visit(cdn, OFFICE, target)
            assert web.request_count == requests, target
