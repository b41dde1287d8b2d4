"""Time a backup of 200 MB, and the requests during a backup.

mill and plain restic both create a repository in a directory and copy the same files into it. mill
also lists the existing snapshots, pauses the containers for the last changes, and prunes.

The requests go to real containers in two clusters. One backs up to a directory, and the other to an
S3 server that answers after 200 ms. Files change all the time, so each pause has work to do.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.api.calls.backups import BackUpVolume, SetBackupStore
from reconciler.api.types.volumes import SetBackupStoreRequest
from reconciler.executor.rpc.messages import VolumeBackupRequest
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.volume_jobs import list_volume_dirs, run_volume_job
from tests.executor.agent.backup_node import BackupTestNode
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.proof.store_faults import MANIFEST, time_requests
from tests.support.faulty_s3 import serve_s3

FILES, FILE_BYTES = 200, 1_000_000
CHANGING_FILES = 50
STORE_DELAY_S = 0.2
BACKUP = Figure(
    "a backup of a 200 MB volume that is in use",
    "s",
    (Baseline("`restic backup` by hand", max_ratio=1.3),),
)
LONGEST_REQUEST = Figure(
    "the longest request during a backup of 50 MB to a store that answers after 200 ms",
    "s",
    (Baseline("to a local store", max_ratio=1.5),),
)


def time_restic_backup(node: BackupTestNode, round_: int) -> float:
    """Return the seconds that `restic init` and `restic backup` take."""
    environment = {
        **os.environ,
        "RESTIC_PASSWORD": "a password of a store",
        "RESTIC_REPOSITORY": str(node.store / f"hand-{round_}"),
        "RESTIC_CACHE_DIR": str(node.state_dir / "hand"),
    }
    started_at = time.monotonic()
    for args in (("init",), ("backup", "db.1")):
        subprocess.run(
            ["restic", "-q", *args],
            cwd=node.volumes,
            env=environment,
            check=True,
            stdout=subprocess.DEVNULL,
        )
    return time.monotonic() - started_at


async def time_mill_backup(node: BackupTestNode, round_: int) -> float:
    """Return the seconds that the agent's complete backup job takes."""
    started_at = time.monotonic()
    result = await node.run_job(
        VolumeBackupRequest(
            term=1,
            job=f"mill-{round_}",
            place=node.backup_location(f"mill-{round_}"),
            folder="db.1",
            line="one",
            keep=7,
        )
    )
    assert not result.error, result.error
    return time.monotonic() - started_at


async def time_longest_request(cluster: EndToEndCluster) -> float:
    """Return the seconds of the longest request during a backup of new data."""
    (directory,) = list_volume_dirs(cluster, "files")
    files = [directory / str(number) for number in range(CHANGING_FILES)]
    for file in files:
        file.write_bytes(os.urandom(FILE_BYTES))

    async def change_files() -> None:
        while True:
            for file in files:
                file.touch()
            await asyncio.sleep(0.2)

    changing = asyncio.create_task(change_files())
    try:
        async with cluster.client() as client, time_requests(cluster) as durations:
            await run_volume_job(client, BackUpVolume("files"))
    finally:
        changing.cancel()
    return max(durations)


async def deploy_with_store(cluster: EndToEndCluster, location: str, key: str) -> None:
    await cluster.deploy(MANIFEST)
    async with cluster.client() as client:
        await client.call(SetBackupStore(SetBackupStoreRequest(location=location, key=key)))
        await run_volume_job(
            client, BackUpVolume("files")
        )  # the one that follows a change of store


async def measure_requests(directory: Path) -> None:
    for store in ("bucket", "store"):
        (directory / store).mkdir()
    with local_registry(directory / "registry") as url, serve_s3(directory / "bucket") as s3:
        publish_demo_images(url)
        registry = url.removeprefix("http://")
        async with (
            run_cluster(directory / "slow", registry, nodes=1) as slow,
            run_cluster(directory / "local", registry, nodes=1) as local,
        ):
            await asyncio.gather(
                deploy_with_store(slow, s3.location, s3.key),
                deploy_with_store(local, str(directory / "store"), ""),
            )
            s3.delay_s = STORE_DELAY_S
            for _ in rounds():
                LONGEST_REQUEST.record(
                    await time_longest_request(slow), await time_longest_request(local)
                )


async def measure_duration(directory: Path) -> None:
    node = BackupTestNode(directory)
    (node.volumes / "db.1").mkdir()
    for number in range(FILES):
        (node.volumes / f"db.1/{number}").write_bytes(os.urandom(FILE_BYTES))
    for number in rounds():
        restic_s = time_restic_backup(node, number)
        BACKUP.record(await time_mill_backup(node, number), restic_s)
        for repository in node.store.iterdir():
            shutil.rmtree(repository)
    await node.jobs.close()


async def main() -> None:
    for measure in (measure_duration, measure_requests):
        with tempfile.TemporaryDirectory() as directory:
            await measure(Path(directory))


if __name__ == "__main__":
    run_benchmark(main)
