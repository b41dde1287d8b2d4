"""Tests for the audit log: which actions are recorded, on which node, and for which
entry points.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from msgspec.structs import force_setattr, replace

from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client import Client
from reconciler.api.server import audit, audit_log
from reconciler.api.server.audit_log import AuditLog, AuditQuery
from reconciler.api.types.tokens import AuditRow
from reconciler.util.clock import FakeClock
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.api.helpers import PUSH_BODY, add_source, signature_headers


@pytest.fixture
async def two_nodes(tmp_path: Path) -> AsyncIterator[ApiTestCluster]:
    """Yield two nodes that each keep an audit log and cannot read the other's."""
    async with running_cluster(2, format=FORMAT) as cluster:
        for node in cluster.nodes:
            force_setattr(
                node.server.api.server_context.backend,
                "audit",
                AuditLog(tmp_path / node.name, cluster.clock),
            )
        yield cluster


async def fetch_audit_records(
    cluster: ApiTestCluster, node: int = 0, **query: str
) -> list[dict[str, Any]]:
    response = (await cluster.client(node).get("/v1/audit", params=query)).json()
    assert response["missing"].keys() == {cluster.nodes[1 - node].name}
    calls: list[dict[str, Any]] = response["calls"]
    return calls


async def test_request_is_audited_once_on_the_node_that_received_it(
    two_nodes: ApiTestCluster,
) -> None:
    created = (
        await two_nodes.client().post("/v1/tokens", json={"role": "admin", "name": "alice"})
    ).json()
    follower = two_nodes.client(1, created["token"])
    await follower.put(
        "/v1/secrets/db", json={"value": "hunter2"}, headers={"mill-reason": "it leaked%2C sorry"}
    )
    await follower.get("/v1/secrets/db")
    await follower.get("/v1/secrets")
    await follower.delete("/v1/secrets/none")
    assert [
        (record["what"], record["name"]) for record in await fetch_audit_records(two_nodes)
    ] == [("Create an API token or a join token", "alice")]
    calls = await fetch_audit_records(two_nodes, 1)
    assert [
        (record["what"], record["name"], record["status"], record["why"]) for record in calls
    ] == [
        ("Set a secret", "db", 200, "it leaked, sorry"),
        ("Read the value of a secret", "db", 200, ""),
        ("Delete an unused secret", "none", 404, ""),
    ]
    assert {
        (record["by"], record["token"], record["address"], record["node"]) for record in calls
    } == {("alice", created["id"], "127.0.0.1", "node-2")}
    assert "hunter2" not in str(calls)
    assert await fetch_audit_records(two_nodes, 1, by="bob") == []
    assert len(await fetch_audit_records(two_nodes, 1, by="alice", name="db", limit="1")) == 1


async def test_forged_forwarding_header_does_not_bypass_the_audit_log(
    two_nodes: ApiTestCluster,
) -> None:
    for value in ("", "0" * 64, "0 10.0.0.1", "é"):
        await two_nodes.client().delete(
            "/v1/secrets/none",
            headers={"mill-forwarded": "node-2", audit.CLIENT_ADDRESS_HEADER: value.encode()},
        )
    assert len(await fetch_audit_records(two_nodes)) == 4


