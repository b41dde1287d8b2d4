"""Changing a source over HTTP and from the command line's options."""

from __future__ import annotations

import httpx
import msgspec
import pytest

from reconciler.api.types.edit_source_settings import UpdateSourceRequest
from reconciler.api.types.sources import AddSourceRequest, SourceRow
from reconciler.cli.commands.git_set import _build_change_body, change_source
from reconciler.cli.commands.sources import add_git_source
from reconciler.fsm import commands as c
from reconciler.fsm.source_settings import SOURCE_SETTINGS
from reconciler.fsm.state_records import Preview, Source
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from reconciler.versioned_structs import copy_shared_fields
from tests.api.cluster import ApiTestCluster

URL = "https://git.test/team/app.git"


@pytest.fixture
async def admin(api: httpx.AsyncClient) -> httpx.AsyncClient:
    await api.put("/v1/secrets/token", json={"value": "t0ken"})
    return api


async def change(api: httpx.AsyncClient, status: int = 200, **body: object) -> dict:
    response = await api.put("/v1/sources/app", json=body)
    assert response.status_code == status, response.text
    return response.json()


async def test_change_keeps_keys_gates_and_previews_which_follow_the_new_settings(
    cluster: ApiTestCluster, admin: httpx.AsyncClient
) -> None:
    node, ssh_url = cluster.nodes[0], "git@github.com:team/app.git"
    body = {"name": "app", "url": ssh_url, "variables": {"a": "1", "b": "2"}}
    key = (await admin.post("/v1/sources", json=body)).json()["deploy_key"]
    await admin.put("/v1/sources/app/previews", json={"host": "*.preview.test"})
    await admin.put("/v1/sources/app/gates", json={"approval": True})
    preview = Source(name="app-x", url=ssh_url, branch="x", secret_ref="git.app.key")
    await node.ledger.propose_command(
        c.BeginPreview(preview, Preview(parent_source="app", ref="x", slug="x"))
    )
    secrets = node.state.secrets

    changed = await change(admin, url=URL, branch="trunk", variables={"a": None, "c": "3"})
    assert (changed["variables"], changed["gates"]["approval"]) == ({"b": "2", "c": "3"}, True)
    preview = node.state.sources["app-x"]
    assert (preview.url, preview.branch, preview.secret_ref) == (URL, "x", "")
    assert dict(preview.variables) == changed["variables"]
    assert [row["name"] for row in (await admin.get("/v1/secrets")).json()["secrets"]] == ["token"]

    assert (await change(admin, url=ssh_url))["deploy_key"] == key
    assert (node.state.secrets, node.state.sources["app-x"].secret_ref) == (secrets, "git.app.key")
    assert "previews" in (await change(admin, 422, branch="HEAD"))["detail"]
    assert (await admin.put("/v1/sources/app-x", json={"path": "/x"})).status_code == 409


async def test_secrets_go_to_a_new_host_only_if_they_are_named_again(
    admin: httpx.AsyncClient,
) -> None:
    forge = {"secret_ref": "token", "kind": "gitea"}
    body = {"name": "app", "url": URL, "secret_ref": "token", "forge": forge}
    await admin.post("/v1/sources", json=body)
    assert "mill git set app" in (await admin.post("/v1/sources", json=body)).json()["hint"]
    renamed = await change(admin, url="https://git.test/team/shop.git")
    assert (renamed["secret_ref"], renamed["forge"]) == ("token", "https://git.test/api/v1")

    url = "https://other.test/team/app.git"
    assert "--secret-ref token" in (await change(admin, 422, url=url))["hint"]
    assert "--forge-token" in (await change(admin, 422, url=url, secret_ref="token"))["hint"]
    assert "--forge-token" in (await change(admin, 422, forge={"url": "https://x.test"}))["hint"]
    moved = await change(admin, url=url, secret_ref="", forge=forge)
    assert (moved["secret_ref"], moved["forge"]) == ("", "https://other.test/api/v1")


