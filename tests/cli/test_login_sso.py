"""`mill login --sso` and `mill token print`, on three nodes with TLS."""

from __future__ import annotations

import asyncio
import re
import sys
import tomllib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from reconciler.api.server.browser_session import SEALED_LOGIN_TTL_MS, SESSION_TTL_MS
from reconciler.api.token_formats import (
    LoginCode,
    compute_pkce_challenge,
    format_login_code,
    parse_login_code,
)
from reconciler.cli.contexts import ClusterContext, save_and_select_context
from reconciler.util.clock import format_rfc3339
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import TOKENS, ApiTestCluster, running_cluster
from tests.cli.conftest import CliRunner
from tests.cli.sign_on_terminal import Terminal, visit
from tests.ui.oidc_provider import FakeOidcProvider
from tests.ui.sign_on import oidc

__all__ = ["oidc"]

VERIFIER = "v" * 43
QUERY = {"challenge": compute_pkce_challenge(VERIFIER), "port": "5000", "state": "s"}


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(3, tls=True, format=FORMAT) as three:
        yield three


async def redeem(cluster: ApiTestCluster, code: str, verifier: str = VERIFIER) -> httpx.Response:
    body = {"code": code, "verifier": verifier}
    return await cluster.client(0, token=None).post("/v1/login", json=body)


@pytest.fixture
def terminal(offline: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider) -> Terminal:
    return Terminal(offline, cluster, oidc)


def contexts_path() -> Path:
    return Path.home() / ".config" / "mill" / "contexts.toml"


def read_contexts() -> dict[str, Any]:
    return tomllib.loads(contexts_path().read_text())["contexts"]


