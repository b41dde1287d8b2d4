"""Previews over HTTP."""

from __future__ import annotations

import httpx
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.commands import BeginPreview
from reconciler.fsm.state_records import Preview, Source
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.api.cluster import ApiTestCluster, upgrade_node_format
from tests.api.helpers import add_source, signature_headers

PREVIEWS_PATH = "/v1/sources/shop/previews"


@pytest.fixture
async def shop_source(api: httpx.AsyncClient) -> None:
    """Add the source `shop`, without previews."""
    await api.post("/v1/sources", json={"name": "shop", "url": "https://git.test/shop.git"})


@pytest.mark.usefixtures("shop_source")
async def test_preview_settings_are_returned_normalized_with_defaults(
    api: httpx.AsyncClient,
) -> None:
    response = await api.put(
        PREVIEWS_PATH,
        json={"host": "*.Preview.example.com", "branches": ["feature/*"], "secrets": ["db.*"]},
    )
    assert response.status_code == 200
    assert (await api.get("/v1/sources/shop")).json()["previews"] == {
        "host": "*.preview.example.com",
        "branches": ["feature/*"],
        "most": 5,
        "lifetime": "7d",
        "secrets": ["db.*"],
        "room": 25,
        "volumes": "empty",
        "tls_secret": "",
        "running": [],
        "waiting": ["pay"],
        "reason": "",
    }
    assert "previews" not in (await api.delete(PREVIEWS_PATH)).json()


@pytest.mark.usefixtures("shop_source")
@pytest.mark.parametrize(
    "body",
    [
        {"host": "*"},
        {"host": "a.*.com"},
        {"host": "https://a.com"},
        {"host": "a.com", "most": 0},
        {"host": "a.com", "room": 101},
        {"host": "a.com", "lifetime": "soon"},
        {"host": "a.com", "branches": []},
        {"host": "a.com", "branches": ["!"]},
        {"host": "a.com", "branches": ["a b"]},
        {"host": "a.com", "secrets": ["a/b"]},
    ],
    ids=str,
)
async def test_invalid_preview_settings_are_422_with_a_hint(
    api: httpx.AsyncClient, body: dict[str, object]
) -> None:
    response = await api.put(PREVIEWS_PATH, json=body)
    assert response.status_code == 422
    assert response.json()["hint"]


@pytest.mark.parametrize("source", [{"url": "dir:///srv/a"}, {"url": "/srv/a", "branch": "HEAD"}])
async def test_previews_are_rejected_for_a_source_without_a_named_branch(
    api: httpx.AsyncClient, source: dict[str, str]
) -> None:
    await api.post("/v1/sources", json={"name": "shop", **source})
    response = await api.put(PREVIEWS_PATH, json={"host": "p.example.com"})
    assert (response.status_code, bool(response.json()["hint"])) == (422, True)


@pytest.mark.usefixtures("shop_source")
async def test_two_sources_cannot_share_a_preview_host(api: httpx.AsyncClient) -> None:
    await api.put(PREVIEWS_PATH, json={"host": "p.example.com"})
    await api.post("/v1/sources", json={"name": "blog", "url": "https://git.test/blog.git"})
    response = await api.put("/v1/sources/blog/previews", json={"host": "*.p.example.com"})
    assert (response.status_code, "*.blog.p.example.com" in response.json()["hint"]) == (409, True)


async def test_push_to_any_branch_triggers_a_poll_if_previews_are_enabled(
    api: httpx.AsyncClient,
) -> None:
    secret, body = await add_source(api), b'{"ref": "refs/heads/other"}'
    for triggers_poll in (False, True):
        response = await api.post(
            "/v1/hooks/shop", content=body, headers=signature_headers(secret, body)
        )
        assert response.json() == {"looks": triggers_poll}
        await api.put(PREVIEWS_PATH, json={"host": "p.example.com"})


