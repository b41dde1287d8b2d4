"""Tests for the JSON returned by the status, service, node and route endpoints."""

from __future__ import annotations

import httpx
import pytest
from cryptography import x509

from reconciler.api.server.views.routes import build_listen_port_rows, build_route_rows
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision, Service
from reconciler.language.spec import ListenPortSpec, Route
from tests.api.cluster import ApiTestCluster, complete_deploy, make_service_spec
from tests.edge.hosts import FakePublicCa

TEXT_HEADERS = {"content-type": "text/plain"}
DIGEST = "sha256:" + "a" * 64


async def test_service_row_has_the_documented_fields(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    alloc = next(cluster.nodes[0].state.active_allocs_of_service("web"))
    body = (await api.get("/v1/services")).json()
    row = {
        "name": "web",
        "image": "registry.test/web:v1",
        "digest": DIGEST,
        "revision": 1,
        "replicas": {"desired": 1, "healthy": 1},
        "owner": "manual",
        "diverged": False,
        "allocations": [
            {
                "id": alloc.id,
                "node": "node-1",
                "status": "healthy",
                "address": "10.77.1.2:3000",
                "cpu": 0.25,
                "cpu_is_default": True,
                "memory": 256_000_000,
                "started_at": "2023-11-14T22:13:20.000Z",
                "restarts": 0,
                "revision": 1,
                "reason": "",
            }
        ],
    }
    assert body == {"index": cluster.nodes[0].state.index, "services": [row]}
    detail = (await api.get("/v1/services/web")).json()
    revisions = [
        {
            "number": 1,
            "image": "registry.test/web:v1",
            "digest": DIGEST,
            "deploy": alloc.deploy,
            "replicas": 1,
            "at": "2023-11-14T22:13:20.000Z",
        }
    ]
    assert detail == {
        **row,
        "index": body["index"],
        "revisions": revisions,
        "ended": [],
        "port": 3000,
        "strategy": "auto",
        "extra_replicas": 30,
    }
    assert (await api.get("/v1/services/nope")).status_code == 404


async def test_service_is_listed_during_its_first_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    await cluster.nodes[0].deploys.schedule(response.json()["id"])
    row = (await api.get("/v1/services")).json()["services"][0]
    assert (row["revision"], row["image"]) == (0, "registry.test/web:v1")
    assert row["replicas"] == {"desired": 1, "healthy": 0}
    assert row["allocations"][0]["status"] == "pending"
    assert row["allocations"][0]["started_at"] is None


async def test_old_and_new_allocations_of_an_update_are_both_listed(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    response = await api.post("/v1/deploy?detach=true", content="service web", headers=TEXT_HEADERS)
    await cluster.nodes[0].deploys.schedule(response.json()["id"])
    row = (await api.get("/v1/services")).json()["services"][0]
    assert sorted(a["revision"] for a in row["allocations"]) == [1, 2]
    assert row["replicas"] == {"desired": 1, "healthy": 1}
    new = next(a["id"] for a in row["allocations"] if a["revision"] == 2)
    for was, status in (("pending", "starting"), ("starting", "running"), ("running", "healthy")):
        await cluster.nodes[0].ledger.propose_command(
            c.SetAllocStatus(alloc=new, status=status, was=was)
        )
    row = (await api.get("/v1/services")).json()["services"][0]
    # Until the deploy commits, only the live revision counts, so it never shows 2 of 1 healthy.
    assert row["replicas"] == {"desired": 1, "healthy": 1}


async def test_terminated_allocations_are_listed_with_their_reason(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    alloc = next(cluster.nodes[0].state.active_allocs_of_service("web"))
    await cluster.nodes[0].ledger.propose_command(
        c.SetAllocStatus(
            alloc=alloc.id, status="failed", was="healthy", reason="killed: out of memory"
        )
    )
    detail = (await api.get("/v1/services/web")).json()
    assert detail["allocations"] == []
    assert [(a["id"], a["status"], a["reason"]) for a in detail["ended"]] == [
        (alloc.id, "failed", "killed: out of memory")
    ]


async def test_node_row_has_the_documented_fields(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster)
    node = cluster.nodes[0]
    assert (await api.get("/v1/nodes")).json() == {
        "index": node.state.index,
        "nodes": [
            {
                "id": "node-1",
                "name": "node-1",
                "status": "ready",
                "voter": True,
                "leader": True,
                "address": f"127.0.0.1:{node.port}",
                "cpu": {"total": 4.0, "used": 0.25, "guaranteed": 0.0},
                "memory": {"total": 8_000_000_000, "used": 256_000_000},
                "allocations": 1,
                "last_seen": "2023-11-14T22:13:20.500Z",
                "version": "0.1.0",
            }
        ],
    }


async def test_unwritable_raft_log_is_a_warning_on_the_leader_and_the_affected_node(
    two_nodes: ApiTestCluster,
) -> None:
    reason = "No space left on device (/var/lib/mill/log)"
    warning = f"node-2: cannot write its Raft log: {reason}"
    leader, follower = two_nodes.nodes
    leader.health.log_errors["node-2"] = follower.health.log_errors["node-2"] = reason
    for path in ("/v1/status", "/v1/nodes"):
        assert warning in (await two_nodes.client().get(path)).json()["warnings"]
        stale = (await two_nodes.client(1).get(path, params={"stale": "ok"})).json()
        assert stale["stale"] is True
        assert warning in stale["warnings"]
    leader.health.log_errors.clear()
    assert "warnings" not in (await two_nodes.client().get("/v1/nodes")).json()


async def test_machine_faults_are_warnings_prefixed_with_the_node_name(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.nodes[0].health.faults["node-2"] = ("containerd is down", "and something else")
    for path in ("/v1/status", "/v1/nodes"):
        warnings = (await two_nodes.client().get(path)).json()["warnings"]
        assert warnings[:2] == ["node-2: containerd is down", "node-2: and something else"]


async def test_503_from_node_with_unwritable_raft_log_names_the_directory(
    two_nodes: ApiTestCluster,
) -> None:
    two_nodes.log.leader = None
    two_nodes.nodes[1].health.log_errors["node-2"] = "No space left on device (/var/lib/mill/log)"
    rejected = await two_nodes.client(1).get("/v1/status")
    assert rejected.status_code == 503
    assert "(/var/lib/mill/log)" in rejected.text


async def test_status_shows_the_running_deploy_and_active_alarms(two_nodes: ApiTestCluster) -> None:
    api = two_nodes.client()
    await complete_deploy(two_nodes)
    healthy_status = (await api.get("/v1/status")).json()
    assert (healthy_status["deploy"], healthy_status["warnings"], healthy_status["leader"]) == (
        None,
        [],
        "node-1",
    )
    assert (healthy_status["cluster"], healthy_status["term"], healthy_status["node"]) == (
        "mill-test",
        1,
        "node-1",
    )
    alloc = next(two_nodes.nodes[0].state.active_allocs_of_service("web"))
    two_nodes.nodes[0].health.edge_errors["node-2"] = "route refused"
    await two_nodes.nodes[0].ledger.propose_command(
        c.SetNodeStatus("node-2", "down", "silent for 15 s")
    )
    await two_nodes.nodes[0].ledger.propose_command(
        c.SetAllocStatus(alloc=alloc.id, status="running", was="healthy", reason="503")
    )
    deploy_id = (
        await api.post("/v1/deploy?detach=true", content="service api", headers=TEXT_HEADERS)
    ).json()["id"]
    status = (await api.get("/v1/status")).json()
    assert status["deploy"]["id"] == deploy_id
    assert status["warnings"] == [
        "node-2 is down since 2023-11-14T22:13:20.000Z",
        "the edge of node-2 cannot apply the routes: route refused",
        "web: 0 of 1 replicas healthy: 503",
    ]
    alarms = (await api.get("/v1/alarms")).json()["alarms"]
    assert [(row["id"], row["severity"]) for row in alarms] == [
        ("service:web", "now"),
        ("node:node-2", "failed"),
        ("edge:node-2", "failed"),
    ]
    assert alarms[1] == {
        "headline": "node-2 is down.",
        "priority": "failure",
        "id": "node:node-2",
        "kind": "node",
        "subject": "node-2",
        "cause": "",
        "who": "",
        "severity": "failed",
        "since": "2023-11-14T22:13:20.000Z",
        "what": "node-2 is down",
        "hint": "start the node; if it is permanently lost, remove it",
        "line": "mill remove node-2",
    }
    assert [node["name"] for node in status["nodes"]] == ["node-1", "node-2"]
    assert [service["name"] for service in status["services"]] == ["api", "web"]


async def test_routes_are_listed_with_url_and_address(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    node.deploys.routes["web"] = tuple(
        Route(host="app.example.com", path=path) for path in ("/", "/api")
    )
    await complete_deploy(cluster, "service web\nservice quiet")
    rows = [
        {
            "host": "app.example.com",
            "path": path,
            "service": "web",
            "url": f"http://app.example.com:4404{path}",
            "address": f"http://127.0.0.1:4404{path}",
        }
        for path in ("/", "/api")
    ]
    assert (await api.get("/v1/routes")).json() == {"index": node.state.index, "routes": rows}
    assert (await api.get("/v1/services/web")).json()["routes"] == rows
    assert "routes" not in (await api.get("/v1/services/quiet")).json()


async def test_route_with_custom_certificate_shows_its_name_and_expiry(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    app = FakePublicCa().issue("app.example.com")
    for name, value in (("app.crt", app.chain), ("app.key", app.key)):
        assert (await api.put(f"/v1/secrets/{name}", json={"value": value})).status_code == 200
    cluster.nodes[0].deploys.routes["web"] = (Route(host="app.example.com", tls_secret="app"),)
    await complete_deploy(cluster)
    (row,) = (await api.get("/v1/routes")).json()["routes"]
    assert (row["url"], row["certificate"]) == ("https://app.example.com:4405/", "app")
    expires_at = x509.load_pem_x509_certificate(app.cert.encode()).not_valid_after_utc
    assert row["certificate_ends"] == expires_at.strftime("%Y-%m-%dT%H:%M:%S.000Z")
    # The fake clock is set to 2023.
    warnings = (await api.get("/v1/status")).json()["warnings"]
    assert any("certificate app is not valid yet" in warning for warning in warnings)
    rejected = await api.delete("/v1/secrets/app.key")
    assert (rejected.status_code, "used by web" in rejected.text) == (409, True)


def test_raw_ports_are_listed_with_their_address() -> None:
    service = make_service_spec(
        "git",
        listens=(
            ListenPortSpec(protocol="tcp", port=2222, to=22),
            ListenPortSpec(protocol="udp", port=53),
        ),
    )
    state = State(
        specs={"h": service},
        services={
            "git": Service(
                name="git",
                vip="10.97.0.1",
                live=1,
                revisions=(Revision(number=1, spec_hash="h", digest=DIGEST),),
            )
        },
    )
    rows = [
        (row.protocol, row.port, row.to, row.address)
        for row in build_listen_port_rows(state, "10.0.0.1")
    ]
    assert rows == [("udp", 53, 3000, "10.0.0.1:53"), ("tcp", 2222, 22, "10.0.0.1:2222")]


def test_route_address_omits_port_80() -> None:
    service = make_service_spec("web", routes=(Route(host="*", path="/"),))
    state = State(
        specs={"h": service},
        services={
            "web": Service(
                name="web",
                vip="10.97.0.1",
                live=1,
                revisions=(Revision(number=1, spec_hash="h", digest=DIGEST),),
            )
        },
    )
    (row,) = build_route_rows(state, "10.0.0.1:80")
    assert (row.url, row.address) == ("http://*/", "http://10.0.0.1/")


async def test_removing_a_service_starts_a_deploy(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await complete_deploy(cluster, "service web\nservice api")
    response = await api.delete(
        "/v1/services/web?also=api&detach=true", headers={"idempotency-key": "k"}
    )
    assert (response.status_code, response.json()["id"]) == (202, response.headers["mill-deploy"])
    (request,) = cluster.nodes[0].deploys.service_requests
    assert request[:2] == ("remove", ("api", "web"))
    assert (await api.delete("/v1/services/nosuch")).status_code == 404


async def test_row_that_cannot_be_built_is_left_out_and_named_by_an_alarm(
    cluster: ApiTestCluster, api: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await complete_deploy(cluster)

    def fail(*_: object) -> None:
        raise ZeroDivisionError

    paths = ("/v1/status", "/v1/services", "/v1/metrics")
    with monkeypatch.context() as patch:
        patch.setattr("reconciler.api.server.views.services.build_allocation_row", fail)
        assert [(await api.get(path)).status_code for path in paths] == [200] * 3
        status = (await api.get("/v1/status")).json()
    assert (status["services"], len(status["nodes"])) == ([], len(cluster.nodes))
    assert any("cannot process service web" in text for text in status["warnings"])
    for path in paths:
        await api.get(path)
    assert "internal" not in (await api.get("/v1/alarms")).text
