"""Backup jobs on a real node, as the CLI shows them."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.api.calls.volumes import ShowVolume
from tests.end_to_end.conftest import eventually, run_cluster
from tests.end_to_end.volume_jobs import list_volume_dirs, publish_shell

pytestmark = [pytest.mark.containers, pytest.mark.soak]

STACK = """
service "db" {
  image = "REG/shell:v1"; command = ["sleep", "9999"]; stop_timeout = "100ms"
  volume "db" {
    path = "/data"; size = "100M"
    backup {
      keep = 1
      command = ["sh", "-c", "while test -e /data/slow; do sleep 1; done; cat /data/rows"]
      restore_command = ["sh", "-c", "cat >/data/rows; ! grep space /data/rows >&2"]
    }
  }
  volume "uploads" { path = "/uploads"; size = "100M"; backup { pause = false; verify = false } }
}
task "migrate" { image = "REG/shell:v1"; command = ["sleep", "0"]; run = "before" }
"""


async def test_cli_shows_waits_failed_loads_and_spared_backups_and_asks_before_replacing_data(
    tmp_path: Path, registry: str
) -> None:
    async def start(*words: str, stdin: int = subprocess.DEVNULL) -> asyncio.subprocess.Process:
        login = {
            "MILL_ADDRESS": cluster.dev.api_url("node-1"),
            "MILL_TOKEN": cluster.bootstrap.token,
        }
        program = Path(sys.executable).with_name("mill")
        streams = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return await asyncio.create_subprocess_exec(
            program, *words, env=os.environ | login, **streams
        )

    async def mill(line: str, code: int = 0, typed: bytes = b"") -> str:
        keyboard, terminal = os.openpty()
        try:
            os.write(keyboard, typed)
            process = await start(*line.split(), stdin=terminal)
            timer = asyncio.get_running_loop().call_later(120, process.kill)
            output, _ = await process.communicate()
            timer.cancel()
        finally:
            os.close(keyboard)
            os.close(terminal)
        assert process.returncode == code, output.decode()
        return output.decode()

    async def is_dumping() -> bool:
        return "running" in (await client.call(ShowVolume("db"))).progress

    (tmp_path / "store").mkdir()
    publish_shell(registry)
    async with (
        run_cluster(tmp_path / "dev", registry, nodes=1) as cluster,
        cluster.client() as client,
    ):
        assert (await cluster.deploy(STACK))[-1][0] == "done"
        await mill(f"volume store {tmp_path / 'store'}")
        (data,) = list_volume_dirs(cluster, "db")
        (data / "rows").write_text("alice\n")
        assert "paused" not in await mill("volume backup uploads")

        (data / "slow").touch()
        backup = await start("volume", "backup", "db")
        await eventually(is_dumping)
        run = await start("run", "migrate")
        assert b"migrate waits for the backup of volume db" in await run.stdout.readline()
        (data / "slow").unlink()
        assert (await backup.wait(), await run.wait()) == (0, 0)
        await mill("volume verify db")
        (good,) = (await client.call(ShowVolume("db"))).backups

        (data / "rows").write_text("shared memory: No space left on device\n")
        await mill("volume backup db")
        assert "no volume is held" in await mill("volume restore --all")
        assert (await client.call(ShowVolume("uploads"))).copies == ()
        await mill("volume restore db", 1)
        assert f"verification failed; verified {good.id} is kept" in await mill("volume list")
        assert "kept beyond `keep`" in await mill("volume show db")
        assert f"mill volume restore db --at {good.id}" in await mill("status")

        # The manual's steps for a disk without room for two copies.
        await mill("scale db=0")
        subprocess.run(["find", data, "-mindepth", "1", "-delete"], check=True)
        await mill(f"volume restore db --at {good.id}")
        await mill("scale db=1")
        assert Path((await client.call(ShowVolume("db"))).folder, "rows").read_text() == "alice\n"
