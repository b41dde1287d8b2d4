"""Refused requests leave the state unchanged."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from msgspec.structs import force_setattr, replace

from reconciler.api.calls import alarms, backups, certificates, cluster_file, sources, web_ui
from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client import Client
from reconciler.api.client.join import fetch_cluster_ca
from reconciler.errors import MillError
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.leader.cluster_backup import create_backup
from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.rpc.messages import BackupJobReport
from reconciler.executor.rpc.peer_client import BACKUP_JOB_RPC, PeerClient
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from tests.api.cluster import CLUSTER_KEY, TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.executor.world import world
from tests.images.build import build_image, digest_of

CALLS_WITH_OUTSIDE_EFFECTS = (
    alarms.SendTestNotification,
    backups.BackUpVolume,
    backups.FinishRestore,
    backups.RestoreClusterFromFile,
    backups.RestoreClusterFromStore,
    backups.SetBackupStore,
    backups.UnsetBackupStore,
    certificates.ConfigureAcme,
    certificates.RenewCertificate,
    cluster_file.ApplyClusterFile,
    sources.AddSource,
    sources.ReleaseCommit,
    sources.ResumeSource,
    sources.SyncSource,
    web_ui.SetUiSettings,
)


async def test_drill_refuses_calls_with_outside_effects(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    await node.ledger.propose_command(c.BeginDrill())
    before = node.state
    for call in CALLS_WITH_OUTSIDE_EFFECTS:
        response = await api.request(call.route.method, re.sub(r"{\w+}", "app", call.route.path))
        assert response.status_code == 409, (call, response.text)
        assert "this cluster is a drill" in response.text
    assert replace(node.state, index=before.index) == before


async def test_forge_token_is_not_removed_while_a_gate_reads_checks(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.put("/v1/secrets/token", json={"value": "t0ken"})
    forge = {"secret_ref": "token", "kind": "gitea"}
    source = {"name": "app", "url": "https://git.test/team/app.git", "forge": forge}
    await api.post("/v1/sources", json=source)
    assert (await api.put("/v1/sources/app/gates", json={"checks": ["test"]})).is_success
    before = cluster.nodes[0].state.sources
    response = await api.put("/v1/sources/app", json={"forge": {"secret_ref": ""}})
    assert "its release gate reads checks" in response.json()["detail"]
    assert cluster.nodes[0].state.sources == before


async def test_invalid_revision_commit_or_number_of_replicas_starts_no_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.post("/v1/sources", json={"name": "app", "url": "https://git.test/team/app.git"})
    deploy = await complete_deploy(cluster)
    for path, body, reason in (
        ("services/web/rollback", {"to": 0}, "invalid revision 0"),
        ("services/web/scale", {"replicas": -1}, "invalid number of replicas"),
        ("sources/app/rollback", {"to": "xyz"}, "is not a commit ID"),
    ):
        assert reason in (await api.post(f"/v1/{path}", json=body)).json()["detail"]
    assert list(cluster.nodes[0].state.deploys) == [deploy]


async def test_request_that_does_not_apply_to_its_source_is_refused(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    source = Source(name="app", url="https://git.test/team/app.git", branch="main")
    for command in (
        c.PutSource(source),
        c.SetPreviews("app", PreviewSettings(host="p.test")),
        make_commit_preview_command(source, "a" * 40),
    ):
        await node.ledger.propose_command(command)
    before = node.state
    for method, path, body, reason in (
        ("GET", "app/commits/main", None, "expected 4 to 64 hexadecimal digits"),
        ("GET", "app/checks", None, "source app has no forge token"),
        ("POST", "app/allow", None, "no pull request or branch was given"),
        ("PUT", "app-aaaaaaa/previews", {"host": "*.q.test"}, "it is a preview itself"),
    ):
        response = await api.request(method, f"/v1/sources/{path}", json=body)
        assert response.is_client_error, response.text
        assert reason in response.json()["detail"]
    assert replace(node.state, index=before.index) == before


async def test_repeated_request_creates_no_second_token(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    api.headers["idempotency-key"] = "run-42"
    token = (await api.post("/v1/tokens", json={"role": "read"})).json()["token"]
    before = cluster.nodes[0].state.tokens
    response = await api.post("/v1/tokens", json={"role": "read"})
    assert "already created a token" in response.json()["detail"]
    assert token not in response.text
    assert cluster.nodes[0].state.tokens == before


async def test_rebuild_needs_the_password_and_an_intact_backup_and_a_drill_stays_a_drill(
    cluster: ApiTestCluster, empty_cluster: ApiTestCluster, tmp_path: Path
) -> None:
    node = empty_cluster.nodes[0]
    api = empty_cluster.client()
    request = {"location": str(tmp_path / "store"), "password": "a long password", "drill": True}
    backup = create_backup(cluster.nodes[0].state, CLUSTER_KEY, "a long password", os.urandom)
    reports = [
        BackupJobReport(done=True, error="cannot open it", problem_type="wrong-password"),
        BackupJobReport(done=True, data=backup[:-1]),
        BackupJobReport(done=True, data=backup, snapshot="abcd1234"),
    ]

    async def read_store(_request: object) -> AsyncIterator[BackupJobReport]:
        yield reports.pop(0)

    async def assert_refused(reason: str, **changes: object) -> None:
        before = node.state
        response = await api.post("/v1/rebuild", json=request | changes)
        assert reason in response.json()["detail"]
        assert replace(node.state, index=before.index) == before

    async with world(tmp_path, 1) as w:
        await w.nodes["node-1"].restart_as_faulty_peer({BACKUP_JOB_RPC: read_store})
        node.ledger._replica.term = w.ledger.raft_term  # the agent refuses an older term
        jobs = BackupJobClient(PeerClient(w.ledger, w.nodes["node-1"].credentials))
        operations = BackupOperations(node.ledger, jobs, "node-1", CLUSTER_KEY, os.urandom, str)
        force_setattr(node.server.api.server_context.backend, "backups", lambda: operations)
        await assert_refused("the backup password is empty", password="")
        await assert_refused("wrong password", password="another password")
        await assert_refused("cannot read the backup store")
        response = await api.post("/v1/rebuild", json=request)
        assert response.is_success, response.text
        await assert_refused("wrong password", password="another password")
        await assert_refused("it is a drill", drill=False)


async def test_joining_machine_refuses_the_ca_of_another_cluster() -> None:
    async with running_cluster(tls=True) as cluster:
        with pytest.raises(MillError, match="does not match the token"):
            await fetch_cluster_ca(f"127.0.0.1:{cluster.nodes[0].port}", "0" * 64, print)


@pytest.fixture
async def registry(cluster: ApiTestCluster, tmp_path: Path) -> httpx.AsyncClient:
    """Return a client of an empty image registry that has no containerd."""
    node = cluster.nodes[0]
    containerd = ContainerdClient(tmp_path / "none", "mill", runc_root=tmp_path)
    store = PushedImageStore(containerd, DiskSpaceGuard("node-1", tmp_path))
    images = ClusterImageRegistry("node-1", store, node.ledger, None)
    force_setattr(node.server.api.server_context.backend, "images", images)
    return cluster.client()


async def test_invalid_registry_request_stores_no_image(
    cluster: ApiTestCluster, registry: httpx.AsyncClient
) -> None:
    image = build_image([], {"Cmd": ["/x"]})
    registry.headers["content-type"] = image.media_type
    for method, path, body, reason in (
        ("PUT", f"web/manifests/{digest_of(b'other')}", image.manifest, "manifest has digest"),
        ("PUT", "web/manifests/-v1", image.manifest, "neither a tag nor a digest"),
        ("PUT", "web/manifests/v1", bytes((4 << 20) + 1), "exceeds the limit of 4 MiB"),
        ("PUT", "Web/manifests/v1", image.manifest, "invalid repository name"),
        ("DELETE", "web/manifests/v1", b"", "image web:v1 not found"),
        ("GET", "web/blobs/v1", b"", "DIGEST_INVALID"),
        ("GET", "web/referrers/v1", b"", "DIGEST_INVALID"),
        ("GET", "web", b"", "path /v2/web not found"),
    ):
        response = await registry.request(method, f"/v2/{path}", content=body)
        assert response.is_client_error, response.text
        assert reason in response.text
    assert not cluster.nodes[0].state.images


async def test_repeated_wrong_registry_passwords_are_limited(registry: httpx.AsyncClient) -> None:
    responses = [await registry.get("/v2/", auth=("ada", "outdated")) for _ in range(31)]
    assert [response.status_code for response in responses[:30]] == [401] * 30
    assert "too many" in responses[30].text
    assert (await registry.get("/v2/")).is_success


async def test_malformed_deploy_request_starts_no_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    multipart = "multipart/form-data; boundary=b"
    part = "--b\r\nContent-Disposition: form-data; name=%s\r\n\r\nservice web\r\n"
    files = [part % f"file; filename={number}.mill" for number in range(1000)]
    for query, content_type, body, reason in (
        ("var=a=1&" * 1001, "text/plain", "service web", "has 1001 variables"),
        ("", multipart, "--b\r\nA: b\r\n\r\nservice web\r\n--b--", "cannot parse the multipart"),
        ("", multipart, "".join(files) + part % "last.mill" + "--b--", "has 1001 manifest files"),
    ):
        response = await api.post(
            f"/v1/deploy?{query}detach=true", content=body, headers={"content-type": content_type}
        )
        assert reason in response.json()["detail"]
    headers = {"content-type": "text/plain", "mill-checkout": "main"}
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=headers)
    assert "invalid header mill-checkout" in response.json()["detail"]
    response = await api.post("/v1/tokens", content="role: read", headers=headers)
    assert "unsupported content type" in response.json()["detail"]
    assert not cluster.nodes[0].state.deploys


async def test_attach_is_refused_if_the_container_has_no_terminal(cluster: ApiTestCluster) -> None:
    node = cluster.nodes[0]
    await complete_deploy(cluster)
    (alloc,) = node.state.allocations
    async with Client([node.url], TOKENS["admin"]) as client:
        with pytest.raises(MillError, match="started without a terminal"):
            await client.open_session(OpenExecSession(alloc, attach=True)).__aenter__()
    assert not cluster.exec_peers.requests
