"""Fixtures that run real Envoys, each in its own directory, and always stop them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
import pytest_asyncio

from reconciler.edge.dns.process_control import DnsListenAddress, DnsProcess
from reconciler.edge.envoy.access_log import AccessLogPipes
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess, stop_all_envoys
from reconciler.edge.envoy.xds import AdsServer, XdsPublishResult
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.routing_table import EdgeRoutingTable
from reconciler.pki.certificates import ClusterCa, create_ca, issue_tls_identity
from tests.edge.backends import EchoBackend, free_port, next_loopback_address
from tests.edge.nodes import EdgeNode
from tests.support.requirements import require_privileges


class EnvoyHarness(NamedTuple):
    """A running Envoy and its xDS server, without the controller that watches the state."""

    envoy: EnvoyProcess
    ads: AdsServer
    builder: XdsResourceBuilder
    ingress: IngressConfig
    authority: ClusterCa
    index: list[int]

    async def publish(self, table: EdgeRoutingTable, timeout_s: float = 20.0) -> XdsPublishResult:
        self.index[0] += 1
        return await self.ads.publish_xds_resources(
            self.index[0], self.builder.build(table), timeout_s
        )

    async def get(self, host: str, path: str = "/", **headers: str) -> httpx.Response:
        url = f"http://{self.ingress.address}:{self.ingress.http_port}{path}"
        async with httpx.AsyncClient(trust_env=False, verify=False) as client:
            return await client.get(url, headers={"host": host, **headers}, timeout=20)


def new_ingress(trusted: tuple[str, ...] = ()) -> IngressConfig:
    address = next_loopback_address()
    return IngressConfig(address, free_port(address), free_port(address), trusted_proxies=trusted)


class EnvoyInstallation:
    """The directory, ingress addresses and certificate of a test Envoy."""

    def __init__(self, directory: Path, ingress: IngressConfig, pipes: AccessLogPipes = ()) -> None:
        require_privileges()  # Envoy marks its upstream sockets
        self.directory, self.ingress, self.pipes = directory / "edge", ingress, pipes
        self.authority = create_ca()
        self.certificate = issue_tls_identity(
            self.authority, "edge.test", (ingress.address,), names=("app.example.com",)
        )

    @contextlib.asynccontextmanager
    async def attach(self) -> AsyncIterator[EnvoyHarness]:
        """Start or adopt the Envoy and publish an empty table. Envoy keeps running afterwards."""
        builder = XdsResourceBuilder(self.ingress, self.certificate)
        ads, envoy = AdsServer(), EnvoyProcess(self.directory, pipes=self.pipes)
        try:
            envoy.link_access_log_pipe()
            await ads.start(envoy.xds_socket, 0, empty := builder.build(EdgeRoutingTable()))
            await envoy.ensure_running()
            assert (await ads.publish_xds_resources(0, empty, 60)).acked
            await envoy.wait_until_ready(60)
            yield EnvoyHarness(envoy, ads, builder, self.ingress, self.authority, [0])
        finally:
            await ads.stop()


@pytest.fixture(scope="package")
def shared_envoy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EnvoyInstallation]:
    installation = EnvoyInstallation(tmp_path_factory.mktemp("envoy"), new_ingress())
    yield installation
    asyncio.run(stop_all_envoys(installation.directory))


@pytest_asyncio.fixture
async def harness(shared_envoy: EnvoyInstallation) -> AsyncIterator[EnvoyHarness]:
    """Attach to the Envoy that tests share, as an agent does after a restart."""
    async with shared_envoy.attach() as envoy_harness:
        yield envoy_harness


@pytest_asyncio.fixture
async def fresh_harness(tmp_path: Path) -> AsyncIterator[EnvoyHarness]:
    """Start a dedicated Envoy, for tests that inspect its counters, memory or exit."""
    async with start_envoy_harness(tmp_path, new_ingress()) as envoy_harness:
        yield envoy_harness


@contextlib.asynccontextmanager
async def start_envoy_harness(
    directory: Path, ingress: IngressConfig, pipes: AccessLogPipes = ()
) -> AsyncIterator[EnvoyHarness]:
    """Start a dedicated Envoy below `directory`, and wait until it is ready."""
    installation = EnvoyInstallation(directory, ingress, pipes)
    try:
        async with installation.attach() as envoy_harness:
            yield envoy_harness
    finally:
        await stop_all_envoys(installation.directory)


@pytest_asyncio.fixture
async def web() -> AsyncIterator[EchoBackend]:
    backend = await EchoBackend("web").start()
    yield backend
    await backend.kill_node()


@pytest_asyncio.fixture
async def api() -> AsyncIterator[EchoBackend]:
    backend = await EchoBackend("api").start()
    yield backend
    await backend.kill_node()


@pytest.fixture
def ingress() -> IngressConfig:
    return new_ingress()


@pytest.fixture(scope="package")
def shared_dns(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, DnsListenAddress]]:
    """Provide one DNS process for all test nodes. Each adopts it and replaces its zone.

    Start-up is tested in `dns/`.
    """
    directory, address = tmp_path_factory.mktemp("dns"), next_loopback_address()
    yield directory, DnsListenAddress(address, free_port(address))
    asyncio.run(DnsProcess(directory, ()).stop())


@pytest_asyncio.fixture
async def node(
    tmp_path: Path, ingress: IngressConfig, shared_dns: tuple[Path, DnsListenAddress]
) -> AsyncIterator[EdgeNode]:
    require_privileges()  # Envoy marks its upstream sockets
    node = EdgeNode(tmp_path / "edge", ingress, shared_dns)
    try:
        yield node
    finally:
        await node.stop()
        await stop_all_envoys(tmp_path / "edge")
