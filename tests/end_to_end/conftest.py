"""Fixtures for a real cluster and registry, shared by the end-to-end tests."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
import pytest_asyncio

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.secrets import DeleteSecret, ListSecrets
from reconciler.api.client import Client, DeployOptions
from reconciler.api.types.rows import ClusterStatusResponse
from reconciler.dev.cluster import (
    DevCluster,
    DevClusterCredentials,
    DevClusterOptions,
    find_node_pids,
)
from reconciler.errors import Conflict, MillError
from reconciler.executor.containerd.daemon import find_daemon_pid
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.support.ports import free_base_port
from tests.support.requirements import privilege_skip_reason
from tests.support.shared_clusters import is_shared_cluster_needed_later
from tests.support.wait import raise_priority, wait_until


def container_skip_reason() -> str:
    """Return the reason this machine cannot run containers, or "" if it can."""
    if reason := privilege_skip_reason():
        return reason
    missing = [p for p in ("containerd", "runc", "docker-registry") if shutil.which(p) is None]
    return f"needs {', '.join(missing)}" if missing else ""


class HighPriorityDev(DevCluster):
    """A `mill dev` cluster whose nodes get CPU priority over the tests in other lanes.

    So does its containerd, or the nodes of other lanes would delay each container start by seconds.
    """

    async def _spawn_node(self, name: str) -> None:
        await super()._spawn_node(name)
        if child := self._children.get(name):
            raise_priority(child.pid)
        if pid := find_daemon_pid(self.data_dir / "containerd"):
            raise_priority(pid)


@dataclass
class EndToEndCluster:
    """A running `mill dev`, and its registry."""

    dev: DevCluster
    bootstrap: DevClusterCredentials
    registry: str
    output_lines: list[str]

    def client(self, node: str = "node-1") -> Client:
        return Client([self.dev.api_url(node)], self.bootstrap.token)

    def http_port(self, node: str = "node-1") -> int:
        return self.dev.options.base_port + 10 * (int(node[-1]) - 1) + 4

    def dns_port(self, node: str = "node-1") -> int:
        return self.dev.options.base_port + 10 * (int(node[-1]) - 1) + 3

    def pid(self, node: str) -> int:
        (pid,) = find_node_pids(str(self.dev.data_dir / node / "node.json"))
        return pid

    async def status(
        self, via_node: str = "node-1", *, stale: bool = False
    ) -> ClusterStatusResponse:
        async with self.client(via_node) as client:
            return await client.call(ShowStatus(), stale=stale)

    async def leader(self, via_node: str = "node-1") -> str:
        return str((await self.status(via_node)).leader)

    async def deploy(self, text: str, **options: object) -> list[tuple[str, object]]:
        """Deploy a manifest and return (phase or event, step) for each event. `REG` stands for the
        registry. The events are printed with their times, to help diagnose a failed test.
        """
        steps = []
        async with self.client() as client:
            stream = client.deploy(
                {"app.mill": text.replace("REG", self.registry)}, DeployOptions(**options)
            )
            async for event in stream:
                steps.append((event.step.phase or event.event, event.step))
                print(datetime.now(UTC).time(), steps[-1][0], event.step.alloc, event.step.node)
        return steps


@contextlib.asynccontextmanager
async def run_cluster(
    directory: Path, registry: str, nodes: int = 3, cpu_milli: int = 0, **options: object
) -> AsyncIterator[EndToEndCluster]:
    output_lines: list[str] = []
    dev = HighPriorityDev(
        DevClusterOptions(
            nodes=nodes,
            data=directory,
            base_port=free_base_port(nodes),
            cpu_milli=cpu_milli,
            **options,
        ),
        output_lines.append,
    )
    try:
        async with dev.start_and_stop_on_exit() as bootstrap:
            yield EndToEndCluster(dev, bootstrap, registry, output_lines)
    finally:
        await dev.reset(volumes=True)


@pytest.fixture(scope="session")
def registry() -> Iterator[str]:
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    with tempfile.TemporaryDirectory() as directory, local_registry(Path(directory)) as url:
        publish_demo_images(url)
        yield url.removeprefix("http://")


class SharedCluster:
    """A three-node cluster that is reused across tests, so it has a history like a user's cluster.

    Each test receives it healthy and empty. It is discarded if a test fails or it does not recover.
    """

    def __init__(self, directory: Path, registry: str) -> None:
        self._directory = directory
        self._registry = registry
        self._stack = contextlib.AsyncExitStack()
        self._clusters_created = 0
        self._cluster: EndToEndCluster | None = None

    async def acquire(self) -> EndToEndCluster:
        """Return the cluster, with all services and secrets removed."""
        if self._cluster is None:
            self._clusters_created += 1
            self._cluster = await self._stack.enter_async_context(
                run_cluster(self._directory / str(self._clusters_created), self._registry)
            )
        steps = await self._cluster.deploy("", prune=True)
        assert steps[-1][0] in ("done", "unchanged"), steps
        async with self._cluster.client() as client:
            for row in (await client.call(ListSecrets())).secrets:
                await client.call(DeleteSecret(row.name))
        self._cluster.output_lines.clear()
        return self._cluster

    async def restore_all_nodes(self) -> None:
        """Restart the nodes that a test stopped, and wait until every node sees all nodes
        as ready.
        """
        current = self._cluster
        assert current
        for name in current.dev.node_names:
            if not find_node_pids(str(current.dev.data_dir / name / "node.json")):
                await eventually(lambda name=name: try_start_node(current, name))
        for name in current.dev.node_names:
            await eventually(lambda via_node=name: is_cluster_healthy(current, via_node), 120.0)

    def print_node_logs(self) -> None:
        """Print the end of each node's log, to help diagnose a failed test."""
        if self._cluster:
            for name in self._cluster.dev.node_names:
                lines = (self._cluster.dev.data_dir / name / "node.log").read_text().splitlines()
                print(f"-- {name}", *lines[-40:], sep="\n")

    async def discard(self) -> None:
        """Shut down the cluster, so that the next test gets a new one."""
        self._cluster = None
        await self._stack.aclose()


