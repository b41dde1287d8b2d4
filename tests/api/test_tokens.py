"""Tokens are shown once, stored as hashes, and limited by role, scope, expiry and revocation."""

from __future__ import annotations

import hashlib
import json

import httpx
import pytest
from msgspec.structs import replace

from reconciler.api.calls.tokens import CreateToken, ListTokens, RevokeToken
from reconciler.api.client import Client
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.token_formats import derive_root_token, parse_join_token
from reconciler.api.types.tokens import CreateTokenRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_tokens import MAX_TOKENS
from reconciler.fsm.codec import encode_state_snapshot
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Token
from reconciler.pki.certificates import certificate_fingerprint
from tests.api.cluster import CLUSTER_KEY, TOKENS, ApiTestCluster, complete_deploy

TEXT_HEADERS = {"content-type": "text/plain"}


async def create_token(api: httpx.AsyncClient, **body: object) -> dict[str, str]:
    response = await api.post("/v1/tokens", json=body)
    assert response.status_code == 201, response.text
    token: dict[str, str] = response.json()
    return token


async def test_new_token_works_on_every_node_and_is_stored_as_a_hash(
    two_nodes: ApiTestCluster,
) -> None:
    token = await create_token(two_nodes.client(), role="read")
    assert set(token) == {"index", "id", "token", "role", "services", "expires_at"}
    assert (token["role"], token["services"], token["expires_at"]) == ("read", [], None)
    for node in (0, 1):
        assert (await two_nodes.client(node, token["token"]).get("/v1/services")).status_code == 200
    assert token["token"].encode() not in encode_state_snapshot(two_nodes.nodes[0].state)
    stored = two_nodes.nodes[0].state.tokens[token["id"]]
    assert stored.sha256 == hashlib.sha256(token["token"].encode()).hexdigest()
    assert token["token"] not in str(two_nodes.nodes[0].state.events)
    assert token["id"] in str(two_nodes.nodes[0].state.events)


