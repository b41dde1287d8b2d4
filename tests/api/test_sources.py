"""Sources over HTTP."""

from __future__ import annotations

import httpx
import pytest

from reconciler.plan.releases.sync_requests import SyncOptions
from tests.api.cluster import ApiTestCluster
from tests.support.fake_forge import FakeForge

SOURCE_BODY = {
    "name": "shop",
    "url": "https://git.test/shop.git",
    "branch": "prod",
    "path": "/deploy",
    "poll": "1m30s",
    "services": ["web", "api"],
    "hosts": ["App.Example.com"],
    "variables": {"tag": "v1"},
}


async def test_added_source_is_returned_with_its_settings(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    response = await api.post("/v1/sources", json=SOURCE_BODY)
    assert response.status_code == 201
    record = {
        "name": "shop",
        "url": "https://git.test/shop.git",
        "branch": "prod",
        "path": "/deploy",
        "poll": "90s",
        "secret_ref": "",
        "services": ["api", "web"],
        "hosts": ["app.example.com"],
        "variables": {"tag": "v1"},
        "status": "waiting",
        "reason": "",
        "since": "2023-11-14T22:13:20.000Z",
        "head": "",
        "applied": "",
        "next_poll": "2023-11-14T22:13:30.000Z",
        "images": "",
        "rewritten": "",
        "rewritten_at": None,
        "forge": "",
        "no_rewrites": False,
        "require_signed": "",
        "privileged": False,
        "conditions": [{"status": "waiting", "reason": "", "since": "2023-11-14T22:13:20.000Z"}],
    }
    index = cluster.nodes[0].state.index
    created = response.json()
    assert created.pop("webhook_secret").startswith("whsec_")
    assert created == {**record, "index": index}
    assert (await api.get("/v1/sources/shop")).json() == {**record, "index": index}
    assert (await api.get("/v1/sources")).json() == {"index": index, "sources": [record]}


async def test_ssh_source_gets_a_deploy_key(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    body = {"name": "app", "url": "git@github.com:team/app.git"}
    created = (await api.post("/v1/sources", json=body)).json()
    assert created["deploy_key"].startswith("ssh-ed25519 AAAA")
    assert created["deploy_key"].endswith(" mill-app")
    assert (await api.get("/v1/sources/app")).json()["deploy_key"] == created["deploy_key"]
    assert "git.app.key" in cluster.nodes[0].state.secrets
    assert (await api.get("/v1/secrets")).json()["secrets"] == []


async def test_forge_status_reporting_requires_a_token_and_a_kind(api: httpx.AsyncClient) -> None:
    body = {"name": "app", "url": "https://git.test/team/app.git", "forge": {"secret_ref": "forge"}}
    response = await api.post("/v1/sources", json=body)
    assert (response.status_code, "not found" in response.json()["detail"]) == (422, True)
    await api.put("/v1/secrets/forge", json={"value": "t0ken"})
    response = await api.post("/v1/sources", json=body)
    assert (response.status_code, "--forge" in response.json()["hint"]) == (422, True)


async def test_source_has_default_branch_path_and_poll_interval(api: httpx.AsyncClient) -> None:
    response = await api.post("/v1/sources", json={"name": "a", "url": "/srv/repo"})
    body = response.json()
    assert (body["branch"], body["path"], body["poll"]) == ("main", "/", "10s")


async def test_duplicate_source_name_is_409(api: httpx.AsyncClient) -> None:
    await api.post("/v1/sources", json=SOURCE_BODY)
    response = await api.post("/v1/sources", json=SOURCE_BODY)
    assert response.status_code == 409
    assert "shop" in response.json()["detail"]


INVALID_FIELDS: list[dict[str, object]] = [
    {"name": "Shop"},
    {"name": "a--b"},
    {"name": "a" * 41},
    {"name": ""},
    {"name": "a\n"},
    {"url": "ext::sh -c x"},
    {"url": "--upload-pack=x"},
    {"url": "ssh://ada:pw@git.test/x"},
    {"url": "https://u:p@git.test/x"},
    {"branch": "-x"},
    {"branch": ""},
    {"path": "/../x"},
    {"poll": "5"},
    {"poll": "10ms"},
    {"secret_ref": "nope"},
    {"more": 1},
    {"services": "web"},
    {"require_signed": "key"},
    {"no_rewrites": "yes"},
    {"variables": {"a": 1}},
    {"hosts": ["x"] * 1001},
]


async def test_invalid_source_settings_are_422(
    cluster: ApiTestCluster, api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for change in INVALID_FIELDS:
        with subtests.test(change=str(change)[:60]):
            response = await api.post("/v1/sources", json={**SOURCE_BODY, **change})
            assert response.status_code == 422, response.text
            assert not cluster.nodes[0].state.sources


async def test_credentials_in_source_url_are_not_quoted_in_the_error(
    api: httpx.AsyncClient,
) -> None:
    response = await api.post(
        "/v1/sources", json={**SOURCE_BODY, "url": "https://u:hunter2@git.test/x"}
    )
    assert "hunter2" not in response.text


async def test_source_credentials_over_plain_http_are_only_allowed_for_loopback(
    api: httpx.AsyncClient,
) -> None:
    await api.put("/v1/secrets/git", json={"value": "u:p"})
    remote = {**SOURCE_BODY, "secret_ref": "git", "url": "http://git.test/x.git"}
    assert (await api.post("/v1/sources", json=remote)).status_code == 422
    loopback = {**remote, "url": "http://127.0.0.1:8080/x.git"}
    assert (await api.post("/v1/sources", json=loopback)).status_code == 201


async def test_sync_and_remove_are_passed_to_the_source_controller(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.post("/v1/sources", json=SOURCE_BODY)
    assert (await api.post("/v1/sources/shop/sync")).status_code == 202
    await api.post("/v1/sources/shop/sync?allow_empty=true&retry=true")
    sources = cluster.nodes[0].sources
    assert sources.synced == [
        ("shop", SyncOptions()),
        ("shop", SyncOptions(forced=True, allow_empty=True, by="t-admin")),
    ]
    assert (await api.delete("/v1/sources/shop?prune=true")).json()["name"] == "shop"
    assert sources.removed == [("shop", True)]
    for method, path in (("GET", "shop"), ("DELETE", "shop"), ("POST", "shop/sync")):
        assert (await api.request(method, f"/v1/sources/{path}")).status_code == 404


async def test_source_plan_for_a_branch_changes_nothing(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.post("/v1/sources", json=SOURCE_BODY)
    index = cluster.nodes[0].state.index
    plan = (await api.post("/v1/sources/shop/plan?branch=feature")).json()
    assert [row["name"] for row in plan["services"]] == ["feature"]
    assert (await api.post("/v1/sources/shop/plan?commit=1234")).status_code == 422
    assert (await api.post("/v1/sources/ghost/plan")).status_code == 404
    assert cluster.nodes[0].state.index == index


async def test_source_can_be_suspended_and_resumed(api: httpx.AsyncClient) -> None:
    await api.post("/v1/sources", json=SOURCE_BODY)
    for action, status in (("suspend", "suspended"), ("resume", "waiting")):
        response = await api.post(f"/v1/sources/shop/{action}")
        assert (response.status_code, response.json()["status"]) == (200, status)
        assert (response.json()["next_poll"] is None) is (action == "suspend")
        assert (await api.post(f"/v1/sources/nosuch/{action}")).status_code == 404


async def test_source_plan_can_be_posted_as_a_commit_status(
    api: httpx.AsyncClient, forge: FakeForge
) -> None:
    assert (await api.post("/v1/sources", json=SOURCE_BODY)).status_code == 201
    rejected = await api.post("/v1/sources/shop/plan?post=true")
    assert (rejected.status_code, "--forge-token" in rejected.json()["hint"]) == (422, True)
    await api.put("/v1/secrets/forge", json={"value": "t0ken"})
    forge_config = {
        "secret_ref": "forge",
        "kind": "gitea",
        "url": f"http://127.0.0.1:{forge.server_port}",
    }
    created = await api.post(
        "/v1/sources", json={**SOURCE_BODY, "name": "app", "forge": forge_config}
    )
    assert created.status_code == 201, created.text
    for branch, status in (("feature", 200), ("wrong", 422)):
        response = await api.post(f"/v1/sources/app/plan?branch={branch}&post=true")
        assert response.status_code == status
    assert forge.statuses == [
        ("b" * 40, "success", "mill/app/plan"),
        ("b" * 40, "failure", "mill/app/plan"),
    ]
    assert (
        forge.descriptions[0]
        == "pause: about 2.0 s, requests to web wait up to 1.0 s; create feature"
    )
    forge.failures_remaining = 1
    response = await api.post("/v1/sources/app/plan?post=true")
    assert "responded with HTTP 500" in response.json()["warnings"][0]


async def test_hosted_repository_gets_the_requested_object_format(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    body = {"name": "app", "url": "mill://app", "object_format": "sha256"}
    assert (await api.post("/v1/sources", json=body)).status_code == 201
    assert cluster.nodes[0].state.repositories["app"].object_format == "sha256"
    for change, status in (({"object_format": "sha1"}, 409), ({"url": "/srv/app"}, 422)):
        response = await api.post("/v1/sources", json=body | {"name": "other"} | change)
        assert response.status_code == status
