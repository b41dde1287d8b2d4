"""What a node reports as stored survives a power cut, and damaged layers can be repaired."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from reconciler.executor.containerd import daemon, pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.layer_repair import repair_images
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.git_repository_store import RepositoryStore
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.repository_url import parse_location
from tests.executor.containerd.conftest import ignore_progress
from tests.executor.image_cluster import ImageCluster, push_as_docker
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.helpers import replicate_into_store
from tests.git.push_cluster import PushCluster, init_clone
from tests.images.build import LayerFile, build_image, build_layer, push_image

pytestmark = [pytest.mark.containers, pytest.mark.slow]
IMAGE = build_image(
    [
        build_layer([LayerFile("base.txt", b"base"), LayerFile("empty.txt", b"")]),
        build_layer([LayerFile("app.txt", b"app")]),
    ],
    {},
)
FILES = {"base.txt": b"base", "empty.txt": b"", "app.txt": b"app"}


@contextlib.contextmanager
def mounted(file: Path):
    directory = file.with_suffix("")
    directory.mkdir()
    subprocess.run(["mount", "-o", "loop,commit=600", file, directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
        file.unlink()


@pytest.fixture
def disk(tmp_path):
    file = tmp_path / "disk.img"
    subprocess.run(["mkfs.ext4", "-q", file, "64M"], check=True)
    with mounted(file) as directory:
        yield directory


def after_power_cut(disk: Path):
    """Mount a copy of the blocks that have reached the disk."""
    copy = disk.with_name("copy.img")
    subprocess.run(["cp", "--sparse=always", disk.with_suffix(".img"), copy], check=True)
    return mounted(copy)


@pytest.fixture
def own_daemon(disk):
    directory = disk / "containerd"
    try:
        daemon.start_daemon(directory)
        yield daemon.daemon_paths(directory)
    finally:
        daemon.purge_daemon(directory)


@pytest.fixture
async def own_client(own_daemon, registry):
    push_image(f"http://{registry}", "files", "v1", IMAGE)
    async with ContainerdClient(own_daemon.socket, "cut", runc_root=own_daemon.runc_root) as client:
        await client.ensure_namespace()
        await pull.pull_image(client, f"{registry}/files:v1", None, None, ignore_progress)
        yield client


def find_files(directory: Path, pattern: str = "*.txt") -> dict[str, Path]:
    return {path.name: path for path in directory.rglob(pattern)}


def read_files(directory: Path, pattern: str = "*.txt") -> dict[str, bytes]:
    return {name: path.read_bytes() for name, path in find_files(directory, pattern).items()}


async def test_pulled_image_survives_a_power_cut(disk, own_client):
    with after_power_cut(disk) as copy:
        assert read_files(copy) == FILES


async def test_pushed_image_survives_a_power_cut(disk, own_daemon):
    cluster = ImageCluster(daemon_dirs=[own_daemon.directory], namespace="pushed")
    await cluster.start()
    try:
        (await push_as_docker(cluster.registry_client(), "app", "v1", IMAGE)).raise_for_status()
        with after_power_cut(disk) as copy:
            blobs = read_files(copy, "blobs/sha256/*")
            assert len(blobs) == 4
            assert blobs == read_files(disk, "blobs/sha256/*")
    finally:
        await cluster.stop()


async def test_hosted_repository_survives_a_power_cut(disk, tmp_path):
    store = RepositoryStore(disk / "node", DiskSpaceGuard("node-1", tmp_path))
    work_tree = GitWorkTree(tmp_path / "work")
    for text in ("one", "two"):
        commit = work_tree.commit({"web.mill": text})
        repository = await replicate_into_store(store, work_tree)
    with after_power_cut(disk) as copy:
        git_dir = copy / store.git_dir(repository).relative_to(disk)
        git(git_dir, "fsck", "--strict")
        assert git(git_dir, "show", f"{commit}:web.mill") == "two"
        assert read_files(copy / "node/hooks", "*") == read_files(store.hooks_dir, "*")


async def test_repair_rewrites_only_damaged_files(disk, own_client, registry):
    async def repair():
        return [(r.image, r.repaired_files, r.error) async for r in repair_images(own_client)]

    paths, snapshots = find_files(disk), await pull.list_snapshots(own_client)
    before = {name: path.stat() for name, path in paths.items()}
    paths["base.txt"].write_bytes(b"")
    assert await repair() == [(f"{registry}/files:v1", 1, "")]
    assert await repair() == [(f"{registry}/files:v1", 0, "")]
    assert {name: path.read_bytes() for name, path in paths.items()} == FILES
    assert paths["base.txt"].stat().st_mtime_ns == before["base.txt"].st_mtime_ns
    assert paths["app.txt"].stat().st_ctime_ns == before["app.txt"].st_ctime_ns
    assert await pull.list_snapshots(own_client) == snapshots


async def test_image_update_in_a_hosted_repository_survives_a_power_cut(disk, tmp_path):
    app = await init_clone(tmp_path / "app")
    head = await app.commit(web="ok")
    async with contextlib.AsyncExitStack() as stack:
        fork_server = GitForkServer()
        stack.push_async_callback(fork_server.close)
        cluster = await stack.enter_async_context(
            PushCluster(disk / "nodes", 1, fork_server).serving()
        )
        repository = await cluster.add_hosted_source("app")
        code, output = await app.git("push", cluster.url("app"), "main")
        assert code == 0, output
        host = cluster.hosts["node-1"]
        await host.poller.write_commit(
            parse_location("mill://app"), "main", head, {"web.mill": b"newer"}, "web\n"
        )
        (recorded,) = cluster.state.repositories["app"].refs
        with after_power_cut(disk) as copy:
            git_dir = copy / host.repositories.store.git_dir(repository).relative_to(disk)
            git(git_dir, "fsck", "--strict")
            assert git(git_dir, "show", f"{recorded.at}:web.mill") == "newer"