async def try_start_node(cluster: EndToEndCluster, name: str) -> bool:
    try:
        await cluster.dev.start(name)
    except Conflict:  # the previous process's exit has not been noticed yet
        return False
    return True


async def is_cluster_healthy(cluster: EndToEndCluster, via_node: str) -> bool:
    try:
        status = await cluster.status(via_node)
    except MillError:
        return False
    # A rollback causes a warning for a day, and a test may have rolled back on purpose.
    return all(" was rolled back: " in warning for warning in status.warnings) and all(
        node.voter and node.status == "ready" and node.last_seen for node in status.nodes
    )


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared_cluster(
    tmp_path_factory: pytest.TempPathFactory, registry: str
) -> AsyncIterator[SharedCluster]:
    shared = SharedCluster(tmp_path_factory.mktemp("dev"), registry)
    try:
        yield shared
    finally:
        await shared.discard()


@pytest_asyncio.fixture(loop_scope="session")
async def cluster(
    shared_cluster: SharedCluster, request: pytest.FixtureRequest
) -> AsyncIterator[EndToEndCluster]:
    """Provide an empty cluster of three healthy nodes."""
    failed = request.session.testsfailed
    is_reusable = False
    try:
        yield await shared_cluster.acquire()
        if request.session.testsfailed == failed:
            await shared_cluster.restore_all_nodes()
            is_reusable = is_shared_cluster_needed_later(request.node)
        else:
            shared_cluster.print_node_logs()
    finally:
        if not is_reusable:
            await shared_cluster.discard()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run all tests here in one event loop, because the shared cluster lives in it."""
    for item in items:
        if item.path.parent == Path(__file__).parent and pytest_asyncio.is_async_test(item):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)


async def eventually(condition: Callable[[], object], within_s: float = 60.0) -> None:
    await wait_until(condition, timeout_s=within_s)


async def eventually_ignoring_errors(
    condition: Callable[[], Awaitable[object]], within_s: float = 60.0
) -> None:
    """Wait until `condition` is true, ignoring errors such as a missing leader in the meantime."""

    async def check() -> object:
        with contextlib.suppress(MillError):
            return await condition()
        return False

    await eventually(check, within_s)
