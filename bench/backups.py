"""Compare a 200 MB backup by mill with plain restic: `python -m bench.backups`.

Both create a repository in a directory and copy the same files into it. mill also lists the
existing snapshots, pauses the containers for the last changes, and prunes expired snapshots.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from reconciler.executor.rpc.messages import VolumeBackupRequest
from tests.executor.agent.backup_node import BackupTestNode

ROUNDS = 3
FILES, FILE_BYTES = 200, 1_000_000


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


async def main() -> None:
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
        )
    )


if __name__ == "__main__":
    treat_termination_as_interrupt()
    asyncio.run(main())
