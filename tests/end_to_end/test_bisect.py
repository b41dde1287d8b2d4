"""`mill bisect` finds the first bad commit without affecting production, and cleans up."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from reconciler.api.calls.secrets import DeleteSecret, SetSecret
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.calls.sources import AddSource, ListSources, RemoveSource, SetPreviews
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.preview_helpers import until_synced
from tests.git.git_fixtures import GitWorkTree
from tests.git.ssh_server import run_sshd

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(600)]

WEB = """
service "web" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  health { path = "/health" }
  route "shop.example.com" { }
}
service "admin" {  # its URL sorts first, and always fails the check
  image = "REG/web:v2"; port = 3000; cpu = 0.1; memory = "64M"
  route "admin.example.com" { }
}
"""
IS_V1 = """
import os, sys, urllib.parse, urllib.request
url = urllib.parse.urlsplit(os.environ["MILL_URL"])  # a name that DNS need not know here
request = urllib.request.Request(f"http://127.0.0.1:{url.port}/", headers={"host": url.netloc})
sys.exit(b"version=v1" not in urllib.request.urlopen(request).read())
"""


@pytest.fixture
def sshd(tmp_path):
    with run_sshd(tmp_path / "sshd") as server:
        yield server


async def test_bisect_over_a_default_sshd_finds_first_bad_commit_and_removes_its_previews(
    cluster: EndToEndCluster, sshd, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    good = WEB.replace("REG", cluster.registry)
    repository.commit({"app.mill": good})
    first = repository.commit({"app.mill": good.replace("web:v1", "web:v2")}, "Newer")
    repository.commit({"app.mill": "service {"}, "No manifest")
    head = repository.commit({"app.mill": good.replace("web:v1", "web:v2") + "\n"}, "Later")

    async def bisect(*check: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "reconciler.cli.main",
            "bisect",
            "web",
            "--",
            *check,
            cwd=repository.directory,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={
                **os.environ,
                "PYTHONPATH": str(Path(__file__).parents[2]),
                "MILL_ADDRESS": cluster.dev.api_url("node-2"),
                "MILL_TOKEN": cluster.bootstrap.token,
            },
        )

    async with cluster.client() as client:

        async def list_names() -> list[str]:
            return [
                row.name
                for row in (
                    *(await client.call(ListSources())).sources,
                    *(await client.call(ListServices())).services,
                )
            ]

        async def is_cleaned_up() -> bool:
            return await list_names() == ["shop", "admin", "web"]

        async def is_preview_running() -> bool:
            return len(await list_names()) == 6

        location = sshd.location(repository)
        key = sshd.authorize_new_key()
        await client.call(SetSecret("bisect.key", SetSecretRequest(key.private_key)))
        await client.call(
            AddSource(
                AddSourceRequest(
                    name="shop",
                    url=location.origin + location.path,
                    secret_ref="bisect.key",
                    known_hosts=key.known_hosts,
                )
            )
        )
        await until_synced(client, "shop", head)
        rejection, _ = await (await bisect("true")).communicate()
        assert "mill git previews shop --branches none" in rejection.decode()
        assert "--bad" not in rejection.decode()
        await client.call(
            SetPreviews(
                "shop", ConfigurePreviewsRequest(host="*.preview.example.com", branches=("none",))
            )
        )
        served = (await client.call(ShowService("web"))).allocations
        try:
            output, _ = await (await bisect(sys.executable, "-c", IS_V1)).communicate()
            assert f"  {first[:7]} is the first bad commit\n" in output.decode()
            assert "No manifest\n    cannot be tested: " in output.decode()

            process = await bisect("cat")  # blocks until its stdin closes
            await eventually(is_preview_running)
            process.kill()
            await process.communicate()
            await eventually(is_cleaned_up)
            assert [row.id for row in (await client.call(ShowService("web"))).allocations] == [
                row.id for row in served
            ]
        finally:
            await client.call(RemoveSource("shop", prune=True))
            await client.call(DeleteSecret("bisect.key"))
