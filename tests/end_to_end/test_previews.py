"""A branch preview and a staging environment, each with its own services and data."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
import pytest_asyncio

from reconciler.api.calls.backups import BackUpVolume, SetBackupStore
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.calls.sources import AddSource, ListSources, SetPreviews, ShowSource
from reconciler.api.calls.volumes import ShowVolume
from reconciler.api.client import Client
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.sources import AddSourceRequest, ConfigurePreviewsRequest
from reconciler.api.types.volumes import SetBackupStoreRequest
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.preview_helpers import publish_busybox, run_mill, until_synced
from tests.end_to_end.volume_jobs import list_volume_dirs, run_volume_job
from tests.git.git_fixtures import GitWorkTree, git
from tests.net.stand_in import STAND_IN, listen_at_stand_in

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

MANIFEST = """
service "web" {
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  health { path = "/health"; interval = "1s" }
  route "shop.example.com" { }
}
service "db" {
  image   = "REG/busy:v1"; cpu = 0.1; memory = "64M"; stop_timeout = "1s"
  command = ["sh", "/run.sh"]; port = 5432
  health { command = ["test", "-e", "/data/rows"]; interval = "1s" }
  file "/run.sh" {
    content = <<-END
      [ -e /data/rows ] || echo none > /data/rows
      httpd -p 5432 -h /data
      until wget -qO /data/met http://web:3000/; do sleep 1; done
      exec sleep 9999
    END
  }
  volume "rows" {
    path = "/data"; size = "100M"
    backup { command = ["cat", "/data/rows"]; restore_command = ["sh", "-c", "cat > /data/rows"] }
  }
}
"""


def read_volume_file(cluster: EndToEndCluster, volume: str, file: str) -> str:
    """Return the text of a file in the volume's newest directory, or "" if it is missing."""
    directories = list_volume_dirs(cluster, volume)
    path = directories[-1] / file if directories else Path("/nowhere")
    return path.read_text() if path.is_file() else ""


class Shop(NamedTuple):
    """A one-node cluster that runs `manifest` as production, with a backup of its volume."""

    cluster: EndToEndCluster
    client: Client
    repository: GitWorkTree
    manifest: str


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def shop(tmp_path_factory: pytest.TempPathFactory, registry: str) -> AsyncIterator[Shop]:
    tmp_path = tmp_path_factory.mktemp("shop")
    store = tmp_path / "store"
    store.mkdir()
    publish_busybox(registry)
    repository = GitWorkTree(tmp_path / "app")
    manifest = MANIFEST.replace("REG", registry)
    main = repository.commit({"app.mill": manifest})
    async with (
        run_cluster(tmp_path / "dev", registry, nodes=1) as cluster,
        cluster.client() as client,
    ):
        await client.call(AddSource(AddSourceRequest(name="shop", url=repository.url, poll="1s")))
        await until_synced(client, "shop", main)
        (list_volume_dirs(cluster, "rows")[0] / "rows").write_text("alice\n")
        await client.call(SetBackupStore(SetBackupStoreRequest(location=str(store))))
        await run_volume_job(client, BackUpVolume("rows"))
        yield Shop(cluster, client, repository, manifest)


