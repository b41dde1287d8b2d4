"""Tokens that may set secrets, but not read them."""

from __future__ import annotations

import httpx
import pytest

from tests.api.cluster import ApiTestCluster


@pytest.mark.parametrize("role", ["deploy", "read"])
async def test_token_sets_application_secrets_and_cannot_read_or_redirect_them(
    cluster: ApiTestCluster, api: httpx.AsyncClient, role: str
) -> None:
    await api.put("/v1/secrets/git.token", json={"value": "t0ken"})
    source = {"name": "app", "url": "https://git.test/app.git", "secret_ref": "git.token"}
    assert (await api.post("/v1/sources", json=source)).status_code == 201
    created = (await api.post("/v1/tokens", json={"role": role, "set_secrets": True})).json()
    setter = cluster.client(token=created["token"])
    assert (await setter.get("/v1/token")).json()["set_secrets"] is True

    assert (await setter.put("/v1/secrets/db", json={"value": "hunter2"})).status_code == 200
    assert (await api.get("/v1/secrets/db")).json()["value"] == "hunter2"
    for method, path, body in (
        ("GET", "secrets/db", None),
        ("DELETE", "secrets/db", None),
        ("PUT", "secrets/db", {"registries": ["registry.test"]}),
        ("PUT", "secrets/git.token", {"value": "mine"}),
        ("PUT", "secrets/git.app.webhook", {"value": "mine"}),
        ("POST", "tasks/spawn", {"service": "web", "command": ["printenv"]}),
        ("GET", "exec/web-1", None),
        ("GET", "backup", None),
        ("POST", "tokens", {"role": "admin"}),
        ("PUT", "sources/app", {"url": "https://other.test/app.git", "secret_ref": "db"}),
    ):
        assert (await setter.request(method, f"/v1/{path}", json=body)).status_code == 403, path


async def test_option_is_rejected_for_admin_join_and_service_tokens(api: httpx.AsyncClient) -> None:
    for body in ({"role": "admin"}, {"join": True}, {"role": "deploy", "services": ["web"]}):
        response = await api.post("/v1/tokens", json={**body, "set_secrets": True})
        assert (response.status_code, "--set-secrets" in response.text) == (422, True)
