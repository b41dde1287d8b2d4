"""Tests of `mill ui set`."""

from __future__ import annotations

import json

from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.ui.oidc_provider import run_oidc_provider


async def test_ui_set_changes_only_the_given_sign_in_settings(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    async def change(*options: str) -> object:
        result = await mill.run_async("ui", "set", *options, "--json")
        assert result.code == 0, result.err
        return json.loads(result.out)["sign_in"]

    unconfigured = await mill.run_async("ui", "set", "--admin", "ops")
    assert (unconfigured.code, "pass --issuer and --client-id" in unconfigured.err) == (2, True)
    await mill.run_async("secret", "set", "oidc", "value")
    async with run_oidc_provider(cluster.clock.wall_ms() / 1000) as provider:
        await change(
            *("--issuer", provider.url, "--client-id", "mill", "--secret", "oidc"),
            *("--admin", "ops", "--read", "staff", "--scope", "groups"),
        )
        expected = {
            "issuer": provider.url,
            "client": "mill",
            "secret": "oidc",
            "claim": "teams",
            "roles": {"admin": ["ops"], "read": ["a", "b"]},
            "scopes": ["groups"],
        }
        assert await change("--read", "a", "--read", "b", "--claim", "teams") == expected
        assert await change("--host", "mill.example.com") == expected
        assert await change("--issuer", "") is None
