"""A failing backup store and a real cluster: `make soak PARTS=store-faults`.

Run as a program, this runs these scenarios and the agent's tests of the store twice: with the
system's restic, which is 0.14 on Debian 12, and with conda-forge's 0.18.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.backups import (
    BackUpVolume,
    RestoreVolume,
    SetBackupStore,
    ShowBackupStore,
)
from reconciler.api.calls.volumes import ShowVolume
from reconciler.api.types.volumes import SetBackupStoreRequest
from reconciler.executor.agent.backups.file_backups import MAX_PAUSE_S
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.conftest import registry as registry  # noqa: PLC0414
from tests.end_to_end.seed import curl
from tests.end_to_end.volume_jobs import list_volume_dirs, run_volume_job
from tests.support import faulty_s3
from tests.support.conda_programs import require_conda_program
from tests.support.faulty_s3 import serve_s3

pytestmark = pytest.mark.containers

AGENT_TESTS = (
    "test_store_faults",
    "test_backup_jobs",
    "test_backup_store_s3",
    "test_backup_store_sftp",
)
PASSWORD = "the password of the store"
MANIFEST = """
service "files" {
  image = "REG/web:v1"; port = 3000; memory = "64M"
  route "app.example.com" { }
  volume "files" {
    path = "/data"; size = "1G"
    backup { verify = false }
  }
}
"""


@contextlib.asynccontextmanager
async def time_requests(cluster: EndToEndCluster) -> AsyncIterator[list[float]]:
    """Send one request after another during the block, and then fill in their seconds."""
    durations: list[float] = []
    with tempfile.TemporaryFile("w+") as output:
        client = await asyncio.create_subprocess_exec(
            *("curl", "-s", "--rate", "200/s", "-H", "Host: app.example.com"),
            *("-w", "%{stderr}%{http_code} %{time_total}\n"),
            f"http://127.0.0.1:{cluster.http_port()}/#[1-9999999]",
            stdout=subprocess.DEVNULL,
            stderr=output,
        )
        try:
            yield durations
            assert (await curl(cluster.http_port())).endswith("200")
        finally:
            client.terminate()
            await client.wait()
        output.seek(0)
        rows = [line.split() for line in output if line.endswith("\n")]
    assert {status for status, _ in rows} == {"200"}
    durations += (float(seconds) for _, seconds in rows)


async def start_mill(cluster: EndToEndCluster, *args: str | Path) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        Path(sys.executable).with_name("mill"),
        *args,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ
        | {"MILL_ADDRESS": cluster.dev.api_url("node-1"), "MILL_TOKEN": cluster.bootstrap.token},
    )


async def test_service_answers_and_is_restored_while_the_store_is_slow_silent_or_full(
    tmp_path: Path, registry: str
) -> None:
    (tmp_path / "store").mkdir()
    with serve_s3(tmp_path / "store") as s3:
        async with (
            run_cluster(tmp_path / "dev", registry, nodes=1) as cluster,
            cluster.client() as client,
        ):
            await cluster.deploy(MANIFEST)
            store = SetBackupStoreRequest(location=s3.location, key=s3.key)
            await client.call(SetBackupStore(store))
            (directory,) = list_volume_dirs(cluster, "files")
            (directory / "large").write_bytes(data := os.urandom(40 << 20))
            async with time_requests(cluster) as durations:
                s3.delay_s = 0.2
                await run_volume_job(client, BackUpVolume("files"))
                s3.delay_s, s3.fault = 0, s3.stall_uploads
                (directory / "large").write_text("small")
                backup = await start_mill(cluster, "volume", "backup", "files")
                assert await asyncio.to_thread(s3.has_stalled.wait, 120)
                assert (await curl(cluster.http_port())).endswith("200")
                s3.fault = lambda method, _: faulty_s3.OVER_QUOTA if method == "PUT" else None
                s3.may_answer.set()
                output, _ = await backup.communicate()
                assert b"no space left in the backup store" in output
            assert max(durations) < MAX_PAUSE_S
            assert "backups will fail" in "".join(
                (await client.call(SetBackupStore(store))).warnings
            )
            await run_volume_job(client, RestoreVolume("files"))
            assert (list_volume_dirs(cluster, "files")[-1] / "large").read_bytes() == data


async def test_rebuild_reports_the_stores_error_takes_a_new_key_and_notices_the_original(
    tmp_path: Path, registry: str
) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "password").write_text(PASSWORD)
    with serve_s3(tmp_path / "store") as s3:
        async with (
            run_cluster(tmp_path / "old", registry, nodes=1) as old,
            run_cluster(tmp_path / "new", registry, nodes=1) as new,
            old.client() as old_client,
            new.client() as new_client,
        ):

            async def rebuild(*options: str) -> asyncio.subprocess.Process:
                (tmp_path / "key").write_text(s3.key)
                files = ("--key-file", tmp_path / "key", "--password-file", tmp_path / "password")
                return await start_mill(new, "restore", "--from", s3.location, *files, *options)

            async def list_cluster_backups() -> tuple[object, ...]:
                return (await old_client.call(ShowBackupStore())).cluster_backups

            await old.deploy(MANIFEST)
            store = SetBackupStoreRequest(location=s3.location, key=s3.key, password=PASSWORD)
            await old_client.call(SetBackupStore(store))
            (list_volume_dirs(old, "files")[0] / "page").write_text("saved")
            await run_volume_job(old_client, BackUpVolume("files"))
            await eventually(list_cluster_backups)
            s3.fault = lambda _, key: faulty_s3.UNAVAILABLE if "files/data/" in key else None
            first = await rebuild()
            while b"The service is unavailable" not in (line := await first.stdout.readline()):
                assert line, "the command ended without the store's error"
            assert (
                "The service is unavailable"
                in (await new_client.call(ShowVolume("files"))).progress
            )
            first.terminate()
            await first.communicate()

            s3.key, s3.fault = "second:secret", lambda *_: None
            second = await rebuild("--no-tokens")
            output = (await second.communicate())[0].decode()
            assert (second.returncode, "tokens: none restored" in output) == (0, True), output
            assert (list_volume_dirs(new, "files")[-1] / "page").read_text() == "saved"

            await old_client.call(
                SetBackupStore(SetBackupStoreRequest(location=s3.location, key=s3.key))
            )
            names = {(await cluster.status()).cluster for cluster in (old, new)}

            async def do_both_name_the_other() -> bool:
                lists = [await client.call(ListAlarms()) for client in (old_client, new_client)]
                alarms = [alarm for listed in lists for alarm in listed.alarms]
                return {alarm.subject for alarm in alarms if alarm.kind == "restore"} == names

            await eventually(do_both_name_the_other, 180)


def main() -> int:
    paths = [__file__, *(f"tests/executor/agent/{name}.py" for name in AGENT_TESTS)]
    exit_codes = []
    for prefix in ("", f"{require_conda_program('restic').parent}:"):
        env = os.environ | {"PATH": prefix + os.environ["PATH"]}
        subprocess.run(["restic", "version"], env=env, check=True)
        command = [sys.executable, "-m", "pytest", "-q", "--timeout", "600", "-m", "", *paths]
        exit_codes.append(subprocess.run(command, env=env, check=False).returncode)
    return max(exit_codes)


if __name__ == "__main__":
    sys.exit(main())
