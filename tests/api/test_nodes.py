"""Tests for draining, undraining, removing and joining nodes through the API."""

from __future__ import annotations

import asyncio
import hashlib
import json
import ssl

import httpx
import pytest
from cryptography import x509
from msgspec.structs import force_setattr

from reconciler.api.calls.nodes import DrainNode, RemoveNode, UndrainNode
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.sse import SseMessage
from reconciler.api.token_formats import JoinToken, parse_join_token
from reconciler.errors import Unavailable
from reconciler.fsm import commands as c
from reconciler.pki.certificates import create_key_and_csr
from reconciler.versioned_structs import FORMAT, OLDEST_PEER_FORMAT, copy_shared_fields
from tests.api.cluster import (
    TOKENS,
    WAIT_TIMEOUT_S,
    ApiTestCluster,
    complete_deploy,
    iter_events,
    running_cluster,
)
from tests.api.helpers import move_allocation


def event_data(message: SseMessage) -> dict[str, object]:
    payload: dict[str, object] = json.loads(message.data)
    return payload


# -- draining --------------------------------------------------------------------------------


@pytest.mark.parametrize("node_index", [0, 1])
async def test_drain_streams_progress_until_the_node_is_empty(
    two_nodes: ApiTestCluster, node_index: int
) -> None:
    await complete_deploy(two_nodes)
    (alloc,) = two_nodes.nodes[0].state.allocations
    request = two_nodes.client(node_index).stream("POST", "/v1/nodes/node-1/drain?timeout=5m")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        assert response.status_code == 200
        assert response.headers["content-type"] == "text/event-stream"
        stream = iter_events(response)
        first = await anext(stream)
        assert (first.event, event_data(first)) == (
            "progress",
            {"phase": "draining", "node": "node-1", "left": 1},
        )
        rows = (await two_nodes.client().get("/v1/nodes")).json()["nodes"]
        assert [row["status"] for row in rows] == ["draining", "ready"]
        await move_allocation(two_nodes, alloc, "node-2")
        two_nodes.log.leader = "node-2"  # the executor also transfers leadership off a drained node
        messages = [message async for message in stream]
    assert [message.event for message in messages][-1] == "done"
    phases = [event_data(message).get("phase") for message in messages[:-1]]
    assert {"moving", "moved"} <= set(phases)
    end = event_data(messages[-1])
    assert end["success"] is True
    assert "phase" not in end
    assert isinstance(end["elapsed"], float)


async def test_drain_that_times_out_fails_and_the_node_stays_draining(
    two_nodes: ApiTestCluster,
) -> None:
    await complete_deploy(two_nodes)
    request = two_nodes.client().stream("POST", "/v1/nodes/node-1/drain")
    async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
        stream = iter_events(response)
        await anext(stream)
        two_nodes.clock.advance(600)
        messages = [event_data(message) async for message in stream]
    assert messages[-1]["success"] is False
    assert messages[-1]["left"] == 1
    assert two_nodes.nodes[0].state.nodes["node-1"].status == "draining"


async def test_undrain_makes_a_draining_node_ready(two_nodes: ApiTestCluster) -> None:
    client = two_nodes.client(1)
    assert (await client.post("/v1/nodes/node-2/undrain")).status_code == 409
    await two_nodes.nodes[0].ledger.propose_command(c.DrainNode("node-2"))
    response = (await client.post("/v1/nodes/node-2/undrain")).json()
    assert (response["name"], response["status"], response["voter"]) == ("node-2", "ready", True)
    assert response["index"] == two_nodes.nodes[0].state.index


async def test_removing_node_with_allocations_is_409_and_names_them(
    two_nodes: ApiTestCluster,
) -> None:
    await complete_deploy(two_nodes)
    (alloc,) = two_nodes.nodes[0].state.allocations
    rejected = await two_nodes.client().delete("/v1/nodes/node-1")
    assert rejected.status_code == 409
    assert alloc in rejected.json()["detail"]
    assert "mill drain node-1" in rejected.json()["hint"]
    removed = await two_nodes.client().delete("/v1/nodes/node-2")
    assert (removed.status_code, removed.json()["name"]) == (200, "node-2")
    rows = (await two_nodes.client().get("/v1/nodes")).json()["nodes"]
    assert [row["id"] for row in rows] == ["node-1"]


