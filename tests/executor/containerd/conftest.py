"""Fixtures: one private containerd and one registry per session, and a new namespace per test."""

from __future__ import annotations

import os
import secrets
import subprocess
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from reconciler.executor.containerd import containers, daemon, pull
from reconciler.executor.containerd.cgroups import remove_cgroup
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.oci_runtime_spec import ContainerSpec
from reconciler.executor.containerd.pull import PulledImage
from tests.images.build import BuiltTestImage, push_image, server_image, shell_image
from tests.images.registry import local_registry
from tests.support.requirements import require_privileges

TEST_CGROUP = f"/mill-containerd-test-{os.getpid()}"


@pytest.fixture(scope="session")
def paths(tmp_path_factory: pytest.TempPathFactory) -> Iterator[daemon.DaemonPaths]:
    require_privileges()
    directory = tmp_path_factory.mktemp("containerd")
    try:
        daemon.start_daemon(directory)
        yield daemon.daemon_paths(directory)
    finally:
        daemon.purge_daemon(directory)
        remove_cgroup(TEST_CGROUP)


@pytest.fixture(scope="session")
def image() -> BuiltTestImage:
    return server_image("v1")


@pytest.fixture(scope="session")
def registry(tmp_path_factory: pytest.TempPathFactory, image: BuiltTestImage) -> Iterator[str]:
    """Yield the host of a registry that serves `web:v1`."""
    with local_registry(tmp_path_factory.mktemp("registry")) as url:
        push_image(url, "web", "v1", image)
        yield url.removeprefix("http://")


@pytest.fixture
async def client(paths: daemon.DaemonPaths) -> AsyncIterator[ContainerdClient]:
    """Yield a client for a new namespace, and remove its containers and images afterwards."""
    namespace = f"test-{secrets.token_hex(4)}"
    async with ContainerdClient(paths.socket, namespace, runc_root=paths.runc_root) as client:
        await client.ensure_namespace()
        yield client
        await containers.clean_up_after_crash(client)
        for state in await containers.list_containers(client):
            await containers.remove_container(client, state.id)
        for record in await pull.list_images(client):
            await pull.remove_image(client, record.image, record.digest)


@pytest.fixture
def netns() -> Iterator[str]:
    """Yield the path of a new network namespace."""
    name = f"mill-containerd-test-{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)
    yield f"/run/netns/{name}"
    subprocess.run(["ip", "netns", "delete", name], check=True)


def ignore_progress(_done: int, _total: int | None) -> None:
    """Discard a pull's progress updates."""


@pytest.fixture
async def pulled_image(client: ContainerdClient, registry: str) -> PulledImage:
    return await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)


@dataclass(frozen=True)
class ContainerSpecFactory:
    """A factory for one test's container specs, with their FIFOs in `fifo_dir`."""

    fifo_dir: Path
    image: PulledImage

    def spec(self, name: str = "one", **changes: object) -> ContainerSpec:
        settings: dict[str, object] = {
            "id": name,
            "image": self.image,
            "cgroup": f"{TEST_CGROUP}/{name}",
            "stdout": str(self.fifo_dir / f"{name}.out"),
            "stderr": str(self.fifo_dir / f"{name}.err"),
            "env": ("PORT=3000", "MILL_SERVICE=web", f"MILL_ALLOC={name}"),
            "memory_bytes": 64 << 20,
        }
        return ContainerSpec(**(settings | changes))


@pytest.fixture
def specs(tmp_path: Path, pulled_image: PulledImage) -> ContainerSpecFactory:
    return ContainerSpecFactory(tmp_path, pulled_image)


@pytest.fixture
def busybox() -> BuiltTestImage:
    """Return an image with a shell and two volumes: one with a file owned by the image's user, and
    one whose directory is missing.
    """
    return shell_image()


def read_file(path: str) -> str:
    """Return the current text of a small file."""
    return Path(path).read_text()


def path_exists(path: str) -> bool:
    return Path(path).exists()


def is_process_alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    try:
        return "State:\tZ" not in read_file(f"/proc/{pid}/status")
    except OSError:
        return False