@pytest.mark.usefixtures("shop_source")
async def test_pull_request_is_approved_only_at_its_named_current_commit(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    allow = "/v1/sources/shop/allow?ref="
    assert (await api.post(f"{allow}12")).status_code == 422, "there are no previews yet"
    await api.put(PREVIEWS_PATH, json={"host": "p.example.com"})
    assert (await api.post(f"{allow}13")).status_code == 404
    outdated = await api.post(f"{allow}12&commit=bbbbbbb")
    assert (outdated.status_code, "a" * 40 in outdated.json()["detail"]) == (409, True)
    leader = cluster.nodes[0]
    await leader.ledger.propose_command(
        BeginPreview(
            Source(name="shop-pr-12", url="https://git.test/shop.git"),
            Preview(parent_source="shop", ref="refs/pull/12/head", slug="pr-12"),
        )
    )
    for query in ("12", "12&commit=a"):
        unnamed = await api.post(f"{allow}{query}")
        assert (unnamed.status_code, f"--commit {'a' * 40}" in unnamed.text) == (422, True)
    assert (await api.get(f"{allow}12")).json()["commit"] == "a" * 40
    assert not leader.state.previews["shop"].decisions
    for ref_text in ("12", "%2312", "!12", "https://git.test/shop/pull/12/files"):
        assert (await api.post(f"{allow}{ref_text}&commit=aaaaaaa")).status_code == 200, ref_text
    (approval,) = leader.state.previews["shop"].decisions
    assert (approval.ref, approval.commit, approval.allows) == ("refs/pull/12/head", "a" * 40, True)
    assert set(leader.sources.synced) == {("shop-pr-12", SyncOptions(forced=True))}, (
        "it is looked at again"
    )
    preview = (await api.get("/v1/sources/shop-pr-12")).json()["preview"]
    assert preview == {"of": "shop", "branch": "pull request 12", "urls": []}


@pytest.mark.usefixtures("shop_source")
async def test_exclusions_alone_are_stored_with_a_star_that_older_nodes_can_read(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await upgrade_node_format(cluster.nodes[0].ledger, 20)
    for given, stored in ((["!a/*"], ["*", "!a/*"]), (["!a/*", "b*"], ["b*", "!a/*"])):
        response = await api.put(PREVIEWS_PATH, json={"host": "a.com", "branches": given})
        assert response.json()["previews"]["branches"] == stored


@pytest.mark.usefixtures("shop_source")
async def test_preview_password_needs_its_secret_and_stays_until_removed(
    api: httpx.AsyncClient,
) -> None:
    protected = {"host": "a.com", "auth": "team"}
    assert (await api.put(PREVIEWS_PATH, json=protected)).status_code == 422
    await api.put("/v1/secrets/team", json={"value": "joe:pw"})
    for body in (protected, {"host": "a.com", "most": 2}):
        assert (await api.put(PREVIEWS_PATH, json=body)).json()["previews"]["auth"] == "team"
    assert "the previews of shop" in (await api.delete("/v1/secrets/team")).text
    response = await api.put(PREVIEWS_PATH, json={"host": "a.com", "auth": ""})
    assert "auth" not in response.json()["previews"]


async def copy_data_into_preview(cluster: ApiTestCluster) -> None:
    """Start the preview `shop-a`, with a volume that is restored from production's backup."""
    ledger = cluster.nodes[0].ledger
    (node,) = ledger.state.nodes
    preview = Preview(parent_source="shop", ref="refs/heads/a", slug="a")
    for command in (
        BeginPreview(Source(name="shop-a", url="https://git.test/shop.git"), preview),
        c.BeginBackupJob(
            job="j", kind="restore", volume="rows-a", node=node, like="rows", preview="shop-a"
        ),
        c.ActivateRestoredVolume("rows-a", "j", "line"),
        c.EndBackupJob(volume="rows-a", job="j"),
    ):
        await ledger.propose_command(command)


@pytest.mark.parametrize("owner", ["previews", "source"])
async def test_copies_need_a_password_that_stays_as_long_as_they_do(
    cluster: ApiTestCluster, api: httpx.AsyncClient, owner: str
) -> None:
    await api.put("/v1/secrets/team", json={"value": "joe:pw"})
    source = {"name": "shop", "url": "https://git.test/shop.git", "environment": "staging"}
    added = await api.post("/v1/sources", json=source | {"environment_host": "s.example.com"})
    assert added.is_success, added.text

    async def configure(volumes: str, auth: str | None = None) -> httpx.Response:
        if auth is not None and owner == "source":
            return await api.put("/v1/sources/shop", json={"auth": auth})
        password = {} if auth is None else {"auth": auth}
        return await api.put(PREVIEWS_PATH, json={"host": "a.com", "volumes": volumes, **password})

    assert "without a password" in (await configure("backup")).text
    assert (await configure("empty", "team")).is_success
    assert (await configure("backup")).json()["previews"]["volumes"] == "backup"
    assert "without a password" in (await configure("backup", "")).text

    await copy_data_into_preview(cluster)
    assert not (await configure("empty")).json()["previews"].get("advice")
    assert "the copied data of shop-a" in (await configure("empty", "")).text
    await cluster.nodes[0].ledger.propose_command(c.EndPreview("shop-a"))
    assert (await configure("empty", "")).is_success


@pytest.mark.usefixtures("shop_source")
async def test_copy_without_a_password_is_reported_and_blocks_no_other_setting(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.put(PREVIEWS_PATH, json={"host": "a.com"})
    await copy_data_into_preview(cluster)
    response = await api.put(PREVIEWS_PATH, json={"host": "a.com", "most": 2})
    assert "the open routes of shop-a refuse everyone" in response.json()["previews"]["advice"]