async def test_code_needs_its_verifier_within_five_minutes_and_is_no_session(
    cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    page = await visit(cluster, oidc, f"/sign-in?{httpx.QueryParams(QUERY)}")
    assert page.link == f"http://127.0.0.1:5000/?state=s&code={page.code}"
    assert all("-sign-in=" in item for item in page.response.headers.get_list("set-cookie"))
    sealed = parse_login_code(page.code).token
    for text in (page.code, sealed, sealed.partition(".")[2]):
        assert (await cluster.client(token=None).get(f"/in/{text}")).status_code == 401
        assert (await cluster.client(token=text).get("/v1/token")).status_code == 401
    for wrong in ("w" * 43, "", QUERY["challenge"]):
        assert (await redeem(cluster, page.code, wrong)).status_code == 403

    token = (await redeem(cluster, page.code)).json()["token"]
    caller = (await cluster.client(token=token).get("/v1/token")).json()
    assert (caller["name"], caller["role"]) == ("ann@example.com", "admin")
    assert caller["expires_at"] == format_rfc3339(cluster.clock.wall_ms() + SESSION_TTL_MS)
    cluster.clock.advance(SEALED_LOGIN_TTL_MS / 1000)
    assert (await redeem(cluster, page.code)).status_code == 403


async def test_invalid_link_does_not_reach_the_provider(
    cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    for change in (
        {"port": "80@other.test"},
        {"port": "65536"},
        {"port": "\N{ARABIC-INDIC DIGIT FIVE}"},
        {"state": 'x"&code=y'},
        {"challenge": ""},
    ):
        response = await cluster.client(token=None).get("/sign-in", params=QUERY | change)
        assert response.status_code == 400, change


async def test_refused_user_gets_no_code(cluster: ApiTestCluster, oidc: FakeOidcProvider) -> None:
    oidc.claims["groups"] = ["guests"]
    page = await visit(cluster, oidc, f"/sign-in?{httpx.QueryParams(QUERY)}")
    assert page.response.status_code == 403
    assert "command line is not signed in" in page.response.text


async def test_login_waits_for_the_upgrade_of_all_nodes(oidc: FakeOidcProvider) -> None:
    async with running_cluster(2, format=20) as older:
        sign_in = {"issuer": oidc.url, "client": "mill", "roles": {"read": ["*"]}}
        await older.client().put("/v1/pages", json={"sign_in": sign_in})
        browser = older.client(token=None)
        assert (await browser.get("/sign-in")).status_code == 303
        refusal = await browser.get("/sign-in", params=QUERY)
        assert refusal.is_error
        assert "node-1" in refusal.text


@pytest.mark.slow
async def test_second_login_renews_its_context_and_never_replaces_a_hand_made_token(
    terminal: Terminal, cluster: ApiTestCluster
) -> None:
    mill = terminal.mill
    body = {"role": "admin", "name": "root"}
    created = (await cluster.client().post("/v1/tokens", json=body)).json()
    assert (await mill.run_async("login", created["login"])).code == 0
    ((lasting_name, lasting),) = read_contexts().items()

    await terminal.log_in(cluster.nodes[1].url)
    first = (await mill.run_async("token", "print")).out.strip()
    assert await terminal.read_git_password() == first != created["token"]
    await terminal.log_in()
    second = (await mill.run_async("token", "print")).out.strip()
    assert await terminal.read_git_password() == second != first
    await terminal.log_in(f"{cluster.nodes[2].url}/sources")
    assert read_contexts().keys() == {lasting_name, f"{lasting_name}-sso"}
    assert read_contexts()[lasting_name] == lasting

    await mill.run_async("context", "use", lasting_name)
    contexts_path().write_text(contexts_path().read_text().replace(f"{lasting_name}-sso", "a-sso"))
    assert await terminal.read_git_password() == created["token"]


@pytest.mark.slow
async def test_sign_ons_to_several_clusters_keep_their_contexts_and_their_tokens_apart(
    terminal: Terminal, cluster: ApiTestCluster
) -> None:
    """A restored copy has the same CA, and a cluster in another network the same address."""
    others = {
        "copy": ClusterContext(("127.0.0.1:1",), "copy-token", cluster.ca.cert_pem.decode()),
        "office": ClusterContext((cluster.nodes[0].url,), "office-token", "office-ca.pem"),
    }
    for name, context in others.items():
        save_and_select_context(name, replace(context, sign_on=f"https://{name}.example.com"))
    before = read_contexts()
    await terminal.log_in(cluster.nodes[1].url)
    assert {name: read_contexts()[name] for name in others} == before

    mill = terminal.mill
    token = (await mill.run_async("token", "print")).out.strip()
    await mill.run_async("context", "delete", "office")
    await mill.run_async("context", "use", "copy")
    assert await terminal.read_git_password() == token
    await mill.run_async("context", "delete", "copy")
    assert await terminal.read_git_password() == token


@pytest.mark.slow
async def test_sign_on_to_a_rebuilt_cluster_renews_the_context_of_its_web_ui(
    terminal: Terminal, cluster: ApiTestCluster
) -> None:
    url = cluster.nodes[1].url
    lost = ClusterContext(("127.0.0.1:1",), "lost-token", "lost-ca.pem", sign_on=url)
    save_and_select_context("shop", lost)
    await terminal.log_in()
    assert read_contexts().keys() == {"shop"}
    assert (await terminal.mill.run_async("whoami")).code == 0


async def test_line_of_a_rebuilt_cluster_gets_the_saved_token_only_after_a_confirmation(
    offline: CliRunner, cluster: ApiTestCluster
) -> None:
    save_and_select_context("shop", ClusterContext(("127.0.0.1:1",), TOKENS["admin"]))
    created = await cluster.client().post("/v1/tokens", json={"role": "read", "name": "bob"})
    code = parse_login_code(created.json()["login"])
    line = format_login_code(LoginCode("shop", code.addresses, "", "", code.fingerprint))
    refused = await offline.run_async("login", line, stdin=b"y\n")
    assert "not confirmed" in refused.err
    assert read_contexts()["shop"]["addresses"] == ["127.0.0.1:1"]
    assert (await offline.run_async("login", line, stdin=b"shop\n")).code == 0
    assert read_contexts()["shop"]["addresses"] == list(code.addresses)


@pytest.mark.slow
async def test_end_of_the_token_is_announced_and_refusals_name_the_login(
    terminal: Terminal, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    mill = terminal.mill
    url = cluster.nodes[1].url
    await terminal.log_in(url)
    (context,) = read_contexts().values()
    for minutes, warnings in ((31, 0), (29, 1)):
        now_s = cluster.clock.wall_ms() / 1000 + SESSION_TTL_MS / 1000 - minutes * 60
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("time.time", lambda now_s=now_s: now_s)
            for command in ("whoami", "token print", "token revoke --user nobody --yes"):
                result = await mill.run_async(*command.split())
                expected = f"your sign-in ends in {minutes} min"
                assert result.err.count(expected) == warnings, command

    cluster.clock.advance(SESSION_TTL_MS / 1000)
    for is_forgotten in (False, True):
        if is_forgotten:  # any sign-in deletes the expired sessions
            await visit(cluster, oidc, "/sign-in")
        for command in ("status", "whoami", "token print", "events --follow"):
            result = await mill.run_async(*command.split())
            assert (result.code, result.out) == (4, ""), command
            assert f"mill login --sso {url}" in result.err
        git = cluster.client(token=None)
        refusal = await git.get("/git/app.git/info/refs", auth=("mill", context["token"]))
        assert (refusal.status_code, "mill login --sso" in refusal.text) == (401, True)
    assert "--sso" not in (await mill.run_async("whoami", "--token", "another")).err
    assert (await mill.run_async("whoami", "--token", TOKENS["admin"])).code == 0
    await terminal.log_in()
    assert (await mill.run_async("whoami")).code == 0


@pytest.mark.slow
async def test_code_that_is_pasted_over_several_lines_signs_in_the_real_program(
    offline: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "reconciler.cli.main", "login", "--sso", cluster.nodes[1].url),
        env={"HOME": str(Path.home()), "SSH_CONNECTION": "192.0.2.1 1 192.0.2.2 22"},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        prompt = (await process.stderr.readuntil(b"paste the code")).decode()
        page = await visit(cluster, oidc, re.findall(r"https://\S+", prompt)[0])
        process.stdin.write(f"\n{page.code[:80]}\r\n {page.code[80:]}\r\n".encode())
        assert await process.wait() == 0, await process.stderr.read()
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()
    assert (await offline.run_async("whoami", "--quiet")).out == "ann@example.com\n"


async def test_code_of_another_login_or_of_an_admin_saves_nothing(
    offline: CliRunner, cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    offline.monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 1 192.0.2.2 22")
    offline.monkeypatch.delenv("BROWSER", raising=False)
    code = (await visit(cluster, oidc, f"/sign-in?{httpx.QueryParams(QUERY)}")).code
    body = {"role": "read", "name": "bob"}
    hand_made = (await cluster.client().post("/v1/tokens", json=body)).json()["login"]
    sso = ("login", "--sso", cluster.nodes[0].url)
    for words, pasted, message in (
        (sso, code, "belongs to another login"),
        (sso, code[:-20], "incomplete"),
        (sso, hand_made, "not from a sign-on"),
        (("login",), code, "only in the command that printed its link"),
        (("login", "--sso"), "", "no host is given"),
        (("login", "--sso", "http://mill.example.com"), "x", "http works only on loopback"),
        (("login", "--sso", "ann@example.com"), "x", "invalid host"),
        (("login", "--sso", hand_made), "x", "invalid host"),
    ):
        result = await offline.run_async(*words, stdin=pasted.encode())
        assert result.code != 0
        assert message in result.err
        assert hand_made not in result.err
    assert not contexts_path().exists()


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("Mill.Example.com", "https://mill.example.com"),
        ("mill.example.com:8443/", "https://mill.example.com:8443"),
        ("192.0.2.1", "https://192.0.2.1:4400"),
        ("https://192.0.2.1", "https://192.0.2.1"),
        ("127.0.0.1:4410", "http://127.0.0.1:4410"),
    ],
)
def test_link_leads_to_the_web_ui_of_the_host(offline: CliRunner, host: str, url: str) -> None:
    offline.monkeypatch.setenv("SSH_CONNECTION", "192.0.2.1 1 192.0.2.2 22")
    offline.monkeypatch.delenv("BROWSER", raising=False)
    assert f" {url}/sign-in?challenge=" in offline("login", "--sso", host, stdin=b"no code\n").err


@pytest.mark.slow
async def test_proxy_of_mill_open_leads_to_the_node_that_made_the_link(
    offline: CliRunner, cluster: ApiTestCluster
) -> None:
    created = await cluster.client().post("/v1/tokens", json={"role": "read", "name": "ann"})
    assert (await offline.run_async("login", created.json()["login"])).code == 0
    await cluster.nodes[0].server.stop()
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-um", "reconciler.cli.main", "open", "--print"),
        env={"HOME": str(Path.home())},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        link = (await process.stdout.readline()).decode().strip()
        browser = cluster.client(token=None)
        assert [(await browser.get(link)).status_code for _ in range(2)] == [303, 401]
    finally:
        process.kill()
        await process.communicate()