async def test_environment_settings_and_tags_change_but_not_the_environment_name(
    admin: httpx.AsyncClient,
) -> None:
    await admin.post("/v1/sources", json={"name": "app", "url": URL, "environment": "staging"})
    changed = await change(admin, environment_host="s.test", secrets=["smtp.*"], tags="v*.*")
    assert [changed[key] for key in ("environment_host", "secrets", "tags")] == [
        "s.test",
        ["smtp.*"],
        "v*.*",
    ]
    assert "tags" not in await change(admin, branch="trunk")
    assert "rename" in (await change(admin, 422, environment="qa"))["detail"]
    for invalid in ({"branch": "-x"}, {"path": "/../x"}, {"poll": "1ms"}, {"secret_ref": "nope"}):
        await change(admin, 422, **invalid)


@pytest.mark.parametrize(
    "url",
    [
        "https://ada:123/hunter2@git.test/app",
        "https://a/hunter2@git.test/app",
        "ssh://a:1/hunter2@h/x",
    ],
)
async def test_url_with_a_slash_in_its_password_is_rejected_without_quoting_it(
    admin: httpx.AsyncClient, url: str
) -> None:
    added = await admin.post("/v1/sources", json={"name": "app", "url": url})
    assert (added.status_code, "hunter2" in added.text) == (422, False)
    await admin.post("/v1/sources", json={"name": "app", "url": "https://git.test/@ada/app"})
    assert "hunter2" not in str(await change(admin, 422, url=url))


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"auth": "missing"}, "does not exist"),
        ({"auth": "git.app.webhook"}, "internal key"),
        ({"auth_except": ["/hooks"]}, "there is no password"),
        ({"auth": "token", "auth_except": ["hooks"]}, "must start with `/`"),
        ({"auth": "token", "auth_except": ["/hooks/*"]}, "must not contain `*`"),
        ({"auth": "token", "auth_except": ["/hooks/.."]}, "segments"),
        ({"auth": "token", "auth_except": ["/"]}, "would open every path"),
        ({"auth": "token", "auth_except": ["/;a"]}, "would open every path"),
        ({"auth": "token", "auth_except": [f"/{n}" for n in range(21)]}, "21 paths"),
    ],
)
async def test_invalid_password_settings_are_refused_for_a_source_and_its_previews(
    admin: httpx.AsyncClient, body: dict[str, object], reason: str
) -> None:
    await admin.post("/v1/sources", json={"name": "app", "url": URL, "environment": "staging"})
    assert reason in (await change(admin, 422, **body))["detail"]
    response = await admin.put("/v1/sources/app/previews", json={"host": "a.test", **body})
    assert reason in response.json()["detail"]


@pytest.mark.parametrize(("own_secret", "open_paths"), [("", None), ("token", ["/pay"])])
async def test_open_paths_end_with_their_password_and_do_not_return_with_the_next_one(
    admin: httpx.AsyncClient, own_secret: str, open_paths: list[str] | None
) -> None:
    body = {"name": "app", "url": URL, "environment": "staging", "auth": "token"}
    await admin.post("/v1/sources", json=body | {"auth_except": ["/hooks"]})
    previews = {"host": "a.test", "auth": own_secret, "auth_except": ["/pay"]}
    assert (await admin.put("/v1/sources/app/previews", json=previews)).is_success
    await admin.put("/v1/secrets/newer", json={"value": "joe:pw"})
    for settings in ({"branch": "trunk"}, {"auth": "newer"}):
        source = await change(admin, **settings)
        assert (source["auth_except"], source["previews"]["auth_except"]) == (["/hooks"], ["/pay"])
    for secret in ("", "token"):
        source = await change(admin, auth=secret)
        assert "auth_except" not in source
        assert source["previews"].get("auth_except") == open_paths


