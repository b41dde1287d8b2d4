"""Refused requests leave the state unchanged."""

from __future__ import annotations

import re

import httpx
from msgspec.structs import replace

from reconciler.api.calls import alarms, backups, certificates, cluster_file, sources, web_ui
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from tests.api.cluster import ApiTestCluster, complete_deploy, upgrade_node_format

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
    await upgrade_node_format(node.ledger)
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
    await upgrade_node_format(cluster.nodes[0].ledger)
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
    await upgrade_node_format(node.ledger)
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
