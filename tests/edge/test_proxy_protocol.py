"""Tests that a PROXY header counts only if a listed load balancer sends it."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from ipaddress import ip_address

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.envoy.path_matching import ACME_CHALLENGE_PATH, HEALTH_PATH
from reconciler.edge.envoy.process import stop_all_envoys
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import AcmeChallengeResponse
from reconciler.executor.agent.logs import LogStore
from tests.edge.access_log_entries import harness, logs, wait_for_log_entries
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness, EnvoyInstallation, new_ingress
from tests.edge.forward_auth_routes import HOST, build_table
from tests.edge.raw import RawResponse
from tests.edge.visitors import BALANCER, CDN, OFFICE, OUTSIDER, visit

__all__ = ["harness", "logs"]

IN_BOTH_LISTS = "127.0.0.12"
CLAIMS = (
    f"X-Forwarded-For: {OFFICE}",
    f"X-Forwarded-For: {OFFICE}",
    f"X-Real-IP: {OFFICE}",
    f"True-Client-IP: {OFFICE}",
    "X-Forwarded-Host: forged",
    "X-Request-ID: forged",
)
ROUTES = [
    "",
    f'path = "/office"; allow = ["{OFFICE}"]',
    'path = "/rate"; rate = "1/m"',
    'path = "/sso"; forward_auth = "http://api.mill/check"',
]
V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
HEADERS_WITHOUT_ADDRESS = (b"PROXY UNKNOWN\r\n", V2_SIGNATURE + b"\x20\0\0\0")

Get = Callable[..., Awaitable[RawResponse]]


def encode_v1(client: str) -> bytes:
    return f"PROXY TCP{ip_address(client).version} {client} {client} 4000 8443\r\n".encode()


def encode_v2(client: str) -> bytes:
    vendor_field = b"\xea\0\3abc"
    body = ip_address(client).packed * 2 + struct.pack("!HH", 4000, 8443) + vendor_field
    family = 0x21 if ":" in client else 0x11
    return V2_SIGNATURE + struct.pack("!BBH", 0x21, family, len(body)) + body


each_version = pytest.mark.parametrize("encode", [encode_v1, encode_v2])


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EnvoyInstallation]:
    balancers = (BALANCER, IN_BOTH_LISTS, "2001:db8::/32")
    trusted = (CDN, IN_BOTH_LISTS, f"::ffff:{CDN}")
    ingress = replace(new_ingress(trusted), proxy_protocol_from=balancers)
    envoy = EnvoyInstallation(tmp_path_factory.mktemp("envoy"), ingress)
    yield envoy
    asyncio.run(stop_all_envoys(envoy.directory))


@pytest.fixture(params=["http", "https"])
def scheme(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest_asyncio.fixture
async def get(
    installation: EnvoyInstallation, scheme: str, web: EchoBackend, api: EchoBackend
) -> AsyncIterator[Get]:
    challenges = (AcmeChallengeResponse(HOST, "token", "proof"),)
    table = replace(build_table(ROUTES, web, api), challenges=challenges)
    async with installation.attach() as envoy:
        assert (await envoy.publish(table)).acked
        _, port = envoy.ingress.ports_by_listener[scheme]
        yield partial(visit, (envoy.ingress.address, port), tls=scheme == "https")


@each_version
async def test_service_sees_the_conveyed_client_and_none_of_its_claims(
    get: Get, scheme: str, encode: Callable[[str], bytes]
) -> None:
    other_scheme = f"X-Forwarded-Proto: {'http' if scheme == 'https' else 'https'}"
    for sender in (BALANCER, IN_BOTH_LISTS):
        for client in (OUTSIDER, "2001:db8::7", f"::ffff:{OUTSIDER}"):
            for path in ("/", "/sso"):
                response = await get(sender, path, *CLAIMS, other_scheme, preamble=encode(client))
                seen = response.echoed["headers"]
                assert seen["x-real-ip"] == client.removeprefix("::ffff:")
                assert seen["x-forwarded-for"] == seen["x-real-ip"]
                assert seen["x-forwarded-proto"] == scheme
                assert not {OFFICE, "forged"} & set(seen.values())
                assert "alt-svc" not in response.headers


@each_version
async def test_allow_and_rate_use_the_conveyed_client(
    get: Get, encode: Callable[[str], bytes]
) -> None:
    for path, client, status in (
        ("/office", OFFICE, 200),
        ("/office", f"::ffff:{OFFICE}", 200),
        ("/office", OUTSIDER, 403),
        ("/rate", f"::ffff:{OFFICE}", 200),
        ("/rate", f"::ffff:{OUTSIDER}", 200),
        ("/rate", OUTSIDER, 429),
    ):
        assert (await get(BALANCER, path, *CLAIMS, preamble=encode(client))).status == status


async def test_http_headers_count_only_if_the_conveyed_address_is_trusted(get: Get) -> None:
    for sender, preamble, client in (
        (BALANCER, encode_v2(CDN), OFFICE),
        (BALANCER, encode_v1(f"::ffff:{IN_BOTH_LISTS}"), OFFICE),
        (BALANCER, b"", BALANCER),
        (IN_BOTH_LISTS, encode_v2(OUTSIDER), OUTSIDER),
        (IN_BOTH_LISTS, b"", OFFICE),
        (CDN, b"", OFFICE),
        (OUTSIDER, b"", OUTSIDER),
    ):
        response = await get(sender, "/", *CLAIMS, preamble=preamble)
        assert response.echoed["headers"]["x-real-ip"] == client, (sender, preamble)


async def test_header_from_an_unlisted_sender_is_refused(get: Get, web: EchoBackend) -> None:
    clients = (OFFICE, OUTSIDER, BALANCER, CDN)
    for sender in (OUTSIDER, CDN):
        for header in (
            *map(encode_v1, clients),
            *map(encode_v2, clients),
            *HEADERS_WITHOUT_ADDRESS,
        ):
            with pytest.raises((OSError, asyncio.IncompleteReadError)):
                await get(sender, preamble=header)
    assert web.request_count == 0


async def test_malformed_or_second_header_reaches_no_service(get: Get, web: EchoBackend) -> None:
    for preamble in (b"PROXY TCP4 a b 1 2\r\n", encode_v2(OUTSIDER) + encode_v1(OFFICE)):
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            assert (await get(BALANCER, preamble=preamble)).status == 400
    assert web.request_count == 0


async def test_health_checks_and_acme_work_with_and_without_a_header(get: Get) -> None:
    preambles = (b"", encode_v1(BALANCER), *HEADERS_WITHOUT_ADDRESS)
    for sender, preamble in ((OUTSIDER, b""), *((BALANCER, item) for item in preambles)):
        for path, body in ((HEALTH_PATH, b"serving\n"), (f"{ACME_CHALLENGE_PATH}token", b"proof")):
            assert (await get(sender, path, preamble=preamble)).body == body


@pytest.mark.slow
async def test_running_envoy_takes_the_setting_and_logs_the_client_with_its_own_port(
    harness: EnvoyHarness, web: EchoBackend, logs: LogStore
) -> None:
    table = build_table([""], web)
    address = harness.ingress.address, harness.ingress.http_port
    for balancers, status in (((), 400), ((BALANCER,), 200), ((), 400)):
        ingress = replace(harness.ingress, proxy_protocol_from=balancers)
        builder = XdsResourceBuilder(ingress, harness.builder.certificate)
        assert (await harness._replace(builder=builder).publish(table)).acked
        async with asyncio.timeout(60):
            while (await visit(address, BALANCER, preamble=encode_v1(OFFICE))).status != status:
                pass  # Envoy acknowledges a change just before its workers apply it.
    entry, *_ = await wait_for_log_entries(logs, 1, '"status":200')
    assert (entry["visitor"], entry["port"]) == (OFFICE, harness.ingress.http_port)
    assert entry["peer"].startswith(f"{BALANCER}:")
