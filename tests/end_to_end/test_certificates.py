"""Automatic HTTPS with a real ACME server and a real cluster whose leader dies during the order."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import ssl
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.certificates import ConfigureAcme, DisableAcme
from reconciler.api.calls.routes import ListRoutes
from reconciler.executor.requests import ConfigureAcmeRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually, eventually_ignoring_errors
from tests.support.pebble import Pebble
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

HOST = "secure.example.com"
"""Its certificate stays in the shared cluster, and would redirect other tests' requests."""
SERVICE = f"""service "web" {{
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  route "{HOST}" {{ tls = true }}
}}
"""


class GatedProxy:
    """A proxy between the ACME server and the cluster that holds connections until it is opened."""

    def __init__(self) -> None:
        self.port = free_base_port(1)
        self.connected, self.opened = asyncio.Event(), asyncio.Event()
        self.target_port = 0

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connected.set()
        await self.opened.wait()
        request = await reader.readuntil(b"\r\n\r\n")
        upstream_reader, upstream_writer = await asyncio.open_connection(
            "127.0.0.1", self.target_port
        )
        upstream_writer.write(request.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        with contextlib.suppress(ConnectionResetError):
            while chunk := await upstream_reader.read(65536):
                writer.write(chunk)
        for stream in (upstream_writer, writer):
            stream.close()


async def test_acme_order_survives_leader_failure_and_issues_one_certificate(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    proxy = GatedProxy()
    pebble = Pebble(tmp_path, proxy.port)
    server = await asyncio.start_server(proxy.handle_connection, "127.0.0.1", proxy.port)
    try:
        await asyncio.to_thread(pebble.start)
        alive = await _issue_across_failover(cluster, pebble, proxy)
        async with cluster.client(alive) as client:
            await client.call(DisableAcme())
    finally:
        server.close()
        pebble.close()


async def _issue_across_failover(
    cluster: EndToEndCluster, pebble: Pebble, proxy: GatedProxy
) -> str:
    """Order a certificate, kill the leader, check the result, and return a surviving node."""
    async with cluster.client() as client:
        await client.call(
            ConfigureAcme(
                ConfigureAcmeRequest(
                    authority=pebble.directory,
                    contact=("ops@example.com",),
                    agree=True,
                    root=pebble.root,
                    addresses=("any",),
                )
            )
        )
    steps = await cluster.deploy(SERVICE)
    assert steps[-1][0] == "done", steps
    async with httpx.AsyncClient(headers={"host": HOST}) as http_client:
        url = f"http://127.0.0.1:{cluster.http_port()}/"
        assert (await http_client.get(url)).status_code == 200  # no redirect to untrusted HTTPS
        await proxy.connected.wait()
        leader = await cluster.leader()
        os.kill(cluster.pid(leader), signal.SIGKILL)
        other = next(name for name in cluster.dev.node_names if name != leader)

        async def has_new_leader() -> bool:
            return await cluster.leader(other) not in (leader, "None")

        await eventually_ignoring_errors(has_new_leader)
        proxy.target_port = cluster.http_port(other)
        proxy.opened.set()
        trust = ssl.create_default_context(cadata=await asyncio.to_thread(pebble.issuing_root_pem))

        async def serves_certificate(node: str) -> bool:
            port = cluster.http_port(node) + 1
            try:
                _, writer = await asyncio.open_connection(
                    "127.0.0.1", port, ssl=trust, server_hostname=HOST
                )
            except ssl.SSLError:
                return False
            writer.close()
            return True

        async def get_over_http(node: str) -> httpx.Response:
            return await http_client.get(f"http://127.0.0.1:{cluster.http_port(node)}/")

        async def redirects(node: str) -> bool:
            return (await get_over_http(node)).is_redirect

        survivors = [name for name in cluster.dev.node_names if name != leader]
        for node in survivors:
            await eventually(lambda node=node: serves_certificate(node))
            # Envoy gets the certificate before the route that redirects to HTTPS.
            await eventually(lambda node=node: redirects(node))
            response = await get_over_http(node)
            assert (response.status_code, response.headers["location"]) == (
                308,
                f"https://{HOST}:{cluster.http_port(node) + 1}/",
            )
    assert pebble.issued_count() == 1
    async with cluster.client(other) as client:
        (route,) = (await client.call(ListRoutes())).routes
        assert route.certificate_by == f"127.0.0.1:{pebble.port}"
        assert not route.certificate_error
    return other
