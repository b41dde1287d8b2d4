"""Environments over HTTP."""

from __future__ import annotations

import httpx

from reconciler.fsm.commands import BeginPreview
from reconciler.fsm.state_records import Preview, Source
from tests.api.cluster import ApiTestCluster

URL = "https://git.test/shop.git"
STAGING = {"name": "shop-staging", "url": URL, "environment": "staging"}


async def test_settings_are_normalized_and_present_only_for_an_environment(
    api: httpx.AsyncClient,
) -> None:
    await api.post("/v1/sources", json={"name": "shop", "url": URL})
    settings = {"environment_host": "Staging.Example.com", "secrets": ["smtp.*", "registry"]}
    assert (await api.post("/v1/sources", json=STAGING | settings)).status_code == 201
    production, staging = (await api.get("/v1/sources")).json()["sources"]
    assert {key: staging[key] for key in staging.keys() - production.keys()} == {
        "environment": "staging",
        "environment_host": "staging.example.com",
        "secrets": ["registry", "smtp.*"],
        "urls": [],
    }


async def test_invalid_settings_are_422_and_add_no_source(api: httpx.AsyncClient) -> None:
    for settings in (
        {"environment": "Staging"},
        {"environment": "s" * 21},
        {"environment": "", "environment_host": "staging.example.com"},
        {"environment": "", "secrets": ["a"]},
        {"environment_host": "*.example.com"},
        {"environment_host": "https://example.com"},
        {"secrets": ["a/b"]},
    ):
        response = await api.post("/v1/sources", json=STAGING | settings)
        assert (response.status_code, bool(response.json()["hint"])) == (422, True), settings
    assert (await api.get("/v1/sources")).json()["sources"] == []


async def test_host_of_other_environment_and_suffix_of_preview_are_409(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.post("/v1/sources", json=STAGING | {"environment_host": "a.test"})
    await api.put("/v1/sources/shop-staging/previews", json={"host": "p.test"})
    await cluster.nodes[0].ledger.propose_command(
        BeginPreview(
            Source(name="shop-qa", url=URL),
            Preview(parent_source="shop-staging", ref="refs/heads/qa", slug="qa"),
        )
    )
    for settings, conflict in (
        ({"environment": "demo", "environment_host": "a.test"}, "environment staging"),
        ({"environment": "qa"}, "preview shop-qa"),
    ):
        response = await api.post("/v1/sources", json={"name": "other", "url": URL} | settings)
        assert (response.status_code, conflict in response.json()["detail"]) == (409, True)


async def test_only_admin_may_seed_a_volume(cluster: ApiTestCluster) -> None:
    cluster.add_token("deploy")
    async with cluster.client(token="deploy") as client:
        response = await client.post("/v1/volumes/db-staging/restore?from=db")
    assert response.status_code == 403