async def test_secret_can_be_deleted_only_once_it_is_no_password(admin: httpx.AsyncClient) -> None:
    body = {"name": "app", "url": URL, "environment": "staging", "auth": "token"}
    await admin.post("/v1/sources", json=body)
    assert "source app" in (await admin.delete("/v1/secrets/token")).text
    await change(admin, auth="")
    assert (await admin.delete("/v1/secrets/token")).is_success


async def test_password_needs_an_environment_and_upgraded_nodes(
    cluster: ApiTestCluster, admin: httpx.AsyncClient
) -> None:
    await admin.post("/v1/sources", json={"name": "app", "url": URL})
    assert "only to an environment" in (await change(admin, 422, auth="token"))["detail"]
    ledger = cluster.nodes[0].ledger
    (node,) = ledger.state.nodes.values()
    await ledger.propose_command(
        c.RegisterNode(**copy_shared_fields(node, c.RegisterNode, "format"), format=20)
    )
    body = {"name": "staging", "url": URL, "environment": "staging"}
    assert (await admin.post("/v1/sources", json=body)).is_success
    assert node.name in (await admin.put("/v1/sources/staging", json={"auth": "token"})).text
    assert not ledger.state.sources["staging"].auth


def test_every_setting_of_a_new_source_can_be_given_to_git_set() -> None:
    settings = {*AddSourceRequest.__struct_fields__} - {"name", "suspended"}
    assert settings == {*UpdateSourceRequest.__struct_fields__}
    options = {param.name for param in change_source.params}
    add_params = [param for param in add_git_source.params if param.name != "suspended"]
    assert {param.name for param in add_params} <= options
    special = {"pairs": ("a=1",), "no_rewrites": True, "privileged": True, "object_format": "sha1"}
    given = {p.name: special.get(p.name, "") for p in add_params[1:] if p.expose_value}
    body = msgspec.to_builtins(_build_change_body({**given, "unset_var": ("b",)}))
    assert body.keys() == {*UpdateSourceRequest.__struct_fields__}
    assert body["variables"] == {"a": "1", "b": None}


def test_every_setting_has_a_row_in_the_table_and_a_field_in_the_api_types() -> None:
    stored = set(Source.__struct_fields__)
    assert stored & set(UpdateSourceRequest.__struct_fields__) <= set(SOURCE_SETTINGS) <= stored
    unconverted = {name for name, setting in SOURCE_SETTINGS.items() if not setting.converted}
    for kind in (AddSourceRequest, UpdateSourceRequest, SourceRow):
        assert unconverted - set(kind.__struct_fields__) == set(), kind.__name__


async def test_change_of_one_setting_keeps_the_others_and_old_previews_match_new_ones(
    cluster: ApiTestCluster, admin: httpx.AsyncClient
) -> None:
    node = cluster.nodes[0]
    await admin.post("/v1/sources", json={"name": "app", "url": URL, "environment": "staging"})
    await admin.put("/v1/sources/app/previews", json={"host": "*.preview.test"})
    await node.ledger.propose_command(
        make_commit_preview_command(node.state.sources["app"], "a" * 40)
    )
    flags = {
        name: True for name in SOURCE_SETTINGS if getattr(Source(name="", url=""), name) is False
    }
    await change(
        admin,
        **flags,
        url="https://git.test/team/shop.git",
        branch="trunk",
        path="/deploy",
        secret_ref="token",
        services=["web"],
        hosts=["a.test"],
        variables={"a": "1"},
        known_hosts="git.test ssh-ed25519 AAAA",
        forge={"secret_ref": "token", "kind": "gitea"},
        environment_host="staging.test",
        secrets=["smtp.*"],
    )
    before = node.state.sources["app"]
    await change(admin, poll="1m")
    assert node.state.sources["app"] == msgspec.structs.replace(before, poll_ms=60_000)

    old, new = node.state.sources["app-aaaaaaa"], make_commit_preview_command(before, "a" * 40)
    for name in SOURCE_SETTINGS.keys() - {"branch"}:
        assert getattr(old, name) == getattr(new.source, name), name
    assert (old.path, old.environment, old.privileged) == ("/deploy", "staging", False)
