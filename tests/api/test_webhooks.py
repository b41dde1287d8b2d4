"""Tests for webhooks, which any node accepts with a signature instead of a token."""

from __future__ import annotations

import httpx

from reconciler.fsm.codec import encode_state_snapshot
from tests.api.cluster import ApiTestCluster
from tests.api.helpers import PUSH_BODY, add_source, signature_headers


async def test_signed_push_to_any_node_triggers_a_source_poll(two_nodes: ApiTestCluster) -> None:
    api = two_nodes.client()
    secret = await add_source(api)
    for node in range(len(two_nodes.nodes)):
        anonymous = two_nodes.client(node, token=None)
        response = await anonymous.post(
            "/v1/hooks/shop", content=PUSH_BODY, headers=signature_headers(secret)
        )
        assert (response.status_code, response.json()) == (202, {"looks": True})
    assert two_nodes.nodes[0].sources.hints == ["shop"] * len(two_nodes.nodes)


async def test_push_to_another_branch_is_accepted_and_ignored(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    secret = await add_source(api)
    body = b'{"ref": "refs/heads/other"}'
    response = await api.post(
        "/v1/hooks/shop", content=body, headers=signature_headers(secret, body)
    )
    assert (response.status_code, response.json()) == (202, {"looks": False})
    assert cluster.nodes[0].sources.hints == []


async def test_unsigned_webhook_is_401_and_new_secret_replaces_the_old(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    old = await add_source(api)
    unknown_source = await api.post("/v1/hooks/ghost", content=PUSH_BODY)
    response = await api.post("/v1/hooks/shop", content=PUSH_BODY)
    assert response.status_code == 401
    assert unknown_source.text.replace("ghost", "shop") == response.text, (
        "strangers learn of no source"
    )
    assert "mill git webhook shop" in response.json()["hint"]
    rotated = (await api.post("/v1/sources/shop/webhook")).json()
    assert rotated["path"] == "/v1/hooks/shop"
    codes = [
        (
            await api.post("/v1/hooks/shop", content=PUSH_BODY, headers=signature_headers(secret))
        ).status_code
        for secret in (old, rotated["webhook_secret"])
    ]
    assert codes == [401, 202]
    assert rotated["webhook_secret"].encode() not in encode_state_snapshot(cluster.nodes[0].state)
