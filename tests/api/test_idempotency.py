"""An `Idempotency-Key` only matches a repeat of the same request by the same caller."""

from __future__ import annotations

import httpx
import pytest
from msgspec.structs import replace

from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    TEXT_HEADERS,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)

__all__ = ["admission_cluster", "parser_pool"]
pytestmark = [MODULE_EVENT_LOOP, pytest.mark.slow]

WEB, API = (f'service "{name}" {{ image = "x.test/{name}:1" }}' for name in ("web", "api"))
IDEMPOTENCY_HEADERS = {"idempotency-key": "run-42"}


async def deploy_with_key(api: httpx.AsyncClient, text: str, query: str = "") -> httpx.Response:
    return await api.post(
        f"/v1/deploy?detach=true{query}", content=text, headers=TEXT_HEADERS | IDEMPOTENCY_HEADERS
    )


async def test_two_callers_with_the_same_key_start_separate_deploys(
    admission_cluster: AdmissionCluster,
) -> None:
    assert (
        await admission_cluster.deploy(WEB)
    ).status_code == 202  # has no key, so no later request matches it
    first = await deploy_with_key(await admission_cluster.client_with_token(role="deploy"), WEB)
    assert "\n" in admission_cluster.cluster.nodes[0].state.deploys[first.json()["id"]].key
    await admission_cluster.finish_deploy(first.json()["id"])
    second = await deploy_with_key(await admission_cluster.client_with_token(role="deploy"), API)
    assert (second.status_code, second.json()["id"] == first.json()["id"]) == (202, False)


async def test_different_request_with_the_same_key_is_422(
    admission_cluster: AdmissionCluster, subtests: pytest.Subtests
) -> None:
    api = admission_cluster.api
    first = await deploy_with_key(api, WEB)
    await admission_cluster.finish_deploy(first.json()["id"])
    assert (await deploy_with_key(api, WEB, "&timeout=5m")).json()["id"] == first.json()["id"]
    for text, query in ((API, ""), (WEB, "&prune=true"), (WEB, "&var=A=b")):
        with subtests.test(text=text, query=query):
            other = await deploy_with_key(api, text, query)
            assert other.status_code == 422
            assert "Idempotency-Key" in other.json()["detail"]
    for verb, body, other_body in (
        ("scale", {"replicas": 2}, {"replicas": 3}),
        ("restart", None, None),
        ("rollback", {"to": 1}, {"to": 2}),
    ):
        with subtests.test(verb=verb):
            path = f"/v1/services/web/{verb}?detach=true"
            accepted = await api.post(path, json=body, headers=IDEMPOTENCY_HEADERS)
            assert accepted.status_code == 202, accepted.text
            assert accepted.json()["id"] != first.json()["id"]
            await admission_cluster.finish_deploy(accepted.json()["id"])
            repeated = await api.post(path, json=body, headers=IDEMPOTENCY_HEADERS)
            assert repeated.json()["id"] == accepted.json()["id"]
            other = await api.post(
                path + ("" if other_body else "&also=api"),
                json=other_body,
                headers=IDEMPOTENCY_HEADERS,
            )
            assert other.status_code == (422 if other_body else 404), other.text
    runs = [
        await api.post(
            "/v1/tasks/spawn",
            headers=IDEMPOTENCY_HEADERS,
            json={"service": "web", "command": ["rake", argument]},
        )
        for argument in ("a", "a", "b")
    ]
    assert [run.status_code for run in runs] == [201, 201, 422]
    assert runs[0].json()["id"] == runs[1].json()["id"]
    await api.put("/v1/secrets/a", json={"value": "one"}, headers=IDEMPOTENCY_HEADERS)
    assert (
        await api.put("/v1/secrets/a", json={"value": "two"}, headers=IDEMPOTENCY_HEADERS)
    ).status_code == 422


async def test_repeated_request_finds_its_deploy_after_an_upgrade(
    admission_cluster: AdmissionCluster,
) -> None:
    """Before 0.5.0, the log stored the caller's key unqualified."""
    ledger, own_client = (
        admission_cluster.cluster.nodes[0].ledger,
        await admission_cluster.client_with_token(role="deploy"),
    )
    first = await deploy_with_key(own_client, WEB)
    await admission_cluster.finish_deploy(first.json()["id"])
    stored = ledger.state.deploys[first.json()["id"]]
    ledger.state.deploys[stored.id] = replace(stored, key="run-42")
    assert (await deploy_with_key(own_client, WEB)).json()["id"] == first.json()["id"]
    other_response = await deploy_with_key(
        await admission_cluster.client_with_token(role="deploy"), WEB
    )
    assert other_response.json()["id"] != first.json()["id"]
