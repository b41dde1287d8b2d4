"""Follow the recipes that change access, on a busy shop: `make soak PARTS=recipes`."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Mapping
from pathlib import Path

import httpx
import pytest

from reconciler.api.calls.tokens import ListTokens
from reconciler.api.types.tokens import TokenRow
from tests.docs.sections import read_blocks
from tests.end_to_end.busy_shop import BusyShop, open_shop, read_steps
from tests.end_to_end.guides import find_missing_lines
from tests.support.wait import wait_until
from tests.ui.oidc_provider import CLIENT_SECRET, FakeOidcProvider, run_oidc_provider

pytestmark = pytest.mark.containers

NOT_ALLOWED = 4
PROBES = {
    "read": "mill ps",
    "production": "mill scale web-shop=1",
    "staging": "mill scale web-shop-staging=1",
    "shell": "mill exec web-shop -- true",
    "get-secret": "mill secret get db.password-shop",
    "set-secret": "echo value | mill secret set probe",
}
DEPLOY = {"read", "production", "staging", "shell"}
TEAM = ("team", "correct horse")
SITE = """
project = "NAME"
service "web" {
  image   = "REGISTRY/busy-shop:1"
  command = ["/app/shop.py", "web"]
  port    = 8080
  bake    = "100ms"
  env { VERSION = "v1" }
  route "NAME.example.com" { }
}
"""


async def test_tokens_passwords_and_gates_admit_only_whom_the_manual_names(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry, is_project=True) as shop:
        await shop.check_recipes(
            create_tokens,
            revoke_tokens,
            collect_metrics,
            limit_source,
            protect_staging,
            share_secrets_with_staging,
            run_previews,
            protect_production,
            serve_dashboard,
            sign_on,
        )


async def create_token(
    shop: BusyShop, address: str, names: Mapping[str, str] = {}, after: str = ""
) -> list[str]:
    """Follow a section, and return the tokens that it has created."""
    names = {"mill token create": "mill --quiet token create", **names}
    return re.findall(r"(?m)^mill_\S+$", await shop.follow(address, names, after=after))


async def is_allowed(shop: BusyShop, token: str, command: str) -> bool:
    code, output = await shop.attempt(f"export MILL_TOKEN={token}\n{command}")
    assert code in (0, NOT_ALLOWED), output
    return code == 0


async def list_rights(shop: BusyShop, token: str) -> set[str]:
    return {name for name, command in PROBES.items() if await is_allowed(shop, token, command)}


async def add_token(shop: BusyShop, name: str) -> str:
    return re.findall(r"mill_\S+", await shop.run(f"mill --quiet token create --name {name}"))[0]


async def fetch_status(shop: BusyShop, host: str, path: str = "/", *, login: bool = False) -> int:
    async with httpx.AsyncClient(trust_env=False, auth=TEAM if login else None) as client:
        url = f"http://127.0.0.1:{shop.cluster.http_port()}{path}"
        return (await client.get(url, headers={"Host": host})).status_code


async def wait_for_status(shop: BusyShop, host: str, status: int, *, login: bool = False) -> None:
    async def has_status() -> bool:
        return await fetch_status(shop, host, login=login) == status

    await wait_until(has_status, f"status {status} from {host}")


async def add_repository(shop: BusyShop, name: str) -> None:
    shop.write(f"{name}/app.mill", SITE.replace("NAME", name))
    await shop.run(f"cd {name}; git init -qb main; git add .; git commit -qm 'Add the site'")


def replace_forge(shop: BusyShop) -> dict[str, str]:
    return {"https://git.example.com/team": f"file://{shop.home}", ".git": ""}


async def create_tokens(shop: BusyShop) -> None:
    async def check(address: str, *rights: set[str], names: Mapping[str, str] = {}) -> None:
        tokens = await create_token(shop, address, names)
        assert tuple([await list_rights(shop, token) for token in tokens]) == rights, address

    await check("docs/reference/security.md#give-a-teammate-access", DEPLOY)
    await check("docs/reference/security.md#choose-a-role", {"read"}, DEPLOY)
    await check(
        "docs/reference/security.md#replace-a-lost-admin-token", {*PROBES}, names={"sudo ": ""}
    )
    await check(
        "docs/reference/security.md#limit-a-token-to-some-services",
        DEPLOY - {"staging"},
        names={"--service web": "--service web-shop"},
    )
    await check(
        "docs/reference/security.md#keep-a-token-away-from-shells-and-secrets",
        {*PROBES} - {"shell", "get-secret"},
        {"read", "set-secret"},
    )
    await check("docs/reference/access.md#give-a-token-a-grant", {"read", "staging"})
    await check("docs/guides/ci.md#set-up", DEPLOY, names={"> ci-token": "| tee ci-token"})


async def revoke_tokens(shop: BusyShop) -> None:
    ci, alice, bob = [await add_token(shop, name) for name in ("old-ci", "alice", "bob")]
    names = {"t-bjlofsfc": "old-ci", "--user alice ": "--yes --user alice "}
    await shop.follow("docs/reference/security.md#revoke-access", names)
    allowed = [await is_allowed(shop, token, "mill ps") for token in (ci, alice, bob)]
    assert allowed == [False, False, True]


async def collect_metrics(shop: BusyShop) -> None:
    address = "docs/reference/monitoring.md#collect-metrics-with-prometheus"
    output = await shop.follow(address, {"http://127.0.0.1:4400": "$MILL_ADDRESS"})
    assert "mill_service_replicas" in output
    assert await list_rights(shop, (shop.home / "mill-token").read_text().strip()) == {"read"}


async def limit_source(shop: BusyShop) -> None:
    await add_repository(shop, "photos")
    address = "docs/reference/projects.md#limit-a-token-or-a-source-to-a-project"
    (token,) = await create_token(shop, address, replace_forge(shop), "mill git wait photos")
    assert await list_rights(shop, token) == {"read"}
    assert await is_allowed(shop, token, "mill restart web-photos")

    manifest = SITE.replace("NAME", "photos").replace('"v1"', '"${secret(db.password-shop)}"')
    shop.write("photos/app.mill", f'global_secrets = ["db.password-shop"]\n{manifest}')
    await shop.run(f"""
        git -C photos commit -qam 'Use a secret of the shop'
        mill git add photos-staging file://{shop.home}/photos --services '*-photos-staging' \\
          --environment staging --environment-host photos.staging.example.com
    """)
    for_production, for_staging = read_steps(
        "docs/reference/projects.md#allow-a-volume-or-a-secret-for-a-limited-source"
    )
    for_staging = for_staging.replace(" staging ", " photos-staging ")
    for_staging = for_staging.replace("key-clinic", "db.password-shop")
    for source, steps in (("photos", for_production), ("photos-staging", for_staging)):
        wait = f'mill git wait {source} --commit "$(git rev-parse HEAD)" --timeout 2m'
        code, output = await shop.attempt(f"cd photos; mill git sync {source}; {wait}")
        assert code != 0
        assert "db.password-shop" in output
        await shop.run(f"cd photos\n{steps}{wait}")
    await shop.run("mill git remove photos-staging --prune")


async def protect_staging(shop: BusyShop) -> None:
    host = shop.hosts["staging"]
    await shop.follow("docs/reference/environments.md#protect-staging-with-a-password")
    await wait_for_status(shop, host, 401)
    assert await fetch_status(shop, host, login=True) == 200
    assert await fetch_status(shop, host, "/hooks/pay") == 200
    assert await fetch_status(shop, shop.hosts["shop"]) == 200
    await shop.run("mill git set staging --auth ''")
    await wait_for_status(shop, host, 200)


async def share_secrets_with_staging(shop: BusyShop) -> None:
    await shop.run("""
        echo live | mill secret set key-shop; echo shared | mill secret set smtp.key-shop
        echo sandbox > password.txt
    """)
    address = "docs/reference/environments.md#give-staging-its-own-secrets"
    await shop.follow(address, {"db.password-staging": "key-shop-staging"})
    shop.edit("VERSION ", 'KEYS = "${secret(key)} ${secret(smtp.key)}"\n    VERSION ')
    await shop.commit()
    for service, keys in (("web-shop", "live shared"), ("web-shop-staging", "sandbox shared")):
        assert keys in await shop.run(f"mill exec {service} -- sh -c 'echo $KEYS'")


async def run_previews(shop: BusyShop) -> None:
    host = "feature-login.preview.example.com"
    await shop.follow("docs/reference/previews.md#deploy-a-preview-for-each-branch")
    await shop.follow(
        "docs/reference/previews.md#let-previews-use-secrets",
        {"maps.key,ghcr": "db.password-shop,key-shop,smtp.key-shop"},
    )
    await shop.run("mill volume backup db-data-shop")
    await shop.follow("docs/reference/previews.md#choose-a-previews-database-contents")
    # The preview has production's queue, so the branch leaves the worker out.
    await shop.run("git -C shop worktree add -q ../login -b feature/login")
    shop.write("login/app.mill", re.sub(r'(?s)service "worker".*?\n}\n', "", shop.manifest))
    await shop.run("git -C login commit -qam 'Add a login'")
    await wait_for_status(shop, host, 200, login=True)
    assert await fetch_status(shop, host) == 401

    await shop.follow("docs/reference/previews.md#remove-a-preview")
    await wait_for_status(shop, host, 404, login=True)


async def protect_production(shop: BusyShop) -> None:
    ada, bob = [await add_token(shop, name) for name in ("ada", "bob")]
    await shop.run("mill git gate shop --approval")
    await shop.follow("docs/reference/gates.md#limit-who-may-approve", {" prod ": " shop "})
    address = "docs/reference/gates.md#protect-production-from-manual-deploys"
    await shop.follow(address, {" prod ": " shop ", " blog ": " photos "})
    assert not await is_allowed(shop, bob, "mill scale worker-shop=2")

    async def is_waiting() -> bool:
        return "approval" in await shop.run("mill git list")

    shop.write("shop/app.mill", re.sub(r'"v\d+"', '"approved"', shop.manifest))
    await shop.run("git -C shop commit -qam 'Change the version'")
    await wait_until(is_waiting, "the commit waits for an approval")
    approve = 'mill git approve shop --commit "$(git -C shop rev-parse HEAD)"'
    assert not await is_allowed(shop, bob, approve)
    assert await is_allowed(shop, ada, approve)
    await shop.wait_for_sources()
    await shop.run("mill git gate shop --off")


async def sign_in(shop: BusyShop, provider: FakeOidcProvider, group: str) -> TokenRow | None:
    """Sign in as a member of a group, and return the session, or None if that is refused."""
    provider.now_s = time.time()
    provider.claims = {"email": f"{group}@example.com", "email_verified": True, "groups": [group]}
    async with httpx.AsyncClient(trust_env=False) as browser:
        redirect = await browser.get(f"{shop.cluster.dev.api_url('node-1')}/sign-in")
        browser.headers["cookie"] = redirect.headers["set-cookie"].partition(";")[0]
        response = await browser.get(provider.sign_in(redirect.headers["location"]))
    return await find_session(shop, group) if response.is_success else None


async def find_session(shop: BusyShop, group: str) -> TokenRow | None:
    async with shop.cluster.client() as client:
        rows = (await client.call(ListTokens())).tokens
    return next((row for row in rows if row.name == f"{group}@example.com"), None)


async def serve_dashboard(shop: BusyShop) -> None:
    output = await shop.follow("docs/reference/web-ui.md#serve-the-dashboard-on-your-own-domain")
    (host,) = re.findall(r"https://(mill.example.com:\d+)", output)

    async def serves_login() -> bool:
        _, page = await shop.attempt(f"curl -ksS --resolve {host}:127.0.0.1 https://{host}/login")
        return 'action="/login"' in page

    await wait_until(serves_login, "the dashboard on its domain")
    await shop.run("mill ui set --host ''")


async def sign_on(shop: BusyShop) -> None:
    async with run_oidc_provider(time.time()) as provider:
        names = {
            "mill secret set": f"echo {shlex.quote(CLIENT_SECRET)} | mill secret set",
            "https://login.example.com/realms/team": provider.url,
        }
        await shop.follow("docs/reference/web-ui.md#set-up-single-sign-on", names)
        for group, role in (("ops", "admin"), ("developers", "deploy"), ("staff", "read")):
            assert (await sign_in(shop, provider, group)).role == role
        assert await sign_in(shop, provider, "shop-team") is None

        await shop.follow("docs/reference/web-ui.md#take-a-role-away")
        assert await find_session(shop, "developers") is None
        assert await find_session(shop, "ops")

        await change_access_rules(shop, provider)
        await set_up_projects(shop, provider)


async def change_access_rules(shop: BusyShop, provider: FakeOidcProvider) -> None:
    await shop.follow("docs/reference/access.md#limit-a-group-to-projects-or-environments")
    (block,) = read_blocks("docs/reference/access.md#see-who-may-do-what")
    command, listing = block.text.removeprefix("$ ").split("\n", 1)
    assert find_missing_lines(listing, await shop.run(command)) == []
    (grant,) = (await sign_in(shop, provider, "developers")).grants
    assert grant.environments == ("previews", "staging")

    await shop.run("mill access set shop --no-approve")
    await shop.follow("docs/reference/access.md#let-a-team-approve-its-releases")
    (grant,) = (await sign_in(shop, provider, "shop-team")).grants
    assert (grant.projects, grant.no_exec, grant.approve) == (("cart", "shop"), True, True)

    await shop.follow("docs/reference/access.md#change-or-remove-a-rule")
    assert await find_session(shop, "developers") is None
    assert await find_session(shop, "shop-team")
    assert (await sign_in(shop, provider, "shop-leads")).grants == (grant,)


async def set_up_projects(shop: BusyShop, provider: FakeOidcProvider) -> None:
    add, approve = read_steps("docs/reference/access.md#set-up-ten-projects")
    for name in ("blog", "wiki"):
        await add_repository(shop, name)
    add = re.sub(r"for name in .*;", "for name in blog wiki;", add)
    for written, used in replace_forge(shop).items():
        add = add.replace(written, used)
    await shop.run(add)

    async def is_waiting() -> bool:
        return bool(re.search(r"(?m)^blog .*approval", await shop.run("mill git list")))

    await wait_until(is_waiting, "production waits for an approval", 180)
    assert await fetch_status(shop, "blog.example.com") == 404
    await shop.run(approve.replace("shop", "blog"))
    await wait_for_status(shop, "blog.example.com", 200)
    assert await fetch_status(shop, "blog.staging.example.com") == 401
    (grant,) = (await sign_in(shop, provider, "blog-team")).grants
    assert grant.projects == ("blog",)
    await check_refusals_of_projects(shop)


async def check_refusals_of_projects(shop: BusyShop) -> None:
    """Try what the set-up for ten projects refuses, with the limits of the blog's team."""

    async def is_waiting() -> bool:
        return bool(re.search(r"(?m)^wiki .*approval", await shop.run("mill git list")))

    await wait_until(is_waiting, "the wiki waits for an approval", 180)
    await shop.run("mill git approve wiki")
    await wait_for_status(shop, "wiki.example.com", 200)
    token = await add_token(shop, "team --project blog --no-exec --approve")
    site = SITE.replace("NAME", "blog")
    task = 'task "fix" { image = "REGISTRY/busy-shop:1"; command = ["true"] }'
    shop.write("changed/app.mill", site.replace('"v1"', '"v2"'))
    shop.write("added/app.mill", site + task)
    deploy = f"mill deploy --yes {shop.home}"
    expected = {
        "mill logs web-blog": True,
        "mill logs web-wiki": False,
        "mill logs --access web-wiki": False,
        "mill restart web-wiki-staging": False,
        "mill git sync wiki": False,
        "mill exec web-blog -- true": False,
        "mill scale web-blog=2": False,
        f"{deploy}/changed/app.mill": False,
        f"{deploy}/added/app.mill": False,
        f"{deploy}/added/app.mill --environment blog-staging": True,
    }
    assert {command: await is_allowed(shop, token, command) for command in expected} == expected
