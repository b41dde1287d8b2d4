"""A copy of files is of one moment, whatever happens to the volume's containers meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import select
import threading
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from reconciler.api.calls.backups import BackUpVolume, RestoreVolume, SetBackupStore
from reconciler.api.calls.volumes import ShowVolume
from reconciler.api.types.volumes import SetBackupStoreRequest
from reconciler.executor.agent.backups.file_backups import SMALL_VOLUME_BYTES
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.end_to_end.volume_jobs import publish_shell, run_volume_job
from tests.support.cli_fork_server import forked_mill_argv
from tests.support.faulty_s3 import FaultyS3, serve_s3

pytestmark = [pytest.mark.containers, pytest.mark.slow]

# Each container appends a byte to its own file in every directory in turn, so at any one moment
# the sizes of these files differ by at most one.
WRITER = (
    "trap exit TERM; read id < /proc/sys/kernel/random/uuid; "
    "while :; do for d in /data/part*; do echo >> $d/$id; done; sleep 0.01; done"
)
MANIFEST = f"""
service "writer" {{
  image   = "REG/shell:v1"
  command = ["sh", "-c", "{WRITER} 2> /dev/null"]
  health {{ command = ["test", "-d", "/data"] }}
  watch = false
  env {{ VERSION = "NUMBER" }}
  volume "files" {{ path = "/data"; size = "1G"; shared = true; backup {{ verify = false }} }}
}}
task "job" {{
  image   = "REG/shell:v1"
  command = ["sh", "-c", "{WRITER}"]
  volume "files" {{ path = "/data"; size = "1G"; shared = true }}
}}
"""
PHASES = ("first pass", "pause", "upload")
OPERATIONS = ("deploy", "restart", "rollback", "task", "drain")
SAMPLE = [("first pass", "deploy"), ("pause", "restart"), ("pause", "task"), ("upload", "drain")]
PART_COUNT = 8
HOLD_S = 3.0
"""How long the pause is held, during which nothing may write."""
TIMEOUT_S = 120.0
_FAN_CLASS_CONTENT, _FAN_CLOEXEC, _FAN_MARK_ADD, _FAN_OPEN_PERM = 0x4, 0x1, 0x1, 0x10000


@contextlib.contextmanager
def block_opening(path: Path) -> Iterator[int]:
    """Let whoever opens a file wait for the block's end. Yield a descriptor that then is ready."""
    libc = ctypes.CDLL(None, use_errno=True)
    group = libc.fanotify_init(_FAN_CLASS_CONTENT | _FAN_CLOEXEC, os.O_RDONLY)
    if group < 0:
        pytest.skip("the kernel cannot delay the opening of a file")
    try:
        mask = ctypes.c_uint64(_FAN_OPEN_PERM)
        assert libc.fanotify_mark(group, _FAN_MARK_ADD, mask, -1, bytes(path)) == 0
        yield group
    finally:
        os.close(group)


def measure_files(directory: Path) -> dict[str, list[int]]:
    """Return the sizes of each container's files."""
    sizes: dict[str, list[int]] = defaultdict(list)
    for path in directory.glob("part*/*"):
        sizes[path.name].append(path.stat().st_size)
    return {name: items + [0] * (PART_COUNT - len(items)) for name, items in sizes.items()}