async def test_encryption_between_machines_can_be_enabled_and_disabled(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    assert (await api.post("/v1/encryption")).status_code == 409  # all are on one machine
    assert "encryption" not in (await api.get("/v1/status")).json()
    await cluster.nodes[0].ledger.propose_command(
        c.RegisterNode(
            name="node-3",
            number=3,
            api="10.0.0.3:4400",
            agent="10.0.0.3:4402",
            cpu_milli=1000,
            memory_bytes=1 << 30,
            format=FORMAT,
        )
    )
    enabling = (await api.post("/v1/encryption")).json()
    expected = {"encrypted": False, "generation": 0, "next_generation": 1}
    assert expected.items() <= enabling.items()
    assert (await api.get("/v1/status")).json()["encryption"] == expected
    assert "already" in (await api.post("/v1/encryption")).json()["detail"]
    disabling = (await api.post("/v1/encryption?off=true")).json()
    assert (disabling["encrypted"], disabling["next_generation"]) == (False, 0)


async def test_unencrypted_cluster_warns_once_all_nodes_are_upgraded(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    async def register_and_get_warnings(name: str, number: int, format_: int) -> list[str]:
        await cluster.nodes[0].ledger.propose_command(
            c.RegisterNode(
                name=name,
                number=number,
                api=f"10.0.0.{number}:4400",
                agent=f"10.0.0.{number}:4402",
                cpu_milli=1000,
                memory_bytes=1 << 30,
                format=format_,
            )
        )
        response = (await api.get("/v1/status")).json()
        return [text.partition(":")[0] for text in response["warnings"]]

    unencrypted_warning = "container traffic between nodes is not encrypted"
    assert (
        await register_and_get_warnings("node-1", 1, FORMAT) == []
    )  # a single node has no traffic to other nodes
    assert await register_and_get_warnings("node-2", 2, 1) == ["node-2 gets no work"]
    assert await register_and_get_warnings("node-2", 2, FORMAT) == [unencrypted_warning]
    await api.post("/v1/encryption")
    assert await register_and_get_warnings("node-2", 2, FORMAT) == []


async def test_unknown_node_is_404_before_the_stream_starts(api: httpx.AsyncClient) -> None:
    for method, path in (
        ("POST", "/v1/nodes/x/drain"),
        ("POST", "/v1/nodes/x/undrain"),
        ("DELETE", "/v1/nodes/x"),
    ):
        response = await api.request(method, path)
        assert (response.status_code, response.json()["detail"]) == (404, "node x not found")


async def test_drain_with_invalid_timeout_is_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    response = await api.post("/v1/nodes/node-1/drain?timeout=long")
    assert response.status_code == 422
    assert not cluster.nodes[0].state.nodes["node-1"].draining


async def test_node_and_join_endpoints_are_503_without_their_backend(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    backend = cluster.nodes[0].server.api.server_context.backend
    force_setattr(backend, "nodes", None)
    force_setattr(backend, "joining", None)
    for method, path in (
        ("POST", "/v1/nodes/node-1/drain"),
        ("DELETE", "/v1/nodes/node-1"),
        ("GET", "/v1/join/ca"),
    ):
        response = await api.request(method, path)
        assert response.status_code == 503
        assert response.json()["hint"]
    response = await api.post("/v1/tokens", json={"join": True})
    assert response.status_code == 503


async def test_node_list_shows_raft_voter_status(two_nodes: ApiTestCluster) -> None:
    two_nodes.nodes[0].health.learners.add("node-2")
    rows = (await two_nodes.client().get("/v1/nodes")).json()["nodes"]
    assert [row["voter"] for row in rows] == [True, False]


async def test_client_resumes_drain_on_another_node_if_the_stream_breaks(
    two_nodes: ApiTestCluster,
) -> None:
    """The streaming node stops mid-drain, and the client continues on the other node."""
    await complete_deploy(two_nodes)
    (alloc,) = two_nodes.nodes[0].state.allocations
    addresses = [f"127.0.0.1:{node.port}" for node in two_nodes.nodes]
    phases = []
    async with asyncio.timeout(WAIT_TIMEOUT_S), Client(addresses, TOKENS["admin"]) as client:
        async for step in client.follow_job(DrainNode("node-1", timeout="5m")):
            if not phases:
                assert step.left == 1
                await move_allocation(two_nodes, alloc, "node-2")
                two_nodes.log.leader = "node-2"
                await two_nodes.nodes[0].server.stop()
            phases.append(step.phase)
    assert phases[0] == "draining"
    assert phases[-1] == "done"


async def test_client_undrain_and_remove_node_report_results_and_errors(
    two_nodes: ApiTestCluster,
) -> None:
    async with Client([f"127.0.0.1:{two_nodes.nodes[1].port}"], TOKENS["admin"]) as client:
        with pytest.raises(RequestRejectedError, match="not draining"):
            await client.call(UndrainNode("node-2"))
        assert (await client.call(RemoveNode("node-2"))).name == "node-2"
        with pytest.raises(RequestRejectedError, match="last node"):
            await client.call(RemoveNode("node-1"))


# -- joining ---------------------------------------------------------------------------------


async def create_join_token(cluster: ApiTestCluster, **body: object) -> JoinToken:
    await cluster.bootstrap_ca()
    response = await cluster.client().post("/v1/tokens", json={"join": True, **body})
    return parse_join_token(response.json()["token"])


def create_joining_client(
    cluster: ApiTestCluster, node: int = 0, data_format: int = FORMAT
) -> httpx.AsyncClient:
    client = cluster.client(node, token=None)
    client.headers.update({"mill-format": str(data_format), "mill-version": f"0.{data_format}.0"})
    return client


def make_join_body(
    token: JoinToken, csr: bytes, name: str = "m-1", ip: str = "10.0.0.1", **fields: object
) -> dict[str, object]:
    return {
        "token": token.secret,
        "id": token.id,
        "name": name,
        "csr": csr.decode(),
        "api": f"{ip}:4400",
        "agent": f"{ip}:4402",
        "log": f"{ip}:4401",
        "cpu_milli": 4_000,
        "memory_bytes": 8_000_000_000,
        **fields,
    }


@pytest.mark.parametrize("node_index", [0, 1])
async def test_machine_joins_through_any_node_and_gets_certificate_and_members(
    two_nodes: ApiTestCluster, node_index: int
) -> None:
    token = await create_join_token(two_nodes)
    anonymous = create_joining_client(two_nodes, node_index)
    ca = await anonymous.get("/v1/join/ca")
    der = ssl.PEM_cert_to_DER_cert(ca.text)
    assert hashlib.sha256(der).hexdigest() == token.fingerprint
    _, csr = create_key_and_csr("m-1")
    response = await anonymous.post("/v1/join", json=make_join_body(token, csr))
    assert response.status_code == 200, response.text
    joined = response.json()
    assert (joined["cluster"], joined["number"], joined["ca"]) == ("mill-test", 3, ca.text)
    assert [node["name"] for node in joined["nodes"]] == ["node-1", "node-2", "m-1"]
    assert [member["name"] for member in joined["members"]] == ["node-1", "node-2"]
    certificate = x509.load_pem_x509_certificate(joined["certificate"].encode())
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(ca.content))
    repeated = await anonymous.post("/v1/join", json=make_join_body(token, csr))
    assert (repeated.status_code, repeated.json()["number"]) == (200, 3)
    assert two_nodes.nodes[0].state.tokens[token.id].joined == (
        two_nodes.nodes[0].state.nodes["m-1"].key_sha256,
    )


async def test_wrong_revoked_used_or_expired_join_token_is_rejected(
    two_nodes: ApiTestCluster, subtests: pytest.Subtests
) -> None:
    token = await create_join_token(two_nodes)
    anonymous = create_joining_client(two_nodes, 1)
    _, csr = create_key_and_csr("m-1")
    _, other = create_key_and_csr("m-2")

    async def assert_rejected(status: int, detail: str, sent: dict[str, object]) -> None:
        with subtests.test(said=detail):
            response = await anonymous.post("/v1/join", json=sent)
            assert (response.status_code, response.headers["content-type"]) == (
                status,
                "application/problem+json",
            )
            assert detail in response.json()["detail"]
            assert "mill token create --join" in response.json()["hint"]

    await assert_rejected(
        401, "join token not found", {**make_join_body(token, csr), "token": "guess"}
    )
    await assert_rejected(
        401, "join token not found", {**make_join_body(token, csr), "id": "t-none"}
    )
    await assert_rejected(
        401,
        "join token not found",
        {**make_join_body(token, csr), "id": "t-admin", "token": TOKENS["admin"]},
    )
    assert (await anonymous.post("/v1/join", json=make_join_body(token, csr))).status_code == 200
    await assert_rejected(403, "used up", make_join_body(token, other, "m-2", "10.0.0.2"))
    expired = await create_join_token(two_nodes, expires="5m")
    two_nodes.clock.advance(300)
    await assert_rejected(403, "expired", make_join_body(expired, other, "m-2", "10.0.0.2"))
    revoked = await create_join_token(two_nodes)
    await two_nodes.client().delete(f"/v1/tokens/{revoked.id}")
    await assert_rejected(
        401, "join token not found", make_join_body(revoked, other, "m-2", "10.0.0.2")
    )
    assert sorted(two_nodes.nodes[0].state.nodes) == ["m-1", "node-1", "node-2"]


async def test_limit_on_wrong_join_tokens_outlasts_the_leader(two_nodes: ApiTestCluster) -> None:
    token = await create_join_token(two_nodes)
    _, csr = create_key_and_csr("m-1")
    body = {**make_join_body(token, csr), "token": "outdated"}
    anonymous = create_joining_client(two_nodes, 0)
    for _ in range(30):
        assert (await anonymous.post("/v1/join", json=body)).status_code == 401
    two_nodes.log.leader = "node-2"
    assert (await anonymous.post("/v1/join", json=body)).status_code == 429


@pytest.mark.slow
async def test_repeated_wrong_join_tokens_are_429(two_nodes: ApiTestCluster) -> None:
    token = await create_join_token(two_nodes)
    _, csr = create_key_and_csr("m-1")
    anonymous = create_joining_client(two_nodes, 1)
    statuses = [
        (
            await anonymous.post("/v1/join", json={**make_join_body(token, csr), "token": "guess"})
        ).status_code
        for _ in range(32)
    ]
    assert statuses == [401] * 30 + [429] * 2
    assert (await anonymous.post("/v1/join", json=make_join_body(token, csr))).status_code == 200


async def test_join_with_name_of_an_existing_node_is_409(two_nodes: ApiTestCluster) -> None:
    token = await create_join_token(two_nodes)
    _, csr = create_key_and_csr("node-1")
    response = await create_joining_client(two_nodes).post(
        "/v1/join", json=make_join_body(token, csr, "node-1")
    )
    assert response.status_code == 409
    assert "node-1 is already used" in response.json()["detail"]
    assert two_nodes.nodes[0].state.tokens[token.id].joined == ()


@pytest.mark.parametrize(
    "fields",
    [{"csr": "junk"}, {"api": "nowhere"}, {"cpu_milli": 0}, {"extra": 1}, {"memory_bytes": "much"}],
)
async def test_invalid_join_request_is_422_and_does_not_consume_the_token(
    cluster: ApiTestCluster, fields: dict[str, object]
) -> None:
    token = await create_join_token(cluster)
    _, csr = create_key_and_csr("m-1")
    response = await cluster.client(token=None).post(
        "/v1/join",
        content=json.dumps({**make_join_body(token, csr), **fields}),
        headers={"content-type": "application/json"},
    )
    assert response.status_code == 422
    assert cluster.nodes[0].state.tokens[token.id].joined == ()
    assert token.secret not in response.text


async def test_oversized_join_body_is_413(cluster: ApiTestCluster) -> None:
    response = await cluster.client(token=None).post("/v1/join", content=b"x" * 65_537)
    assert response.status_code == 413


async def test_drain_stream_closes_without_terminal_event_on_lost_leadership(
    cluster: ApiTestCluster,
) -> None:
    """Only a terminal event ends a drain; without one, the client retries on another node."""
    from reconciler.api.server.responses import encode_progress_events
    from reconciler.executor.requests import NodeDrainProgress

    async def steps():
        yield NodeDrainProgress(phase="warning", reason="so")
        raise Unavailable("no leader")

    frames = [
        frame
        async for frame in encode_progress_events(steps(), NodeDrainProgress(phase="draining"))
    ]
    assert len(frames) == 2
    assert not any(b"event: failed" in frame for frame in frames)


async def test_join_from_below_the_floor_is_refused_even_beside_an_older_node() -> None:
    async with running_cluster(format=OLDEST_PEER_FORMAT - 1) as cluster:
        token = await create_join_token(cluster)
        body = make_join_body(token, create_key_and_csr("m-1")[1])
        for client, version in (
            (create_joining_client(cluster, data_format=OLDEST_PEER_FORMAT - 1), "0.17.0"),
            (cluster.client(token=None), "0.1.0"),
        ):
            response = await client.post("/v1/join", json=body)
            assert response.status_code == 409
            assert f"runs mill {version}, but 0.18.0 is the oldest" in response.json()["detail"]
        at_floor = create_joining_client(cluster, data_format=OLDEST_PEER_FORMAT)
        assert (await at_floor.post("/v1/join", json=body)).status_code == 200


async def test_dead_node_below_the_floor_is_named_and_can_be_removed(
    two_nodes: ApiTestCluster,
) -> None:
    ledger = two_nodes.nodes[0].ledger
    fields = copy_shared_fields(ledger.state.nodes["node-2"], c.RegisterNode, "format", "version")
    await ledger.propose_command(c.RegisterNode(format=5, version="0.5.0", **fields))
    await ledger.propose_command(c.SetNodeStatus("node-2", "down"))
    api = two_nodes.client()
    [warning] = (await api.get("/v1/status")).json()["warnings"]
    assert warning.startswith("node-2 is down")
    assert "it runs mill 0.5.0, but 0.18.0 is the oldest version" in warning
    assert (await api.delete("/v1/nodes/node-2")).status_code == 200
    assert list(ledger.state.nodes) == ["node-1"]
