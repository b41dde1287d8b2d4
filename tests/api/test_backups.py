"""Backup and restore over HTTP, from one cluster to another."""

from __future__ import annotations

from urllib.parse import quote

import httpx
import pytest
from msgspec.structs import replace

from reconciler.api.calls.backups import DownloadClusterBackup, RestoreClusterFromFile
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy

pytestmark = pytest.mark.stored_data

PASSPHRASE = "grüße aus der tiefe"
PASSPHRASE_HEADERS = {"mill-passphrase": quote(PASSPHRASE)}


async def populate_cluster(cluster: ApiTestCluster, api: httpx.AsyncClient) -> None:
    await api.put("/v1/secrets/db", json={"value": "hunter2"})
    await complete_deploy(cluster, "service web db\nservice api")
    await complete_deploy(cluster, "service web db")
    source = {"name": "repo", "url": "https://forge.test/repo.git", "secret_ref": "db"}
    assert (await api.post("/v1/sources", json=source)).status_code == 201


async def test_backup_restores_into_another_cluster(
    cluster: ApiTestCluster, api: httpx.AsyncClient, empty_cluster: ApiTestCluster
) -> None:
    await populate_cluster(cluster, api)
    before = cluster.nodes[0].state
    backup = await api.get("/v1/backup", headers=PASSPHRASE_HEADERS)
    assert backup.status_code == 200
    assert backup.headers["content-type"] == "application/octet-stream"
    assert f"mill-test-{before.index}" in backup.headers["content-disposition"]
    other = empty_cluster.client()
    response = await other.post("/v1/restore", content=backup.content, headers=PASSPHRASE_HEADERS)
    after = empty_cluster.nodes[0].state
    assert response.json() == {
        "index": after.index,
        "cluster": "mill-test",
        "backup_index": before.index,
        "taken_at": "2023-11-14T22:13:20.000Z",
        "services": ["api", "web"],
        "secrets": ["db", "git.repo.webhook"],
        "sources": ["repo"],
        "warnings": [],
        "images_of": [],
    }
    assert (await other.get("/v1/secrets/db")).json()["value"] == "hunter2"
    (source,) = (await other.get("/v1/sources")).json()["sources"]
    assert (source["status"], source["reason"]) == ("suspended", "restored from a backup")
    assert after.specs == before.specs
    for name, service in before.services.items():
        revisions = tuple(replace(r, deploy="") for r in service.revisions)
        assert after.services[name] == replace(service, revisions=revisions)
    assert after.tokens == empty_cluster.nodes[0].state.tokens
    assert after.allocations == {}
    kinds = [e["data"].get("kind") for e in (await other.get("/v1/events")).json()["events"]]
    assert kinds[-1] == "cluster_restored"


async def test_restore_into_non_empty_cluster_is_409_and_names_its_services(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await populate_cluster(cluster, api)
    data = (await api.get("/v1/backup", headers=PASSPHRASE_HEADERS)).content
    response = await api.post("/v1/restore", content=data, headers=PASSPHRASE_HEADERS)
    assert response.status_code == 409
    assert "service api" in response.json()["detail"]


async def test_backup_and_restore_reject_bad_passphrase_or_damaged_data(
    cluster: ApiTestCluster, api: httpx.AsyncClient, empty_cluster: ApiTestCluster
) -> None:
    await populate_cluster(cluster, api)
    for headers in ({}, {"mill-passphrase": "short"}, {"mill-passphrase": "%ff%fe" * 8}):
        response = await api.get("/v1/backup", headers=headers)
        assert response.status_code == 422
        assert "passphrase" in response.json()["detail"].lower()
    data = (await api.get("/v1/backup", headers=PASSPHRASE_HEADERS)).content
    other = empty_cluster.client()
    for content, headers, expected_detail in (
        (data, {"mill-passphrase": "another passphrase"}, "wrong passphrase"),
        (data, {}, "wrong passphrase"),
        (data[:-1], PASSPHRASE_HEADERS, "damaged"),
        (b"manifest", PASSPHRASE_HEADERS, "not a cluster backup"),
        (b"", PASSPHRASE_HEADERS, "not a cluster backup"),
    ):
        response = await other.post("/v1/restore", content=content, headers=headers)
        assert response.status_code == 422
        assert expected_detail in response.json()["detail"]
    assert empty_cluster.nodes[0].state.services == {}


async def test_backup_and_restore_require_admin_role(cluster: ApiTestCluster) -> None:
    for role in ("read", "deploy"):
        cluster.add_token(role)
        api = cluster.client(token=role)
        assert (await api.get("/v1/backup", headers=PASSPHRASE_HEADERS)).status_code == 403
        assert (await api.post("/v1/restore", headers=PASSPHRASE_HEADERS)).status_code == 403


async def test_backup_taken_through_a_follower_can_be_restored(
    two_nodes: ApiTestCluster, empty_cluster: ApiTestCluster
) -> None:
    await populate_cluster(two_nodes, two_nodes.client())
    backup = await two_nodes.client(node=1).get("/v1/backup", headers=PASSPHRASE_HEADERS)
    assert backup.status_code == 200
    index = await empty_cluster.client().post(
        "/v1/restore", content=backup.content, headers=PASSPHRASE_HEADERS
    )
    assert index.status_code == 200


async def test_only_restore_accepts_a_body_over_the_default_limit(
    two_nodes: ApiTestCluster,
) -> None:
    follower, large = two_nodes.client(node=1), b"x" * (3 << 20)
    response = await follower.post("/v1/restore", content=large, headers=PASSPHRASE_HEADERS)
    assert response.status_code == 422
    assert "not a cluster backup" in response.json()["detail"]
    assert (await follower.post("/v1/deploy", content=large)).status_code == 413


async def test_backup_without_quorum_requires_stale_ok(two_nodes: ApiTestCluster) -> None:
    await populate_cluster(two_nodes, two_nodes.client())
    two_nodes.log.has_quorum = False
    api = two_nodes.client(node=1)
    assert (await api.get("/v1/backup", headers=PASSPHRASE_HEADERS)).status_code == 503
    assert (await api.get("/v1/backup?stale=ok", headers=PASSPHRASE_HEADERS)).status_code == 200


async def test_client_creates_and_restores_a_backup(
    cluster: ApiTestCluster, api: httpx.AsyncClient, empty_cluster: ApiTestCluster
) -> None:
    await populate_cluster(cluster, api)
    async with Client([cluster.nodes[0].url], TOKENS["admin"]) as client:
        data = await client.download(DownloadClusterBackup(PASSPHRASE))
        index = cluster.nodes[0].state.index
        assert (await client.call(ShowStatus(at=index))).index == index
        with pytest.raises(RequestRejectedError, match="an empty cluster"):
            await client.call(RestoreClusterFromFile(data, PASSPHRASE))
    async with Client([empty_cluster.nodes[0].url], TOKENS["admin"]) as client:
        assert (await client.call(RestoreClusterFromFile(data, PASSPHRASE))).services == (
            "api",
            "web",
        )


async def test_container_that_a_backup_has_paused_is_shown_as_paused(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster, "service api")
    paused = min(cluster.nodes[0].state.allocations)
    cluster.nodes[0].health.paused = (paused,)
    rows = (await api.get("/v1/services/api")).json()["allocations"]
    assert [(row["id"], row["status"]) for row in rows if row.get("paused")] == [
        (paused, "healthy")
    ]
