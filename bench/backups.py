"""Time a 200 MB backup, and the requests during one: `python -m bench.backups`.

mill and plain restic both create a repository in a directory and copy the same files into it. mill
also lists the existing snapshots, pauses the containers for the last changes, and prunes.

The requests go to a real container, whose volume is backed up to a directory and to an S3 server
that answers after 200 ms. A quarter of its files change all the time, so each pause has work to do.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from reconciler.api.types.volumes import SetBackupStoreRequest
from reconciler.executor.rpc.messages import VolumeBackupRequest
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.test_volume_backups import list_volume_dirs, run_volume_job
from tests.executor.agent.backup_node import BackupTestNode
from tests.images.build import publish_demo_images
from tests.images.registry import local_registry
from tests.proof.store_faults import MANIFEST, time_requests
from tests.support.faulty_s3 import serve_s3

ROUNDS = 3
FILES, FILE_BYTES = 200, 1_000_000
STORE_DELAY_S = 0.2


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
            holders=("db-aaaaaa",),
        )
    )
    assert not result.error, result.error
    return time.monotonic() - started_at


async def time_longest_request(cluster: EndToEndCluster, location: str, key: str) -> float:
    """Return the seconds of the longest request during a backup of new data to this store."""
    (directory,) = list_volume_dirs(cluster, "files")
    files = [directory / str(number) for number in range(FILES)]

    async def change_files() -> None:
        while True:
            for file in files[: FILES // 4]:
                file.touch()
            await asyncio.sleep(0.2)

    async with cluster.client() as client:
        await client.set_store(SetBackupStoreRequest(location=location, key=key))
        await run_volume_job(client, "backup", "files")  # the one that follows a change of store
        for file in files:
            file.write_bytes(os.urandom(FILE_BYTES))
        changing = asyncio.create_task(change_files())
        try:
            async with time_requests(cluster) as durations:
                await run_volume_job(client, "backup", "files")
        finally:
            changing.cancel()
        for file in files:
            file.unlink()
    return max(durations)


async def measure_requests() -> None:
    local_s, slow_s = [], []
    with (
        tempfile.TemporaryDirectory() as temp_dir,
        local_registry(Path(temp_dir, "registry")) as registry,
    ):
        directory = Path(temp_dir)
        publish_demo_images(registry)
        async with run_cluster(
            directory / "dev", registry.removeprefix("http://"), nodes=1
        ) as cluster:
            await cluster.deploy(MANIFEST)
            for round_ in range(ROUNDS):
                local, bucket = directory / f"local-{round_}", directory / f"bucket-{round_}"
                local.mkdir()
                bucket.mkdir()
                local_s.append(await time_longest_request(cluster, str(local), ""))
                with serve_s3(bucket) as s3:
                    s3.delay_s = STORE_DELAY_S
                    slow_s.append(await time_longest_request(cluster, s3.location, s3.key))
                for store in (local, bucket):
                    shutil.rmtree(store, ignore_errors=True)
                print(f"longest request: {local_s[-1]:.3f} s local, {slow_s[-1]:.3f} s slow store")
    publish(
        compare_durations(
            "the longest request during that backup, to a store that answers after 200 ms",
            slow_s,
            "to a local store",
            local_s,
            target="1.5",
        )
    )


async def measure_duration() -> None:
    """Print medians and the ratios within this run."""
    with tempfile.TemporaryDirectory() as temp_dir:
        node = BackupTestNode(Path(temp_dir))
        (node.volumes / "db.1").mkdir()
        for number in range(FILES):
            (node.volumes / f"db.1/{number}").write_bytes(os.urandom(FILE_BYTES))
        durations: dict[str, list[float]] = {
            "restic by hand": [],
            "mill, volume in use": [],
        }
        for round_ in range(ROUNDS):
            durations["restic by hand"].append(time_restic_backup(node, round_))
            durations["mill, volume in use"].append(await time_mill_backup(node, round_))
        baseline_s = statistics.median(durations["restic by hand"])
        for name, seconds in durations.items():
            median_s = statistics.median(seconds)
            print(
                f"{name:22} {median_s:6.1f} s ({min(seconds):.1f}-{max(seconds):.1f}), "
                f"{median_s / baseline_s:.2f} times"
            )
        await node.jobs.close()
    publish(
        compare_durations(
            "a backup of a 200 MB volume that is in use",
            durations["mill, volume in use"],
            "`restic backup` by hand",
            durations["restic by hand"],
            target="1.3",
        )
    )


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(measure_duration())
    asyncio.run(measure_requests())
