"""`mill access` limits the groups of a provider, and `mill token create` takes the same limits."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import AccessRule, Grant, Source, Token, UiSettings
from reconciler.versioned_structs import FORMAT, min_data_format_version_for
from tests.api.cluster import ApiTestCluster, complete_deploy, running_cluster, upgrade_node_format
from tests.cli.conftest import CliRunner
from tests.ui.oidc_provider import FakeOidcProvider
from tests.ui.sign_on import complete_oidc_flow, is_signed_in, oidc, sign_in_as

__all__ = ["oidc"]

SHOP = "access set shop --group team --group leads --project shop --project cart --approve"
TESTING = "access set testing --group developers --environment staging --no-exec"
SHOP_GRANT = Grant(rule="shop", projects=("cart", "shop"), approves=True)
TESTING_GRANT = Grant(rule="testing", environments=("staging",), no_exec=True)


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(format=FORMAT) as running:
        yield running


async def run(mill: CliRunner, *lines: str) -> str:
    """Run commands that must succeed, and return all output of the last one."""
    for line in lines:
        result = await mill.run_async(*shlex.split(line))
        assert result.code == 0, result.err
    return result.out + result.err


def find_token(cluster: ApiTestCluster, name: str) -> Token:
    return next(t for t in cluster.nodes[0].state.tokens.values() if t.name.startswith(name))


async def test_user_gets_the_grant_of_each_rule_unless_a_role_gives_more(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await run(mill, SHOP, TESTING, "ui set --deploy seniors")
    for name, groups, role, grants in (
        ("ada", ("team", "developers", "staff"), "deploy", (SHOP_GRANT, TESTING_GRANT)),
        ("bob", ("leads",), "deploy", (SHOP_GRANT,)),
        ("cyd", ("Team", "staff"), "read", ()),
        ("dan", ("team", "seniors"), "deploy", ()),
        ("eve", ("team", "ops"), "admin", ()),
    ):
        await sign_in_as(cluster, oidc, f"{name}@example.com", *groups)
        token = find_token(cluster, name)
        assert (token.role, token.grants, bool(token.services)) == (role, grants, bool(grants))
    assert find_token(cluster, "ada").without == ("exec",)


async def test_role_read_adds_all_logs_to_a_rule_until_the_role_is_taken_away(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await complete_deploy(cluster)
    await run(mill, SHOP)
    reader = await sign_in_as(cluster, oidc, "ada@example.com", "team", "staff")
    member = await sign_in_as(cluster, oidc, "bob@example.com", "team")
    notice = "Your access does not include the logs of this service."
    assert notice not in (await reader.get("/services/web")).text
    assert notice in (await member.get("/services/web")).text
    assert "the role read has lost staff" in await run(mill, "ui set --read ''")
    assert (await is_signed_in(reader), await is_signed_in(member)) == (False, True)


async def test_unverified_address_matches_no_rule(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await run(mill, "ui set --claim email", "access set shop --group Ada@example.com --project a")
    oidc.claims = {"email": "ada@example.com", "email_verified": False}
    assert (await complete_oidc_flow(cluster, oidc)).status_code == 403
    await sign_in_as(cluster, oidc, "ada@example.com")
    assert find_token(cluster, "ada").grants


@pytest.mark.parametrize(
    ("line", "remaining", "message"),
    [
        ("access set shop --group team", "developers staff", "the rule shop has lost leads"),
        ("access set shop --no-exec", "developers staff", "limits of the rule shop have changed"),
        ("access set shop --no-approve", "developers staff", "limits of the rule shop"),
        ("access set testing --project a", "team staff", "limits of the rule testing"),
        ("access remove shop", "developers staff", "the rule shop was removed"),
        ("ui set --claim roles", "", "the claim has changed"),
        ("ui set --issuer ''", "", "their provider is no longer in use"),
        (f"{SHOP} --group more", "team developers staff", ""),
        ("access set shop --project cart --project shop", "team developers staff", ""),
        ("access set other --group team --project blog", "team developers staff", ""),
        ("ui set --deploy ''", "team developers staff", ""),
    ],
)
async def test_sessions_end_if_their_rule_loses_a_group_changes_or_is_removed(
    mill: CliRunner,
    cluster: ApiTestCluster,
    oidc: FakeOidcProvider,
    line: str,
    remaining: str,
    message: str,
) -> None:
    await run(mill, SHOP, TESTING, "ui set --deploy seniors")
    await run(mill, "token create --name ci --project shop --project cart")
    browsers = {
        group: await sign_in_as(cluster, oidc, f"{group}@example.com", group)
        for group in ("team", "developers", "staff")
    }
    output = await run(mill, line)
    assert message in output
    assert ("ended" in output) == bool(message)
    assert [name for name in browsers if await is_signed_in(browsers[name])] == remaining.split()
    assert find_token(cluster, "ci")


async def test_options_that_are_not_given_stay_unchanged(
    mill: CliRunner, oidc: FakeOidcProvider
) -> None:
    output = await run(mill, SHOP, "access set shop --no-exec", "access set shop --group team")
    assert "shop: --project cart --project shop --no-exec --approve for team" in output
    await run(mill, TESTING, "ui set --host mill.example.com --read everyone")
    for line in ("access", "access list"):
        assert [row.split() for row in (await run(mill, line)).splitlines()] == [
            ["RULE", "GROUPS", "PROJECTS", "ENVIRONMENTS", "EXEC", "APPROVE"],
            ["shop", "team", "cart,shop", "*", "no", "yes"],
            ["testing", "developers", "*", "staging", "no", "no"],
        ]
    assert "rule testing: --environment staging --no-exec for developers" in await run(mill, "ui")


async def test_concurrent_changes_lose_no_rule(cluster: ApiTestCluster) -> None:
    api = cluster.client()
    body = {"groups": ["team"], "no_exec": True}
    await asyncio.gather(*(api.put(f"/v1/access-rules/rule-{n}", json=body) for n in range(8)))
    assert len(cluster.nodes[0].state.ui_settings.access) == 8


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("access set all --group guests", "it needs --project, --environment or --no-exec"),
        ("access set all --group guests --approve", "it needs --project, --environment or"),
        ("access set all --project shop", "name each group of the sign-on provider with --group"),
        ("access set shop --project ''", "not an empty value"),
        ("access set shop --environment ' '", "not an empty value"),
        ("access set shop --group ''", "not an empty value"),
        ("access set shop --group 'team\tleads'", "invalid group"),
        pytest.param(f"access set shop --group {'x' * 301}", "invalid group", id="long group"),
        ("access set shop --project shop,cart", "repeat --project for each name"),
        ("access set shop --environment Staging", "invalid environment name"),
        ("access set shop --environment previews", "--environment previews is ambiguous"),
        ("access set 'a b' --group a --no-exec", "invalid name for an access rule"),
        ("access set shop", "nothing to set"),
        ("access remove other", "access rule other not found"),
        ("token create --project shop --project ''", "not an empty value"),
        ("token create --name ci --environment ''", "not an empty value"),
        ("token create --environment previews", "is ambiguous"),
        ("token create --name ci --approve", "the role deploy may approve anyway"),
        ("token create --role admin --environment staging", "only a token of role deploy"),
        ("token create --join --environment staging", "only a token of role deploy"),
        ("token create --service web --environment staging", "that lists no services"),
        ("token create --project a --project b --set-secrets", "--set-secrets cannot be combined"),
    ],
)
async def test_invalid_limit_is_refused_and_changes_nothing(
    mill: CliRunner, cluster: ApiTestCluster, line: str, message: str
) -> None:
    node = cluster.nodes[0]
    source = Source(name="demo", url="/srv/demo", environment="previews")
    await node.ledger.propose_command(c.PutSource(source))
    await run(mill, SHOP)
    before = node.state
    result = await mill.run_async(*shlex.split(line))
    assert result.code
    assert message in " ".join(result.err.split())
    assert (node.state.ui_settings, node.state.tokens) == (before.ui_settings, before.tokens)


@pytest.mark.parametrize(
    "fields",
    [
        {"projects": []},
        {"environments": []},
        {"access_rules": []},
        {"access_rules": ["shop"]},
        {"access_rules": ["shop"], "issuer": "sso", "without": ["exec"]},
        {"access_rules": ["gone"], "issuer": "sso"},
        {"environments": ["staging"], "issuer": "sso"},
    ],
)
async def test_api_creates_no_token_whose_limits_would_get_lost(
    mill: CliRunner, cluster: ApiTestCluster, fields: dict[str, object]
) -> None:
    await run(mill, SHOP)
    body = {"role": "deploy", "name": "ada", "expires": "1h", **fields}
    assert (await cluster.client().post("/v1/tokens", json=body)).status_code in (409, 422)


async def test_script_cannot_store_a_blank_group_or_lists_without_a_limit(
    cluster: ApiTestCluster,
) -> None:
    api = cluster.client()
    rule = {"groups": ["team"], "no_exec": True}
    for fields, message in (
        ({"groups": [" "]}, "invalid group"),
        ({"projects": [f"project-{n}" for n in range(101)]}, "too many projects"),
    ):
        assert message in (await api.put("/v1/access-rules/rule-0", json=rule | fields)).text
    rules = (AccessRule(groups=("a",), grant=replace(SHOP_GRANT, rule=f"r{n}")) for n in range(100))
    await cluster.nodes[0].ledger.propose_command(c.ConfigureWebUi(UiSettings(access=(*rules,))))
    assert "limit of 100" in (await api.put("/v1/access-rules/more", json=rule)).text
    assert (await api.put("/v1/access-rules/r0", json=rule)).is_success


async def test_rule_warns_of_a_role_that_hides_it_and_of_unknown_names(
    mill: CliRunner, oidc: FakeOidcProvider
) -> None:
    output = await run(mill, "access set a --group ops --project shpo --environment stage")
    assert "rule a does not limit ops, because the role admin gives access to everything" in output
    assert "project shpo has no services yet" in output
    assert "no source has the environment stage yet" in output
    assert "does not limit" not in await run(mill, "access set a --group staff")
    assert "rule a does not limit everyone" in await run(mill, "ui set --deploy '*'")


async def test_rules_replace_roles_and_end_with_their_provider(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await run(mill, SHOP, "ui set --issuer ''")
    assert cluster.nodes[0].state.ui_settings.access == ()
    connect = f"ui set --issuer {oidc.url} --client-id mill --secret oidc"
    assert "mill access set" in (await mill.run_async(*connect.split())).err
    assert "access rules need single sign-on" in await run(mill, SHOP)
    await run(mill, connect)
    assert await is_signed_in(await sign_in_as(cluster, oidc, "ada@example.com", "team"))


@pytest.mark.parametrize(
    "options",
    ["--project a", "--project a --project a --no-exec", "--project a --set-secrets", "--no-exec"],
)
async def test_token_that_the_previous_version_could_create_needs_no_new_format(
    mill: CliRunner, cluster: ApiTestCluster, options: str
) -> None:
    await run(mill, f"token create --name ci {options}")
    token = find_token(cluster, "ci")
    assert min_data_format_version_for(token).format < 21
    assert token.project == ("a" if "--project" in options else "")


async def test_grants_are_refused_while_an_older_node_exists() -> None:
    async with running_cluster(format=20) as older:
        api = older.client()
        for response in (
            await api.put("/v1/access-rules/a", json={"groups": ["a"], "no_exec": True}),
            await api.post("/v1/tokens", json={"role": "deploy", "environments": ["staging"]}),
        ):
            assert response.is_error
            assert "node-1" in response.text
        await upgrade_node_format(older.nodes[0].ledger)
        assert (
            await api.post("/v1/tokens", json={"role": "deploy", "projects": ["a", "b"]})
        ).is_success


async def test_token_list_whoami_and_the_web_ui_show_the_grants(
    mill: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    await run(mill, SHOP, TESTING, "access set odd --group '<b>' --no-exec")
    options = "--project cart --project shop --environment staging --no-exec --approve"
    assert f"role deploy for {options}" in await run(mill, f"token create --name ci {options}")
    browser = await sign_in_as(cluster, oidc, "ada@example.com", "team", "developers")
    listing = await run(mill, "token list")
    assert options in listing
    assert "shop: --project cart --project shop --approve; testing: --environment" in listing
    assert "deploy --no-exec" not in listing
    rows = json.loads(await run(mill, "token list --json"))["tokens"]
    assert [grant["rule"] for row in rows for grant in row.get("grants", ())].count("shop") == 1
    page = (await browser.get("/settings/tokens")).text
    assert (
        "only for cart, shop in all environments, with shells, may approve (rule shop); and for "
        "all projects in staging, without shells (rule testing)."
    ) in page
    assert "For team, leads: cart, shop in all environments" in page
    assert "For &lt;b&gt;: all projects" in page
    token = json.loads(await run(mill, f"token create {options} --json"))["token"]
    identity = await run(mill, f"--token {token} whoami")
    assert re.search(f"Grants:? +{options}", identity)
    assert "role read for all projects" not in page + listing
    reader = await sign_in_as(cluster, oidc, "bob@example.com", "team", "staff")
    for text in ((await reader.get("/settings/tokens")).text, await run(mill, "token list")):
        assert "role read for all projects" in text