async def test_preview_has_own_data_names_and_host_until_branch_is_deleted(shop: Shop) -> None:
    cluster, client, repository, manifest = shop
    git(repository.directory, "checkout", "-q", "-b", "feature/login")
    first = repository.commit({"app.mill": manifest.replace("web:v1", "web:v2")})
    git(repository.directory, "checkout", "-q", "-b", "pay", "main")
    repository.commit(
        {
            "app.mill": manifest.replace(
                "port = 3000", 'env { KEY = "${secret(pay.key)}" }\n  port = 3000', 1
            )
        }
    )
    await client.call(SetSecret("pay.key", SetSecretRequest("live")))
    await client.call(SetSecret("team", SetSecretRequest("joe:pw")))
    settings = ConfigurePreviewsRequest(host="*.preview.example.com", volumes="backup", auth="team")
    await client.call(SetPreviews("shop", settings))

    preview = await until_synced(client, "shop-feature-login", first)
    assert preview.preview
    assert (preview.preview.of, preview.preview.branch) == ("shop", "feature/login")
    (url,) = preview.preview.urls
    assert url.startswith("http://feature-login.preview.example.com")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{cluster.http_port()}") as http_client:
        preview_response = await http_client.get(
            "/", headers={"host": "feature-login.preview.example.com"}, auth=("joe", "pw")
        )
        main_response = await http_client.get("/", headers={"host": "shop.example.com"})
    assert ("version=v2" in preview_response.text, "version=v1" in main_response.text) == (
        True,
        True,
    )
    assert read_volume_file(cluster, "rows-feature-login", "rows") == "alice\n", "as of the backup"

    async def reached_preview_web() -> bool:
        return "service=web-feature-login" in read_volume_file(cluster, "rows-feature-login", "met")

    await eventually(reached_preview_web)  # as `web`, which outside the preview means production
    assert "service=web " in read_volume_file(cluster, "rows", "met")

    config = load_node_config(cluster.dev.data_dir / "node-1" / "node.json")
    with listen_at_stand_in(config.network_layout.node_netns):
        connect = "--", "nc", STAND_IN, "80", "-e", "sh", "-c", "echo reached >&2"
        assert "reached" in await run_mill(cluster, "exec", "db", *connect)
        for command in ("exec", "run"):
            assert "refused" in await run_mill(cluster, command, "db-feature-login", *connect)

    async def is_rejected() -> bool:
        return (
            "not allowed to use secret pay.key"
            in (await client.call(ShowSource("shop-pay"))).reason
        )

    await eventually(is_rejected)

    git(repository.directory, "checkout", "-q", "-B", "feature/login", "main")  # rewritten
    rewritten_head = repository.commit({"app.mill": manifest + "\n"}, "anew")
    assert (await until_synced(client, "shop-feature-login", rewritten_head)).rewritten == first
    (list_volume_dirs(cluster, "rows-feature-login")[-1] / "rows").write_text("bob\n")
    assert read_volume_file(cluster, "rows", "rows") == "alice\n"

    git(repository.directory, "checkout", "-q", "main")
    git(repository.directory, "branch", "-D", "feature/login", "pay")

    async def is_removed() -> bool:
        return [source.name for source in (await client.call(ListSources())).sources] == [
            "shop"
        ] and not list_volume_dirs(cluster, "rows-feature-login")

    await eventually(is_removed, 180.0)
    assert [row.name for row in (await client.call(ListServices())).services] == ["db", "web"]
    assert read_volume_file(cluster, "rows", "rows") == "alice\n"


async def query_database(cluster: EndToEndCluster, from_service: str, host: str) -> str:
    """Fetch the rows of the database at `host` from a container, and return wget's output."""
    url = f"http://{host}:5432/rows"
    return await run_mill(cluster, "exec", from_service, "--", "wget", "-O-", url)


async def test_environment_is_isolated_from_production_and_seeded_from_its_backup(
    shop: Shop,
) -> None:
    cluster, client, repository, _ = shop
    await client.call(
        AddSource(
            AddSourceRequest(
                name="staging",
                url=repository.url,
                environment="staging",
                environment_host="staging.example.com",
            )
        )
    )
    staging = await until_synced(client, "staging", (await client.call(ShowSource("shop"))).applied)
    assert [httpx.URL(url).host for url in staging.urls] == ["staging.example.com"]
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{cluster.http_port()}") as http_client:
        for host, service in (("shop.example.com", "web"), ("staging.example.com", "web-staging")):
            assert (
                f"service={service} " in (await http_client.get("/", headers={"host": host})).text
            )

    assert "none\n" in await query_database(cluster, "db-staging", "db.mill")
    output = await query_database(cluster, "db", "db.mill")
    assert "alice\n" in output
    (service_address,) = re.findall(r"\(([0-9.]+):5432\)", output)
    (container,) = (await client.call(ShowService("db"))).allocations
    for address in (service_address, container.address.partition(":")[0]):
        assert "Connection refused" in await query_database(cluster, "db-staging", address)

    await run_volume_job(client, BackUpVolume("rows-staging"))
    (production_directory,) = list_volume_dirs(cluster, "rows")
    (production_directory / "rows").write_text("alice\nbob\n")
    (backup,) = (await client.call(ShowVolume("rows"))).backups
    output = await run_mill(cluster, "volume", "restore", "rows-staging", "--from", "rows")
    assert f"rows-staging: restored ({backup.id}" in output
    assert read_volume_file(cluster, "rows-staging", "rows") == "alice\n", "as of the backup"
    await run_volume_job(client, BackUpVolume("rows-staging"))
    assert len((await client.call(ShowVolume("rows-staging"))).backups) == 2
    assert (await client.call(ShowVolume("rows"))).backups == (backup,)
    assert list_volume_dirs(cluster, "rows") == [production_directory]
    assert read_volume_file(cluster, "rows", "rows") == "alice\nbob\n"