class Site:
    def __init__(self, cluster: EndToEndCluster, s3: FaultyS3) -> None:
        self.cluster = cluster
        self.s3 = s3
        self.version = 0
        self.task_run = ""

    async def run(self, *args: str) -> str:
        address = {"MILL_ADDRESS": self.cluster.dev.api_url("node-1")}
        env = os.environ | address | {"MILL_TOKEN": self.cluster.bootstrap.token}
        command = await asyncio.create_subprocess_exec(
            *forked_mill_argv(), *args, env=env, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await command.communicate()
        assert command.returncode == 0, output
        return output.decode().strip()

    async def find_volume(self) -> tuple[str, Path]:
        async with self.cluster.client() as client:
            volume = await client.call(ShowVolume("files"))
        return volume.node, Path(volume.folder)

    async def operate(self, operation: str) -> None:
        match operation:
            case "deploy":
                self.version += 1
                steps = await self.cluster.deploy(MANIFEST.replace("NUMBER", str(self.version)))
                assert steps[-1][0] == "done"
            case "restart" | "rollback":
                await self.run(operation, "writer")
            case "task":
                self.task_run = await self.run("run", "job", "--detach")
            case "drain":
                node, _ = await self.find_volume()
                await self.run("drain", node)
                await self.run("undrain", node)

    async def back_up_during(self, phase: str, operation: str) -> None:
        """Hold a backup in each of its phases, and start the operation in one of them."""
        _, directory = await self.find_volume()
        (directory / "new").write_bytes(os.urandom(100))  # so that each pass uploads something
        self.s3.has_stalled.clear()
        self.s3.may_answer = threading.Event()
        self.s3.fault = self.s3.stall_uploads

        async def wait_for_upload(name: str) -> None:
            assert await asyncio.to_thread(self.s3.has_stalled.wait, TIMEOUT_S)
            if phase == name:
                await self.operate(operation)

        async with self.cluster.client() as client, asyncio.TaskGroup() as group:
            group.create_task(run_volume_job(client, BackUpVolume("files")))
            await wait_for_upload("first pass")
            (directory / "gate").unlink(missing_ok=True)
            (directory / "gate").write_bytes(os.urandom(100))
            with block_opening(directory / "gate") as gate:
                self.s3.may_answer.set()
                assert (await asyncio.to_thread(select.select, [gate], [], [], TIMEOUT_S))[0]
                self.s3.has_stalled.clear()
                self.s3.may_answer = threading.Event()
                paused = measure_files(directory)
                if phase == "pause":
                    group.create_task(self.operate(operation))
                await asyncio.sleep(HOLD_S if phase == "pause" else HOLD_S / 10)
                assert measure_files(directory) == paused
            await wait_for_upload("upload")
            self.s3.may_answer.set()
        if operation == "task":
            await self.run("kill", self.task_run.partition(":")[0].split()[-1])
        async with self.cluster.client() as client:
            await run_volume_job(client, RestoreVolume("files"))
        restored = measure_files((await self.find_volume())[1])
        assert paused
        for name, sizes in paused.items():
            assert sorted(restored[name]) == sorted(sizes)
            assert max(sizes) - min(sizes) <= 1


@pytest.mark.parametrize(
    "cells",
    [SAMPLE, pytest.param(list(product(PHASES, OPERATIONS)), marks=pytest.mark.soak)],
    ids=["sample", "all"],
)
async def test_restored_files_are_of_the_pause_whatever_happens_in_each_phase(
    tmp_path: Path, registry: str, cells: list[tuple[str, str]]
) -> None:
    publish_shell(registry)
    (tmp_path / "store").mkdir()
    with serve_s3(tmp_path / "store") as s3:
        async with run_cluster(tmp_path / "dev", registry, nodes=2) as cluster:
            site = Site(cluster, s3)
            await site.operate("deploy")
            _, directory = await site.find_volume()
            with (directory / "large").open("wb") as file:  # so that there is a first pass
                file.truncate(SMALL_VOLUME_BYTES + 1)
            await site.run("scale", "writer=0")
            for number in range(PART_COUNT):
                (directory / f"part{number}").mkdir()
            await site.run("scale", "writer=1")
            await site.operate("deploy")
            async with cluster.client() as client:
                await client.call(
                    SetBackupStore(SetBackupStoreRequest(location=s3.location, key=s3.key))
                )
            for phase, operation in cells:
                print(f"{operation} during the {phase}")
                if operation == "rollback":
                    await site.operate("deploy")
                await site.back_up_during(phase, operation)
