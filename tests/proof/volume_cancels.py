"""Cancel a restore and a move of real databases: `make soak PARTS=databases`.

Only the rows decide: those written after the backup, and during the restore, must survive.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from reconciler.api.calls.volumes import ShowVolume
from tests.end_to_end.conftest import run_cluster
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.proof.database_engines import ENGINES
from tests.proof.databases import Site

STEP_TIMEOUT_S = 180
BULK_ROWS = 2**15
FILL = (
    "create table bulk (n int primary key, body text);"
    "insert into bulk values (0, repeat('x', 1000));"
    + "".join(f"insert into bulk select n + {2**i}, body from bulk;" for i in range(15))
)


async def pause_child(site: Site, program: bytes, argument: bytes) -> Path:
    """Pause a program that a node of this cluster runs, as a slow disk or store would, once it has
    written a few megabytes. Return its directory in /proc.
    """
    data_dir = os.fsencode(site.cluster.dev.data_dir)
    async with asyncio.timeout(STEP_TIMEOUT_S):
        while True:
            for process in Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    words = (process / "cmdline").read_bytes().split(b"\0")
                    if not words[0].endswith(program) or argument not in words:
                        continue
                    parent = (process / "stat").read_text().rpartition(")")[2].split()[1]
                    if data_dir not in Path("/proc", parent, "cmdline").read_bytes():
                        continue
                    while int((process / "io").read_text().split()[3]) < 8_000_000:
                        await asyncio.sleep(0.002)
                    os.kill(int(process.name), signal.SIGSTOP)
                    return process
            await asyncio.sleep(0.02)


async def wait_for_output(site: Site, text: str, *command: str) -> None:
    async with asyncio.timeout(STEP_TIMEOUT_S):
        while text not in await site.mill(*command):
            await asyncio.sleep(1)


@pytest.mark.parametrize("name", ["postgres-15", "mysql"])
async def test_cancelled_restore_and_move_keep_every_row(tmp_path: Path, name: str) -> None:
    engine = ENGINES[name]
    (tmp_path / "shop").mkdir()
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "db", "v1", engine.build_image())
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=2) as cluster:
            site = Site(cluster, tmp_path / "shop", replace(engine, fill=FILL + engine.fill))
            await site.set_up(f"{engine.backup}; verify = false")
            await site.administer("insert into ledger values (1);")
            query = f"{engine.count} select count(*) from bulk;"
            async with cluster.client() as client:
                before = await client.call(ShowVolume("data"))

            restore = asyncio.create_task(site.mill("volume", "restore", "data", succeeds=False))
            restic = await pause_child(site, b"restic", b"dump")
            await wait_for_output(site, "M of ", "status")
            await site.administer("insert into ledger values (2);")
            print(await site.mill("volume", "cancel", "data"), output := await restore)
            assert "cancelled by" in output
            assert await site.administer(query) == f"2 2 {BULK_ROWS}"
            assert not restic.exists()
            assert not list(cluster.dev.data_dir.glob("*/volumes/.restoring/*"))

            for count, command in enumerate(
                (("volume", "move", "data"), ("drain", before.node)), 3
            ):
                await site.administer(f"insert into ledger values ({count});")
                move = asyncio.create_task(site.mill(*command, succeeds=False))
                tar = await pause_child(site, b"tar", b"--create")
                print(await site.mill("volume", "cancel", "data"), output := await move)
                assert output.startswith("  db stops for the copy of volume data (")
                assert "cancelled by" in output
                await wait_for_output(site, " healthy", "ps", "db")
                assert await site.administer(query) == f"{count} {count} {BULK_ROWS}"
                assert before.folder in await site.mill("volume", "show", "data")
                assert not tar.exists()
                assert len(list(cluster.dev.data_dir.glob("*/volumes/data*"))) == 1

            await site.mill("drain", before.node)
            assert await site.administer(query) == f"4 4 {BULK_ROWS}"
