"""Time the rebuild of a lost cluster with a 500 MB volume.

The clock runs from `mill restore --from` on a new, empty node until both services serve. The
baseline is `restic restore` of the same backup and a sync to disk, plus the first `mill deploy` of
the same services on another new node, until they serve. The store is a directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import httpx

from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.api.calls.backups import SetBackupStore, ShowBackupStore
from reconciler.api.types.volumes import SetBackupStoreRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry

REBUILD = Figure(
    "rebuilding a lost cluster with a 500 MB volume from its backups",
    "s",
    (Baseline("`restic restore` and a first deploy", max_ratio=3),),
    is_headline=True,
    short_name="rebuilding a cluster, 500 MB",
)
FILES, FILE_BYTES = 500, 1_000_000
HOSTS = ("files.example.com", "web.example.com")
POLL_INTERVAL_S = 0.02
PASSWORD = "the password of the store"
MANIFEST = """
service "files" {
  image = "REG/api:v1"; port = 3000; memory = "64M"
  health { path = "/health" }
  volume "files" { path = "/data"; size = "1G" }
  route "files.example.com" { }
}
service "web" {
  image = "REG/web:v1"; port = 3000; memory = "64M"; replicas = 2
  health { path = "/health" }
  route "web.example.com" { }
}
"""


def time_command(argv: list[str | Path], **variables: str) -> float:
    """Run a command, which must succeed, and return its duration in seconds."""
    started_at = time.monotonic()
    result = subprocess.run(
        argv, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return time.monotonic() - started_at


async def time_mill(cluster: EndToEndCluster, *args: str | Path) -> float:
    return await asyncio.to_thread(
        time_command,
        [Path(sys.executable).with_name("mill"), *args],
        MILL_ADDRESS=cluster.dev.api_url("node-1"),
        MILL_TOKEN=cluster.bootstrap.token,
    )


async def time_until_served(cluster: EndToEndCluster, *args: str | Path) -> float:
    """Run a command to its end, and return the seconds until every host had served."""

    async def wait_for_hosts() -> float:
        url = f"http://127.0.0.1:{cluster.http_port()}"
        async with httpx.AsyncClient(base_url=url, trust_env=False) as session:
            for host in HOSTS:
                while not await is_served(session, host):
                    await asyncio.sleep(POLL_INTERVAL_S)
        return time.monotonic() - started_at

    started_at = time.monotonic()
    elapsed_s, _ = await asyncio.gather(wait_for_hosts(), time_mill(cluster, *args))
    return elapsed_s


async def is_served(session: httpx.AsyncClient, host: str) -> bool:
    with contextlib.suppress(httpx.HTTPError):
        return (await session.get("/health", headers={"Host": host})).is_success
    return False


def find_volume_directory(cluster: EndToEndCluster) -> Path:
    (directory,) = (cluster.dev.data_dir / "node-1/volumes").glob("files.*")
    return directory


def hash_files(directory: Path) -> str:
    digest = hashlib.sha256()
    for number in range(FILES):
        digest.update((directory / str(number)).read_bytes())
    return digest.hexdigest()


async def create_backups(directory: Path, registry: str) -> str:
    """Fill the store from a cluster that is then lost, and return the hash of its volume."""
    async with run_cluster(directory / "lost", registry, 1) as cluster, cluster.client() as client:
        await time_mill(cluster, "deploy", "-f", directory / "app.mill")
        volume = find_volume_directory(cluster)
        for number in range(FILES):
            (volume / str(number)).write_bytes(os.urandom(FILE_BYTES))
        (directory / "store").mkdir()
        await client.call(
            SetBackupStore(
                SetBackupStoreRequest(location=str(directory / "store"), password=PASSWORD)
            )
        )
        await time_mill(cluster, "volume", "backup", "files")

        async def is_backed_up() -> bool:
            return (await client.call(ShowBackupStore())).cluster_backup is not None

        await eventually(is_backed_up)
        return hash_files(volume)


async def time_baseline(directory: Path, registry: str) -> tuple[float, float]:
    """Return the seconds of `restic restore` with a sync, and of a first deploy."""
    repository, target = directory / "store/volumes/files", directory / "by-hand"
    restic_s = time_command(
        ["restic", "-r", repository, "restore", "latest", "--tag", "mill", "--target", target],
        RESTIC_PASSWORD=PASSWORD,
        RESTIC_CACHE_DIR=str(target / "cache"),
    )
    restic_s += time_command(["sync", "--file-system", target])
    shutil.rmtree(target)
    async with run_cluster(directory / "fresh", registry, 1) as cluster:
        return restic_s, await time_until_served(cluster, "deploy", "-f", directory / "app.mill")


async def time_rebuild(directory: Path, registry: str, volume_hash: str) -> float:
    """Return the seconds of a rebuild. The store is left as the lost cluster wrote it."""
    snapshots = directory / "store/cluster/snapshots"
    original = set(snapshots.iterdir())
    async with run_cluster(directory / "rebuilt", registry, 1) as cluster:
        password = ("--password-file", directory / "password.txt")
        command = ("restore", "--from", directory / "store", *password)
        elapsed_s = await time_until_served(cluster, *command)
        assert hash_files(find_volume_directory(cluster)) == volume_hash
    for path in set(snapshots.iterdir()) - original:
        path.unlink()
    return elapsed_s


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name, "registry")) as url:
        directory, registry = Path(name), url.removeprefix("http://")
        publish_demo_images(url)
        (directory / "app.mill").write_text(MANIFEST.replace("REG", registry))
        (directory / "password.txt").write_text(PASSWORD)
        volume_hash = await create_backups(directory, registry)
        for _ in rounds():
            baseline_s = sum(await time_baseline(directory, registry))
            REBUILD.record(await time_rebuild(directory, registry, volume_hash), baseline_s)


if __name__ == "__main__":
    run_benchmark(main)