async def test_leader_audits_request_if_follower_does_not_know_the_token_yet(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.lagging.add("node-2")
    created = (
        await two_nodes.client().post("/v1/tokens", json={"role": "admin", "name": "new"})
    ).json()
    await two_nodes.client(1, created["token"]).delete("/v1/secrets/none")
    last = (await fetch_audit_records(two_nodes))[-1]
    assert (last["by"], last["address"], last["name"]) == ("new", "127.0.0.1", "none")
    assert await fetch_audit_records(two_nodes, 1) == []


async def test_deploy_audit_record_is_found_by_service_name(two_nodes: ApiTestCluster) -> None:
    await two_nodes.client().post(
        "/v1/deploy?detach=true", content="service web", headers={"content-type": "text/plain"}
    )
    (record,) = await fetch_audit_records(two_nodes, name="web")
    assert (record["what"], record["services"]) == ("Deploy a manifest", ["web"])
    assert record["name"] == record["deploy"] != ""


async def test_exec_session_is_audited_with_its_command(two_nodes: ApiTestCluster) -> None:
    await complete_deploy(two_nodes)
    (alloc,) = two_nodes.nodes[0].state.allocations
    async with (
        Client([two_nodes.nodes[1].url], TOKENS["admin"], why="it hangs") as client,
        client.open_session(OpenExecSession(alloc, command=("ls", "-l"))),
    ):
        (record,) = await fetch_audit_records(two_nodes, 1)
    assert (record["name"], record["detail"], record["why"]) == (alloc, "ls -l", "it hangs")
    assert await fetch_audit_records(two_nodes) == []
    assert await fetch_audit_records(two_nodes, 1, name="web") == [record]


async def test_unauthenticated_request_is_audited_only_if_it_succeeds(
    two_nodes: ApiTestCluster,
) -> None:
    secret = await add_source(two_nodes.client())
    for item in ("wrong", secret):
        await two_nodes.client(token=None).post(
            "/v1/hooks/shop", content=PUSH_BODY, headers=signature_headers(item)
        )
    await two_nodes.client(token="wrong").delete("/v1/secrets/none")
    assert [
        (item["path"], item["name"], item["token"]) for item in await fetch_audit_records(two_nodes)
    ] == [("/v1/sources", "shop", "t-admin"), ("/v1/hooks/{name}", "shop", "")]


def make_audit_row(name: str) -> AuditRow:
    return AuditRow(
        at="2026-01-31T08:15:00.000Z",
        node="node-1",
        by="",
        token="t",
        address="",
        method="PUT",
        path="",
        what="",
        name=name,
        status=200,
    )


async def test_audit_query_for_a_service_matches_only_its_own_containers(tmp_path: Path) -> None:
    log = AuditLog(tmp_path, FakeClock())
    for method, path, name, status in (
        ("GET", "/v1/exec/{alloc}", "web-a1b2c3", 200),
        ("GET", "/v1/exec/{alloc}", "web-shop-a1b2c3", 200),
        ("GET", "/v1/exec/{alloc}", "web-denied", 403),
        ("GET", "/v1/exec/{alloc}", "web-shop", 403),
        ("GET", "/v1/exec/{alloc}", "web-worker", 404),
        ("DELETE", "/v1/tasks/{id}", "web-killed", 200),
        ("POST", "/v1/tasks/{id}/pause", "web-backup", 200),
        ("PUT", "/v1/secrets/{name}", "web-photos", 200),
    ):
        log.write(replace(make_audit_row(name), method=method, path=path, status=status))
    for name, expected in (
        ("web", ["web-a1b2c3", "web-denied", "web-killed"]),
        ("web-shop", ["web-shop-a1b2c3", "web-shop"]),
        ("web-a1b2c3", ["web-a1b2c3"]),
    ):
        result = await log.query(AuditQuery(100, name=name))
        assert [row.name for row in result.rows] == expected


async def test_audit_files_are_size_limited_and_survive_a_truncated_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit_log, "MAX_FILE_BYTES", 600)
    monkeypatch.setattr(audit_log, "MAX_FILES", 3)
    for number in range(30):
        if number == 29:
            with sorted(tmp_path.iterdir())[-1].open("ab") as last:
                last.write(b'{"at": "20')
        AuditLog(tmp_path, FakeClock()).write(make_audit_row(f"s-{number}"))
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 3 * 600
    names = [
        record.name
        for record in (await AuditLog(tmp_path, FakeClock()).query(AuditQuery(100))).rows
    ]
    assert 3 <= len(names) < 10
    assert names == [f"s-{number}" for number in range(30 - len(names), 30)]


async def test_audit_write_failure_is_reported_and_does_not_block_requests(
    two_nodes: ApiTestCluster, tmp_path: Path
) -> None:
    audit_dir = tmp_path / "node-1"
    audit_dir.write_text("in the way")
    response = await two_nodes.client().put("/v1/secrets/db", json={"value": "x"})
    assert response.status_code == httpx.codes.OK
    audit_log = two_nodes.nodes[0].server.api.server_context.backend.audit
    assert audit_log is not None
    assert "File exists" in audit_log.write_failure_warning
    audit_dir.unlink()
    await two_nodes.client().delete("/v1/secrets/db")
    assert audit_log.write_failure_warning == ""
    result = await audit_log.query(AuditQuery(10))
    assert [record.method for record in result.rows] == ["DELETE"]
    assert result.error.startswith("1 calls could not be recorded")


async def test_records_of_a_token_have_its_owner_and_its_id(two_nodes: ApiTestCluster) -> None:
    follower = two_nodes.client(1)
    ident = (await follower.post("/v1/tokens", json={"role": "read", "name": "ci"})).json()["id"]
    await follower.delete(f"/v1/tokens/{ident}")
    for name in ("ci", ident):
        records = (await follower.get("/v1/audit", params={"name": name})).json()["calls"]
        assert [(row["name"], row["detail"]) for row in records] == [("ci", ident), (ident, "ci")]


async def test_end_of_a_silence_has_its_own_words(two_nodes: ApiTestCluster) -> None:
    name = "route:rt:rt.example.com/"
    for duration in ("1h", "0"):
        await two_nodes.client(1).put(f"/v1/alarms/{name}/silence", json={"for": duration})
    records = await fetch_audit_records(two_nodes, 1, name=name)
    assert [row["what"] for row in records] == ["Silence an alarm", "End a silence"]
