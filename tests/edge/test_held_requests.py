"""Tests that requests wait while a service switches from old to new containers."""

from __future__ import annotations

import asyncio
import time

import httpx
import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import (
    EdgeRoutingTable,
    HostRoutes,
    PathRoute,
    UpstreamCluster,
    UpstreamEndpoint,
    VirtualAddress,
)
from tests.edge.backends import EchoBackend, free_port, next_loopback_address
from tests.edge.conftest import EnvoyHarness
from tests.edge.helpers import backend_cluster

HOST = "app.example.com"
HOSTS = (HostRoutes(HOST, (PathRoute("/now", "db"), PathRoute("/", "db", extended_retries=True))),)


async def assert_still_waiting(harness: EnvoyHarness, *requests: asyncio.Task[object]) -> None:
    """Assert that `requests` are still pending after a request with normal retries has failed."""
    assert (await harness.get(HOST, "/now")).status_code == 503
    assert not [item.result() for item in requests if item.done()]


async def test_requests_and_connections_wait_for_new_containers(harness: EnvoyHarness) -> None:
    old, new = await EchoBackend("db").start(), await EchoBackend("db").start()
    vip = next_loopback_address()
    address = VirtualAddress(vip, free_port(vip), "db")
    before = EdgeRoutingTable((backend_cluster(old),), (address,), HOSTS)
    # The old container is still finishing its last requests.
    between = replace(
        before,
        clusters=(
            UpstreamCluster(
                "db", (UpstreamEndpoint(old.address, old.port, draining=True),), held=True
            ),
        ),
    )
    after = replace(before, clusters=(replace(backend_cluster(new), held=True),))
    url = f"http://{harness.ingress.address}:{harness.ingress.http_port}/"
    limits = httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(trust_env=False, verify=False, timeout=30, limits=limits) as web:
        try:
            assert (await harness.publish(before)).acked
            assert (await harness.get(HOST)).status_code == 200
            assert (await harness.publish(between)).acked
            await old.kill_node()
            requests = [
                asyncio.create_task(
                    web.request(method, url, headers={"host": HOST}, content=b"x" * 1000)
                )
                for method in ("GET", "POST") * 15
            ]
            connected = asyncio.create_task(_get_status_line(address))
            await assert_still_waiting(harness, *requests, connected)
            no_endpoints = replace(before, clusters=(UpstreamCluster("db", held=True),))
            assert (await harness.publish(no_endpoints)).acked
            await assert_still_waiting(harness, *requests, connected)
            assert (await harness.publish(after)).acked
            assert {item.status_code for item in await asyncio.gather(*requests)} == {200}
            assert b" 200 " in await connected
        finally:
            await old.kill_node()
            await new.kill_node()


async def _get_status_line(address: VirtualAddress) -> bytes:
    reader, writer = await asyncio.open_connection(address.ip, address.port)
    writer.write(b"GET / HTTP/1.1\r\nhost: db\r\n\r\n")
    line = await reader.readline()
    writer.close()
    return line


async def test_held_request_returns_503_after_retries_run_out(harness: EnvoyHarness) -> None:
    assert (
        await harness.publish(EdgeRoutingTable((UpstreamCluster("db", held=True),), (), HOSTS))
    ).acked
    started_at = time.monotonic()
    response = await harness.get(HOST)
    assert response.status_code == 503
    assert time.monotonic() - started_at > 3


@pytest.mark.slow
async def test_requests_wait_for_standby_when_serving_replica_crashes(
    harness: EnvoyHarness,
) -> None:
    """As after a watched deploy: no request gets 503 before the old containers are back."""
    old, new = await EchoBackend("db").start(), await EchoBackend("db").start()
    standby = UpstreamEndpoint(old.address, old.port, draining=True)
    serving = UpstreamEndpoint(new.address, new.port)
    table = EdgeRoutingTable(
        (UpstreamCluster("db", tuple(sorted((standby, serving))), held=True),), (), HOSTS
    )
    rolled_back = replace(
        table, clusters=(UpstreamCluster("db", (replace(standby, draining=False),)),)
    )
    try:
        assert (await harness.publish(table)).acked
        for _ in range(20):
            assert (await harness.get(HOST)).status_code == 200
        assert (new.response_count, old.response_count) == (20, 0)
        await new.kill_node()
        requests = [asyncio.create_task(harness.get(HOST)) for _ in range(20)]
        await assert_still_waiting(harness, *requests)
        assert (await harness.publish(rolled_back)).acked
        assert {item.status_code for item in await asyncio.gather(*requests)} == {200}
    finally:
        await old.kill_node()
        await new.kill_node()
