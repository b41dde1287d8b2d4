"""Proxy headers are removed from HTTPS requests, with and without the module that finds them."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from reconciler.edge.envoy import listeners
from reconciler.edge.envoy.listeners import PROXY_HEADERS, TRUSTED_PROXY_SUFFIX
from reconciler.edge.envoy.xds import ECDS
from reconciler.edge.envoy.xds_resources import serialize_xds_resource
from tests.edge.backends import EchoBackend
from tests.edge.conftest import EnvoyHarness, new_ingress, start_envoy_harness
from tests.edge.test_request_cost import HOST, PLAIN, make_table

FORGED_HEADERS = (*PROXY_HEADERS, "x_real_ip", "x-forwarded_for", "true_client_ip")


async def send_headers(harness: EnvoyHarness, *names: str) -> set[str]:
    """Send a request with these headers, and return the names that the service received."""
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=20) as client:
        response = await client.get(
            f"https://{harness.ingress.address}:{harness.ingress.https_port}/",
            headers={"host": HOST, **dict.fromkeys(names, "192.0.2.66")},
        )
    return set(response.json()["headers"])


async def assert_each_header_is_removed(harness: EnvoyHarness, web: EchoBackend) -> None:
    assert (await harness.publish(make_table(web, PLAIN))).acked
    # One in each request, because any other would trigger the removal of all.
    for name in FORGED_HEADERS:
        assert name not in await send_headers(harness, name.upper())
    assert {"api_key", "x-forward"} <= await send_headers(harness, "api_key", "x-forward")


async def test_single_proxy_header_is_removed(harness: EnvoyHarness, web: EchoBackend) -> None:
    await assert_each_header_is_removed(harness, web)
    assert "mill.header_scan" in await harness.envoy.admin_request("/config_dump")


async def test_proxy_header_is_removed_after_any_number_of_others(
    harness: EnvoyHarness, web: EchoBackend
) -> None:
    assert (await harness.publish(make_table(web, PLAIN))).acked
    for count in (*range(52, 66), 500):
        others = [f"x-other-{number}" for number in range(count)]
        received = await send_headers(harness, *others, "forwarded")
        assert received & {*others, "forwarded"} == set(others)


async def test_request_without_proxy_headers_skips_the_removal(
    fresh_harness: EnvoyHarness, web: EchoBackend
) -> None:
    """The removal is given a header that the scan does not know, which shows whether it ran."""
    config = listeners.build_dynamic_connection_manager_config("https", access_log_enabled=False)
    before, _, after = config.SerializeToString().rpartition(b"x-url-scheme")
    manager = serialize_xds_resource(ECDS, before + b"x-the-marker" + after)
    resources = {**fresh_harness.builder.build(make_table(web, PLAIN)), ECDS: {"https": manager}}
    assert (await fresh_harness.ads.publish_xds_resources(1, resources, 20)).acked
    assert "x-the-marker" in await send_headers(fresh_harness, "x-the-marker")
    assert "x-the-marker" not in await send_headers(fresh_harness, "x-the-marker", "forwarded")


@pytest.mark.parametrize("content", [None, b"not a shared object"])
async def test_headers_are_removed_if_envoy_cannot_load_the_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, web: EchoBackend, content: bytes | None
) -> None:
    module = tmp_path / "broken.so"
    if content:
        module.write_bytes(content)
    monkeypatch.setattr(listeners, "HEADER_SCAN_MODULE", module)
    async with start_envoy_harness(tmp_path, new_ingress()) as harness:
        await assert_each_header_is_removed(harness, web)
        assert "mill.answers" in await harness.envoy.admin_request("/config_dump")


def test_scan_cannot_skip_the_mutations_for_a_trusted_proxy() -> None:
    name = "https" + TRUSTED_PROXY_SUFFIX
    config = listeners.build_dynamic_connection_manager_config(name, access_log_enabled=False)
    assert b"header_scan" not in config.SerializeToString()
