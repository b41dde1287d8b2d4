"""Recovery from the loss of all machines, with only the backup store and its password."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.api.calls.backups import (
    BackUpVolume,
    RestoreVolume,
    SetBackupStore,
    ShowBackupStore,
    ShowBackupStorePassword,
    VerifyVolumeBackup,
)
from reconciler.api.calls.images import ListImages
from reconciler.api.calls.secrets import SetSecret, ShowSecret
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.volumes import SetBackupStoreRequest
from tests.docs.sections import read_blocks
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.seed import curl
from tests.end_to_end.skopeo import push_with_skopeo
from tests.end_to_end.volume_jobs import list_volume_dirs, publish_shell, run_volume_job
from tests.failures.rows import covers
from tests.images.build import server_image
from tests.support.schedules import find_distant_hour

pytestmark = [pytest.mark.containers, pytest.mark.slow]

STACK = """
service "pushed" {
  image = "images.mill/team/web:v1"
  port  = 3000
  route "pushed.test" {}
}

service "files" {
  image = "REG/web:v1"
  port  = 3000
  volume "files" {
    path = "/data"
    size = "100M"
    backup { schedule = "0 HOUR * * *" }
  }
}

service "db" {
  image   = "REG/shell:v1"
  command = [
    "sh", "-c",
    "[ -e /data/rows ] || echo none > /data/rows; grep poison /data/rows || exec sleep 9999",
  ]
  health { command = ["test", "-e", "/data/rows"] }
  stop_timeout = "100ms"
  volume "db" {
    path = "/data"
    size = "100M"
    backup {
      command         = ["cat", "/data/rows"]
      restore_command = ["sh", "-c", "grep -q none /data/rows && cat > /data/rows"]
      check           = ["grep", "-q", "alice", "/data/rows"]
    }
  }
}
""".replace("HOUR", str(find_distant_hour()))
LATE_STACK = STACK[STACK.index('service "db"') :].replace('"db"', '"late"')
"""A database that is deployed and backed up after the cluster's last backup."""


async def run_documented_recovery(
    cluster: EndToEndCluster, directory: Path, store: str, password: str
) -> subprocess.CompletedProcess[str]:
    """Run the manual's command for a total loss, without the `mill init` that `mill dev` did."""
    (directory / "key.txt").write_text("ID:KEY\n")
    (directory / "password.txt").write_text(f"{password}\n")
    (block,) = read_blocks("docs/troubleshooting/disaster-recovery.md#restore-a-whole-cluster")
    (line,) = re.findall(r"mill init --restore (s3:.*)", block.text)
    arguments = line.replace("s3:https://s3.example.com/backups", store).split()
    return await asyncio.to_thread(
        subprocess.run,
        [Path(sys.executable).with_name("mill"), "restore", "--from", *arguments],
        cwd=directory,
        capture_output=True,
        text=True,
        env=os.environ
        | {"MILL_ADDRESS": cluster.dev.api_url("node-1"), "MILL_TOKEN": cluster.bootstrap.token},
    )


@covers("all machines are lost")
async def test_services_and_data_are_restored_from_only_store_and_password(
    tmp_path: Path, registry: str
) -> None:
    store = tmp_path / "store"
    store.mkdir()
    publish_shell(registry)
    web_image = server_image("v1")
    async with (
        run_cluster(tmp_path / "first", registry, nodes=1) as old_cluster,
        old_cluster.client() as client,
    ):
        await client.call(SetSecret("api.key", SetSecretRequest("kept")))
        await push_with_skopeo(old_cluster, web_image, tmp_path / "image")
        assert (await old_cluster.deploy(STACK))[-1][0] == "done"
        (list_volume_dirs(old_cluster, "files")[0] / "photo").write_bytes(b"of a cat")
        store_info = await client.call(SetBackupStore(SetBackupStoreRequest(location=str(store))))
        rows = list_volume_dirs(old_cluster, "db")[0] / "rows"
        rows.write_text("poison\n")  # it loads, but the service does not start on it
        await run_volume_job(client, BackUpVolume("db"))
        *_, refusal = [step async for step in client.follow_job(RestoreVolume("db"))]
        assert "db does not start on the restored data" in refusal.reason
        assert list_volume_dirs(old_cluster, "db") == [rows.parent]
        rows.write_text("alice\n")
        snapshots = {
            volume: (await run_volume_job(client, BackUpVolume(volume))).snapshot
            for volume in ("files", "db")
        }
        (list_volume_dirs(old_cluster, "db")[0] / "rows").write_text("spoilt\n")
        assert (await run_volume_job(client, VerifyVolumeBackup("db"))).snapshot == snapshots["db"]
        assert (list_volume_dirs(old_cluster, "db")[0] / "rows").read_text() == "spoilt\n", (
            "nobody touched it"
        )

        async def is_backup_complete() -> bool:
            status = await client.call(ShowBackupStore())
            return status.cluster_backup is not None and not status.without_image

        await eventually(is_backup_complete)
        assert (await client.call(ShowBackupStorePassword())).password == store_info.password
        shutil.copytree(store / "cluster", tmp_path / "last cluster backup")
        assert (await old_cluster.deploy(LATE_STACK))[-1][0] == "done"
        (list_volume_dirs(old_cluster, "late")[0] / "rows").write_text("bob\n")
        await run_volume_job(client, BackUpVolume("late"))
    shutil.rmtree(store / "cluster")
    (tmp_path / "last cluster backup").rename(store / "cluster")

    async with (
        run_cluster(tmp_path / "second", registry, nodes=1) as new_cluster,
        new_cluster.client() as client,
    ):
        for location, password, code in (
            (store, "not the password", 6),
            (tmp_path / "nowhere", store_info.password, 5),
        ):
            result = await run_documented_recovery(new_cluster, tmp_path, str(location), password)
            assert result.returncode == code, result.stderr
        assert not (await client.call(ShowBackupStore())).location, "a failure changes nothing"
        config = store / "volumes/files/config"
        config.rename(tmp_path / "config")
        config.write_bytes(bytes(200))
        result = await run_documented_recovery(
            new_cluster, tmp_path, str(store), store_info.password
        )
        assert result.returncode == 1, result.stdout + result.stderr
        assert "volume files: failed" in result.stdout
        assert "services: 2 of 3 healthy" in result.stdout, "the others do not wait for it"
        (tmp_path / "config").rename(config)
        for _ in range(2):  # the first run retries the volume, and the second only reports
            result = await run_documented_recovery(
                new_cluster, tmp_path, str(store), store_info.password
            )
            assert result.returncode == 0, result.stdout + result.stderr
            assert "services: 3 of 3 healthy" in result.stdout
        assert (await curl(new_cluster.http_port(), "pushed.test")).endswith("200")
        assert [row.digest for row in (await client.call(ListImages())).images] == [
            web_image.digest
        ]
        assert (list_volume_dirs(new_cluster, "files")[-1] / "photo").read_bytes() == b"of a cat"
        assert (list_volume_dirs(new_cluster, "db")[-1] / "rows").read_text() == "alice\n"
        assert (await client.call(ShowSecret("api.key"))).value == "kept"
        assert (await new_cluster.deploy(LATE_STACK))[-1][0] == "done"
        assert (list_volume_dirs(new_cluster, "late")[-1] / "rows").read_text() == "bob\n"
