"""A removed source leaves nothing locked, and nothing running after `--prune`."""

from __future__ import annotations

import json
import re
import socket
from pathlib import Path

import pytest

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.audit import ListAuditRecords
from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.receipts import DownloadDeployReceipts
from reconciler.api.calls.secrets import DeleteSecret, ListSecrets, SetSecret, ShowSecret
from reconciler.api.calls.services import ListServices
from reconciler.api.calls.sources import (
    AddSource,
    RemoveSource,
    ShowSource,
    ShowSourceAgeKey,
    SyncSource,
)
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.preview_helpers import publish_busybox, run_mill, until_synced
from tests.git.git_fixtures import GitWorkTree
from tests.support.sops_files import encrypt_with_sops

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]


async def alarm_owners(client: Client) -> list[str]:
    return [row["owner"] for row in json.loads(await client.download(ListAlarms()))["receivers"]]


async def test_alarm_block_of_removed_source_can_be_deleted(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    head = repository.commit({"app.mill": 'alarm "team" { slack = "team.slack" }\n'})
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        async with cluster.client() as client:
            port = closed_port.getsockname()[1]
            await client.call(SetSecret("team.slack", SetSecretRequest(f"http://127.0.0.1:{port}")))
            await client.call(AddSource(AddSourceRequest(name="ops", url=repository.url)))
            await until_synced(client, "ops", head)
            assert await alarm_owners(client) == ["ops"]
            await client.call(RemoveSource("ops"))
            assert await alarm_owners(client) == ["manual"]
            async for _ in client.remove_services(["team"]):
                pass
            await client.call(DeleteSecret("team.slack"))


async def test_prune_cancels_first_deploy_of_the_source(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    repository.commit(
        {
            "app.mill": f"""
        service "never-healthy" {{
          image = "{cluster.registry}/web:vbad"; port = 3000; cpu = 0.1; memory = "64M"
          health {{ path = "/health"; deadline = "5m" }}
        }}"""
        }
    )
    async with cluster.client() as client:

        async def outcomes() -> list[str]:
            return [row.outcome for row in (await client.call(ListDeploys())).deploys]

        async def is_deploying() -> bool:
            return "running" in await outcomes()

        await client.call(AddSource(AddSourceRequest(name="slow", url=repository.url)))
        await eventually(is_deploying)
        await client.call(RemoveSource("slow", prune=True))
        assert (await outcomes())[:2] == ["deployed", "cancelled"]
        assert "never-healthy" not in [
            row.name for row in (await client.call(ListServices())).services
        ]


DECLARED_SECRETS = """\
secret "db.password" { generate = 32 }
secret "api.key" { from = "secrets.yaml" }
service "vault" {
  image = "REG/busy:v1"; cpu = 0.05; memory = "32M"; bake = "10ms"; stop_timeout = "10ms"
  command = ["sleep", "3600"]
  env { KEY = "${secret(api.key)}" }
  file "/password" { content = "${secret(db.password)}" }
}
"""


@pytest.mark.usefixtures("sops")
async def test_declared_secrets_rotate_roll_back_and_outlive_their_source(
    cluster: EndToEndCluster, tmp_path: Path
) -> None:
    publish_busybox(cluster.registry)
    repository = GitWorkTree(tmp_path / "app")
    repository.commit({"app.mill": DECLARED_SECRETS.replace("REG", cluster.registry)})
    source, old, new = (
        AddSourceRequest(name="keys", url=repository.url),
        "old-plain-1",
        "new-plain-2",
    )

    async def values_in_container() -> str:
        script = "echo $KEY; cat /password"
        return await run_mill(cluster, "--quiet", "exec", "vault", "--", "sh", "-c", script)

    async with cluster.client("node-2") as client, cluster.client("node-3") as other_client:

        async def push(file: bytes) -> str:
            head = repository.commit({"secrets.yaml": file})
            await client.call(SyncSource("keys"))
            return head

        async def fails_with(text: str) -> bool:
            return text in (await client.call(ShowSource("keys"))).reason

        await client.call(AddSource(source))
        await eventually(lambda: fails_with("app.mill:2:1: file `secrets.yaml` not found"))
        key = (await other_client.call(ShowSourceAgeKey("keys"))).key
        assert await run_mill(cluster, "git", "key", "keys") == f"{key}\n"
        await until_synced(client, "keys", await push(encrypt_with_sops(f"api.key: {old}", key)))
        password = (await client.call(ShowSecret("db.password"))).value
        assert await values_in_container() == f"{old}\n{password}"
        rows = [(row.name, row.file) for row in (await client.call(ListSecrets())).secrets]
        assert rows == [("api.key", "secrets.yaml"), ("db.password", "app.mill")]
        with pytest.raises(RequestRejectedError, match=r"source keys manages it in secrets\.yaml"):
            await client.call(SetSecret("api.key", SetSecretRequest("by hand")))

        changed = encrypt_with_sops(f"api.key: {new}\nunused: a", key)
        await push(re.sub(rb"unused: .*\n", b"", changed))
        await eventually(lambda: fails_with("app.mill:2:1: cannot decrypt secrets.yaml: its MAC"))
        await until_synced(client, "keys", await push(changed))
        assert await values_in_container() == f"{new}\n{password}"
        output = await run_mill(cluster, "plan", "--source", "keys")
        output += await run_mill(cluster, "git", "rollback", "keys")
        assert await values_in_container() == f"{old}\n{password}", output
        assert (await client.call(ShowSecret("api.key"))).value == old

        await client.call(RemoveSource("keys"))
        await client.call(AddSource(source))
        assert (await client.call(ShowSourceAgeKey("keys"))).key == key
        await until_synced(client, "keys", repository.head())
        assert (await client.call(ShowSecret("api.key"))).value == new
        records = [
            await client.download(call)
            for call in (ListEvents(), ListDeploys(), DownloadDeployReceipts(), ListAuditRecords())
        ]
        await client.call(RemoveSource("keys", prune=True))
    node_dirs = [cluster.dev.data_dir / name for name in cluster.dev.node_names]
    journals = [path for node in node_dirs for path in (node / "log").rglob("*") if path.is_file()]
    assert any(b"db.password" in path.read_bytes() for path in journals)
    records += [path.read_bytes() for path in (*journals, *(n / "node.log" for n in node_dirs))]
    for value in (old, new, password, "AGE-SECRET-KEY"):
        assert not any(value.encode() in record for record in (*records, output.encode())), value
