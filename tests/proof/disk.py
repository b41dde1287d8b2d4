"""Many different builds on a small disk: `python -m tests.proof.disk [--builds N]`.

One real node keeps everything on an ext4 file system of 900 MiB: the Raft log, containerd, build
contexts, built images, the build cache and container logs. Every build has new incompressible data
and every container writes a large log. Together they are several times the disk.

The proof passes if every deploy succeeds, a rollback still works at the end, and `mill images
prune` then leaves only the images of the kept revisions.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from reconciler.api.calls.images import ListImages
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.busybox import find_busybox

MIB = 1 << 20
DISK_MIB, PAYLOAD_MIB, LOG_MIB = 900, 4, 2
KEPT_REVISIONS = 5
REPORT_EVERY = 10
COMMAND_TIMEOUT_S = 300.0

MANIFEST = """service "web" {
  build { }
  cpu = 0.1; memory = "64M"; bake = "1ms"; stop_timeout = "100ms"
  health { command = ["/bin/busybox", "test", "-e", "/logged"]; interval = "1s" }
}
"""
DOCKERFILE = f"""FROM scratch
COPY busybox /bin/
COPY payload /payload
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox sha256sum /payload > /checksum"]
CMD ["/bin/busybox", "sh", "-c", "/bin/busybox head -c {LOG_MIB * MIB * 3 // 4} /payload | \\
/bin/busybox base64 -w 1000; /bin/busybox touch /logged; exec /bin/busybox sleep 100000"]
"""


@contextlib.contextmanager
def small_disk(directory: Path, size_mib: int) -> Iterator[Path]:
    """Mount a new ext4 file system below `directory`."""
    file, mount_point = directory / "disk.ext4", directory / "disk"
    with file.open("wb") as opened:
        opened.truncate(size_mib * MIB)
    mount_point.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-m0", file], check=True)
    subprocess.run(["mount", "-o", "loop", file, mount_point], check=True)
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "--lazy", mount_point], check=True)


async def run_mill(cluster: EndToEndCluster, app: Path, *args: str) -> str:
    """Run the CLI in `app` and return its output. Raises AssertionError if it fails."""
    result = await asyncio.to_thread(
        subprocess.run,
        [
            Path(sys.executable).with_name("mill"),
            *args,
            "--address",
            cluster.dev.api_url("node-1"),
            "--token",
            cluster.bootstrap.token,
        ],
        cwd=app,
        capture_output=True,
        text=True,
        check=False,
        timeout=COMMAND_TIMEOUT_S,
    )
    assert result.returncode == 0, f"mill {' '.join(args)}:\n{result.stdout}{result.stderr}"
    return result.stdout


def format_usage(data: Path) -> str:
    """Describe the disk usage of the parts that grow with each deploy."""

    def used_mib(pattern: str) -> int:
        total = 0
        for file in data.glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                total += file.lstat().st_blocks * 512
        return total // MIB

    return (
        f"blobs {used_mib('containerd/root/*/blobs/sha256/*')} MiB, "
        f"{count_unpacked(data)} images unpacked, "
        f"build cache {used_mib('node-1/builds/buildkit')} MiB, "
        f"logs {used_mib('node-1/logs/*/current*')} MiB, "
        f"free {shutil.disk_usage(data).free // MIB} MiB"
    )


def count_unpacked(data: Path) -> int:
    return len(list(data.glob("containerd/root/*/snapshots/*/fs/payload")))


async def prove(cluster: EndToEndCluster, app: Path, builds: int, payload_mib: int) -> None:
    data = cluster.dev.data_dir
    started_s, least_free = time.monotonic(), shutil.disk_usage(data).free
    for number in range(1, builds + 1):
        (app / "payload").write_bytes(os.urandom(payload_mib * MIB))
        await run_mill(cluster, app, "deploy")
        least_free = min(least_free, shutil.disk_usage(data).free)
        if number % REPORT_EVERY == 0 or number == builds:
            print(
                f"build {number} after {time.monotonic() - started_s:.0f} s: {format_usage(data)}",
                flush=True,
            )
    print(await run_mill(cluster, app, "images", "prune", "--build-cache"), end="")
    print(f"after mill images prune: {format_usage(data)}")
    kept = min(builds, KEPT_REVISIONS)
    async with cluster.client() as client:
        images = (await client.call(ListImages())).images
    assert [image.used for image in images] == [True] * kept, images
    assert count_unpacked(data) == kept
    payloads = [
        blob
        for blob in data.glob("containerd/root/*/blobs/sha256/*")
        if blob.stat().st_size >= payload_mib * MIB
    ]
    assert len(payloads) == kept, "a lease or a build context still holds old layers"
    assert not (data / "node-1/builds/buildkit").exists()
    await run_mill(cluster, app, "rollback", "web")
    print(
        f"{builds} builds were deployed and the last one rolled back; "
        f"at least {least_free // MIB} MiB were free after each deploy"
    )


async def main() -> None:
    parser = argparse.ArgumentParser(description="Deploy many different builds on a small disk.")
    parser.add_argument("--builds", type=int, default=300, help="at least 2")
    parser.add_argument("--disk-mib", type=int, default=DISK_MIB)
    parser.add_argument("--payload-mib", type=int, default=PAYLOAD_MIB, help="at least 3")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, small_disk(Path(name), options.disk_mib) as disk:
        app = Path(name) / "app"
        app.mkdir()
        shutil.copy(find_busybox(), app)
        (app / "app.mill").write_text(MANIFEST)
        (app / "Dockerfile").write_text(DOCKERFILE)
        async with run_cluster(disk / "dev", registry="", nodes=1) as cluster:
            try:
                await prove(cluster, app, options.builds, options.payload_mib)
            except AssertionError:
                lines = (cluster.dev.data_dir / "node-1/node.log").read_text().splitlines()
                print(format_usage(cluster.dev.data_dir), *lines[-30:], sep="\n")
                raise


if __name__ == "__main__":
    asyncio.run(main())