async def test_token_list_shows_metadata_but_no_token_values(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await cluster.bootstrap_ca()
    read = await create_token(api, role="read", expires="30d")
    web = await create_token(api, role="deploy", services=["web", "api", "web"])
    join = await create_token(api, join=True, uses=3)
    listed = (await api.get("/v1/tokens")).json()
    assert listed["index"] == cluster.nodes[0].state.index
    rows = {row["id"]: row for row in listed["tokens"]}
    assert list(rows) == sorted(rows, key=lambda name: (rows[name]["created_at"], name))
    assert rows[web["id"]] == {
        "id": web["id"],
        "role": "deploy",
        "services": ["api", "web"],
        "uses": 0,
        "used": 0,
        "created_at": "2023-11-14T22:13:20.000Z",
        "expires_at": None,
        "last_used": None,
    }
    assert rows[read["id"]]["expires_at"] == "2023-12-14T22:13:20.000Z"
    assert rows[join["id"]]["uses"] == 3
    assert rows[join["id"]]["expires_at"] == "2023-11-14T23:13:20.000Z"
    for secret in (read["token"], web["token"], join["token"]):
        assert secret not in json.dumps(listed)


async def test_revoked_token_is_401_on_every_node(two_nodes: ApiTestCluster) -> None:
    token = await create_token(two_nodes.client(), role="admin")
    client = two_nodes.client(1, token["token"])
    assert (await client.get("/v1/tokens")).status_code == 200
    revoked = await two_nodes.client().delete(f"/v1/tokens/{token['id']}")
    assert (revoked.status_code, revoked.json()["name"]) == (200, token["id"])
    for node in (0, 1):
        response = await two_nodes.client(node, token["token"]).get("/v1/services")
        assert (response.status_code, response.headers["www-authenticate"][:6]) == (401, "Bearer")
    assert (await two_nodes.client().delete(f"/v1/tokens/{token['id']}")).status_code == 404


async def test_last_admin_token_cannot_be_revoked(api: httpx.AsyncClient) -> None:
    await create_token(api, role="deploy")
    response = await api.delete("/v1/tokens/t-admin")
    assert response.status_code == 409
    assert "last admin token" in response.json()["detail"]


async def test_expired_token_is_401(cluster: ApiTestCluster, api: httpx.AsyncClient) -> None:
    token = await create_token(api, role="read", expires="1h")
    client = cluster.client(token=token["token"])
    cluster.clock.advance(3_599)
    assert (await client.get("/v1/services")).status_code == 200
    cluster.clock.advance(1)
    response = await client.get("/v1/services")
    assert (response.status_code, response.json()["detail"]) == (401, "this token has expired")


async def test_invalid_token_request_is_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    for body, detail in (
        ({}, "needs a role"),
        ({"role": "root"}, "invalid request body"),
        ({"role": "read", "x": 1}, "invalid request body"),
        ({"role": "read", "services": ["web"]}, "cannot be limited to services"),
        ({"role": "deploy", "services": ["Web"]}, "invalid service name"),
        ({"role": "deploy", "services": ["s" + str(n) for n in range(101)]}, "for one token: 101"),
        ({"role": "read", "expires": "soon"}, "invalid token expiry"),
        ({"role": "read", "expires": "31d"}, "invalid token expiry"),
        ({"role": "read", "uses": 1}, "applies only to join"),
        ({"join": True, "role": "read"}, "cannot have a role"),
        ({"join": True, "services": ["a"]}, "cannot have a role"),
        ({"join": True, "uses": 0}, "invalid number of uses for the join token: 0"),
        ({"join": True, "uses": 254}, "invalid number of uses"),
        ({"join": True, "name": "ci"}, "cannot have a role, services or a name"),
        ({"role": "read", "name": "a" * 61}, "invalid token name"),
        ({"role": "read", "name": "a\x1b"}, "invalid token name"),
        ({"role": "read", "issuer": "sso", "name": "ci"}, "needs a name and an expiry"),
        ({"role": "read", "issuer": "sso", "expires": "1h"}, "needs a name and an expiry"),
        ({"role": "deploy", "project": ""}, "invalid project name"),
        ({"role": "deploy", "project": "a", "services": ["web"]}, "limited to a project"),
        ({"role": "deploy", "project": "a", "join": True}, "limited to a project"),
        ({"role": "admin", "project": "a"}, "limited to a project"),
        ({"role": "read", "project": "a"}, "limited to a project"),
        ({"join": True, "project": "a"}, "limited to a project"),
    ):
        response = await api.post("/v1/tokens", json=body)
        assert (response.status_code, detail in response.text) == (422, True), body
    assert list(cluster.nodes[0].state.tokens) == ["t-admin"]


async def test_join_token_contains_address_ca_fingerprint_and_secret(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    token = await create_token(api, join=True)
    assert token["role"] == "join"
    assert token["uses"] == 1
    parsed = parse_join_token(token["token"])
    assert parsed.address == f"127.0.0.1:{cluster.nodes[0].port}"
    assert parsed.fingerprint == certificate_fingerprint(cluster.ca.cert_pem)
    stored = cluster.nodes[0].state.tokens[parsed.id]
    assert stored.sha256 == hashlib.sha256(parsed.secret.encode()).hexdigest()
    for text in (parsed.secret, token["token"]):  # a join token grants no API access
        response = await cluster.client(token=text).get("/v1/services")
        assert response.status_code == 401


async def test_local_root_token_has_admin_access_on_every_node(two_nodes: ApiTestCluster) -> None:
    for node in (0, 1):
        client = two_nodes.client(node, derive_root_token(CLUSTER_KEY))
        assert (await client.get("/v1/tokens")).status_code == 200
        other = two_nodes.client(node, derive_root_token(b"x" * 32))
        assert (await other.get("/v1/tokens")).status_code == 401


# -- service-scoped tokens -------------------------------------------------------------------------


async def test_scoped_token_scales_restarts_and_rolls_back_only_its_services(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    await complete_deploy(cluster, "service web\nservice api")
    client = cluster.client(
        token=(await create_token(api, role="deploy", services=["web"]))["token"]
    )
    for verb, body in (("restart", None), ("scale", {"replicas": 2}), ("rollback", {"to": 1})):
        for name, status in (("web", 202), ("api", 403), ("nosuch", 403)):
            with subtests.test(verb=verb, name=name):
                path = f"/v1/services/{name}/{verb}?detach=true"
                assert (await client.post(path, json=body)).status_code == status
    assert (await client.post("/v1/restart/api")).status_code == 403
    running = await cluster.nodes[0].deploys.propose_deploy((), DeployTrigger())
    assert (await client.post(f"/v1/deploys/{running}/cancel")).status_code == 202


async def test_scoped_token_cannot_cancel_a_deploy_of_other_services(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    client = cluster.client(
        token=(await create_token(api, role="deploy", services=["web"]))["token"]
    )
    response = await api.post(
        "/v1/deploy?detach=true", content="service web\nservice api", headers=TEXT_HEADERS
    )
    cancel = f"/v1/deploys/{response.json()['id']}/cancel"
    rejected = await client.post(cancel)
    assert (rejected.status_code, rejected.json()["detail"]) == (
        403,
        "this token has no access to api",
    )
    assert (await api.post(cancel)).status_code == 202


# -- rate limiting ---------------------------------------------------------------------------------


async def test_repeated_wrong_tokens_are_429_but_valid_tokens_are_not_limited(
    cluster: ApiTestCluster,
) -> None:
    wrong, right = cluster.client(token="guess"), cluster.client()
    statuses = [(await wrong.get("/v1/services")).status_code for _ in range(40)]
    assert statuses == [401] * 30 + [429] * 10
    response = await wrong.get("/v1/services")
    assert (response.headers["retry-after"], response.json()["status"]) == ("1", 429)
    assert response.headers["content-type"] == "application/problem+json"
    assert (await right.get("/v1/services")).status_code == 200
    cluster.clock.advance(2)
    assert (await wrong.get("/v1/services")).status_code == 401


async def test_follower_rate_limits_tokens_that_the_leader_rejected(
    two_nodes: ApiTestCluster,
) -> None:
    wrong = two_nodes.client(1, token="guess")
    statuses = [(await wrong.get("/v1/services")).status_code for _ in range(40)]
    assert statuses == [401] * 30 + [429] * 10
    await two_nodes.nodes[0].server.stop()
    assert (await wrong.get("/v1/services")).status_code == 429


# -- the client -------------------------------------------------------------------------------


async def test_client_creates_lists_and_revokes_tokens(cluster: ApiTestCluster) -> None:
    async with Client([cluster.nodes[0].url], TOKENS["admin"]) as client:
        token = await client.call(CreateToken(CreateTokenRequest(role="deploy", services=("web",))))
        assert token.token not in repr(token)
        assert [row.id for row in (await client.call(ListTokens())).tokens] == sorted(
            ["t-admin", token.id]
        )
        assert (await client.call(RevokeToken(token.id))).name == token.id
        with pytest.raises(RequestRejectedError, match="no token has that ID") as caught:
            await client.call(RevokeToken(token.id))
        assert caught.value.status == 404


async def test_token_without_a_permission_can_neither_use_nor_grant_it(
    two_nodes: ApiTestCluster,
) -> None:
    api = two_nodes.client()
    await complete_deploy(two_nodes)
    (alloc,) = two_nodes.nodes[0].state.allocations
    await api.put("/v1/secrets/db", json={"value": "hunter2"})
    token = await create_token(api, role="admin", without=["secrets", "exec"])
    for node in (0, 1):
        restricted = two_nodes.client(node, token["token"])
        for path in ("secrets/db", "backup", "store/password", f"exec/{alloc}"):
            response = await restricted.get(f"/v1/{path}", headers={"sec-websocket-key": "x"})
            assert (response.status_code, "--no-" in response.text) == (403, True), path
        for body in ({"service": "web", "command": ["env"]}, {"image": "busybox"}):
            assert (await restricted.post("/v1/tasks/spawn", json=body)).status_code == 403
        for body in ({"role": "admin"}, {"role": "deploy", "without": ["exec"]}, {"join": True}):
            assert (await restricted.post("/v1/tokens", json=body)).status_code == 403
        assert (await restricted.put("/v1/secrets/db", json={"value": "x"})).status_code == 200
        await create_token(restricted, role="deploy", without=["exec", "secrets"])
        await create_token(restricted, role="read")
    assert (
        await api.post("/v1/tokens", json={"role": "read", "without": ["exec"]})
    ).status_code == 422


async def test_unknown_token_is_503_only_until_the_node_has_its_state(
    cluster: ApiTestCluster,
) -> None:
    machine, client = cluster.log.nodes["node-1"][0], cluster.client(token="unknown")
    health = cluster.nodes[0].server.api.server_context.backend.health
    for state, log_error, status, detail in (
        (machine.state, "No space left", 401, "not valid for this cluster"),
        (State(), "No space left", 503, "cannot open its Raft log: No space left"),
        (State(), "", 503, "has not loaded the cluster state"),
    ):
        machine.state, health.log_errors["node-1"] = state, log_error
        response = await client.get("/v1/services")
        assert (response.status_code, detail in response.text) == (status, True)


async def test_unregistered_node_creates_no_join_token(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    machine = cluster.log.nodes["node-1"][0]
    machine.state = replace(machine.state, nodes={})
    response = await api.post("/v1/tokens", json={"join": True})
    assert (response.status_code, "its own address" in response.text) == (503, True)
    assert list(machine.state.tokens) == ["t-admin"]


async def test_read_token_gets_a_login_link_but_only_as_a_bearer(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    # The web UI is slow to load.
    object.__setattr__(cluster.nodes[0].server.api.server_context, "preload_ui", None)
    token = (await create_token(api, role="read"))["token"]
    assert (await cluster.client(token=token).post("/v1/session")).is_success
    for header in (f"Basic {token}", "Bearer"):
        response = await api.post("/v1/session", headers={"authorization": header})
        assert response.json()["detail"] == "the request has no bearer token"


async def test_expired_tokens_do_not_count_towards_the_limit(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    for number in range(MAX_TOKENS - len(node.state.tokens)):
        expires_ms = cluster.clock.wall_ms() + 60_000 if number < 2 else 0
        token = Token(id=f"t-{number}", sha256=f"{number:064}", role="read", expires_ms=expires_ms)
        await node.ledger.propose_command(c.CreateToken(token))
    valid = node.state.tokens.keys() - {"t-0", "t-1"}

    async def create() -> bool:
        response = await api.post("/v1/tokens", json={"role": "read"})
        assert response.is_success or "limit of 1000 tokens" in response.text
        return response.is_success

    assert not await create()
    cluster.clock.advance(61)
    assert [await create() for _ in range(3)] == [True, True, False]
    assert valid <= node.state.tokens.keys()
