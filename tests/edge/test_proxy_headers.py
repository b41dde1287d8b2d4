"""Proxy headers are removed from HTTPS requests."""

from __future__ import annotations

import httpx

from reconciler.edge.envoy.listeners import PROXY_HEADERS
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness
from tests.edge.plain_routes import HOST, PLAIN, make_table

FORGED_HEADERS = (*PROXY_HEADERS, "x_real_ip", "x-forwarded_for", "true_client_ip")


async def send_headers(harness: EnvoyHarness, *names: str) -> set[str]:
    """Send a request with these headers, and return the names that the service received."""
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=20) as client:
        response = await client.get(
            f"https://{harness.ingress.address}:{harness.ingress.https_port}/",
            headers={"host": HOST, **dict.fromkeys(names, "192.0.2.66")},
        )
    return set(response.json()["headers"])


async def test_each_proxy_header_is_removed(harness: EnvoyHarness, web: EchoBackend) -> None:
    assert (await harness.publish(make_table(web, PLAIN))).acked
    for name in FORGED_HEADERS:
        assert name not in await send_headers(harness, name.upper())
    assert {"api_key", "x-forward"} <= await send_headers(harness, "api_key", "x-forward")


async def test_proxy_header_is_removed_after_any_number_of_others(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (await harness.publish(make_table(web, PLAIN))).acked
    for count in (64, 500):
        others = [f"x-other-{number}" for number in range(count)]
        received = await send_headers(harness, *others, "forwarded")
        assert received & {*others, "forwarded"} == set(others)
