"""Logins, one-time links and logouts, on a leader and a follower."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from itertools import product
from pathlib import Path

import httpx
import pytest
from msgspec.structs import force_setattr

from reconciler.api.server.audit_log import AuditLog
from reconciler.api.server.browser_session import (
    MAX_LOGIN_LINKS,
    SESSION_TTL_MS,
    BrowserSession,
    SessionCookieCipher,
)
from reconciler.api.token_formats import derive_root_token
from reconciler.fsm.apply_tokens import MAX_ENDED_SESSIONS
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import CLUSTER_KEY, TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.ui.browser import BrowserTab
from tests.ui.conftest import same_origin_headers, sign_in
from tests.ui.oidc_provider import FakeOidcProvider
from tests.ui.sign_on import is_signed_in, oidc, sign_in_as

__all__ = ["oidc"]

COOKIE = "__Host-mill-mill-test"
LOGIN_FORM_JS = "document.querySelector('.login [name=token]')"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ApiTestCluster]:
    async with running_cluster(2) as pair:
        audit = AuditLog(tmp_path, pair.clock)
        for node in pair.nodes:
            force_setattr(node.server.api.server_context.backend, "audit", audit)
        await complete_deploy(pair)
        yield pair


def copy_browser(cluster: ApiTestCluster, cookie: str, node: int = 1) -> httpx.AsyncClient:
    browser = cluster.client(node, token=None)
    browser.headers.update({"cookie": cookie, **same_origin_headers(browser)})
    return browser


async def log_out(cluster: ApiTestCluster, browser: httpx.AsyncClient) -> httpx.Response:
    """Log out at the follower. `browser` keeps its cookie."""
    response = await copy_browser(cluster, browser.headers["cookie"]).post("/logout")
    assert "Max-Age=0" in response.headers["set-cookie"]
    return response


async def create_token(cluster: ApiTestCluster, name: str, creator: str = "admin") -> dict:
    body = {"name": name, "role": "admin"}
    return (await cluster.client(token=creator).post("/v1/tokens", json=body)).json()


async def test_logout_ends_only_its_session_even_at_a_lagging_node(cluster: ApiTestCluster) -> None:
    leaver, colleague = await sign_in(cluster), await sign_in(cluster)
    fields = {"token": TOKENS["admin"]}
    renewal = await copy_browser(cluster, leaver.headers["cookie"]).post("/login", data=fields)
    renewed = copy_browser(cluster, renewal.headers["set-cookie"].partition(";")[0])
    cluster.log.lagging.add("node-2")
    assert (await log_out(cluster, renewed)).headers["location"] == "/login"
    for node in (0, 1):
        copy = copy_browser(cluster, leaver.headers["cookie"] + "=", node)
        assert not await is_signed_in(copy)
        refusal = await copy.post("/services/web/restart")
        assert "Your session has ended. Nothing was changed." in refusal.text
    assert cluster.nodes[0].deploys.service_requests == []
    assert await is_signed_in(colleague)
    assert await is_signed_in(await sign_in(cluster))
    assert cluster.nodes[0].state.format < FORMAT


async def sign_in_again(
    cluster: ApiTestCluster, oidc: FakeOidcProvider, way: str, cookie: str = ""
) -> httpx.Response:
    browser = copy_browser(cluster, cookie)
    if way == "sign-on":
        oidc.claims = {"email": "kim@example.com", "email_verified": True, "groups": ["staff"]}
        redirect = await browser.get("/sign-in")
        pending = redirect.headers["set-cookie"].partition(";")[0]
        browser.headers["cookie"] = "; ".join(filter(None, (cookie, pending)))
        return await browser.get(oidc.sign_in(redirect.headers["location"]))
    created = await create_token(cluster, "ada")
    if way == "link":
        link = await cluster.client(1, token=created["token"]).post("/v1/session")
        return await browser.get(link.json()["path"])
    token = {"token": created["token"], "code": created["login"], "same": TOKENS["admin"]}[way]
    return await browser.post("/login", data={"token": token})


WAYS = ("sign-on", "link", "token", "code", "same")


async def test_logout_leaves_no_session_of_its_browser_after_any_two_sign_ins(
    cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    colleague = await sign_in(cluster)
    for first, second in product(WAYS, WAYS):
        old = f"{COOKIE}={(await sign_in_again(cluster, oidc, first)).cookies[COOKIE]}"
        new = f"{COOKIE}={(await sign_in_again(cluster, oidc, second, old)).cookies[COOKIE]}"
        browsers = [copy_browser(cluster, cookie) for cookie in (old, new)]
        assert await is_signed_in(browsers[1]), (first, second)
        await log_out(cluster, browsers[1])
        assert not any([await is_signed_in(browser) for browser in browsers]), (first, second)
    assert not any(token.issuer for token in cluster.nodes[0].state.tokens.values())
    assert await is_signed_in(colleague)


async def test_failed_sign_in_ends_no_session_and_one_without_a_quorum_says_so(
    cluster: ApiTestCluster,
) -> None:
    other = await create_token(cluster, "ada")
    browser = copy_browser(cluster, (await sign_in(cluster)).headers["cookie"])
    assert (await browser.post("/login", data={"token": "wrong"})).status_code == 401
    assert await is_signed_in(browser)
    cluster.log.has_quorum = False
    response = await browser.post("/login", data={"token": other["token"]})
    assert "previous session has not ended" in response.text
    assert COOKIE in response.cookies


async def test_cookie_from_before_the_upgrade_works_until_its_logout(
    cluster: ApiTestCluster,
) -> None:
    cipher, until_ms = SessionCookieCipher(CLUSTER_KEY), cluster.clock.wall_ms() + 1000
    leaver, colleague = (
        copy_browser(cluster, f"{COOKIE}={cipher.encrypt(BrowserSession(TOKENS['admin'], ms))}")
        for ms in (until_ms, until_ms - 1)
    )
    foreign = {"mill-session": colleague.headers["cookie"].partition("=")[2]}
    cluster.add_token("read")
    response = await cluster.client(token="read").delete("/v1/session", headers=foreign)
    assert response.status_code == 422
    await log_out(cluster, leaver)
    assert (await is_signed_in(leaver), await is_signed_in(colleague)) == (False, True)


@pytest.mark.slow
async def test_cutoff_ends_only_the_older_sessions_of_a_token_with_many_logouts(
    cluster: ApiTestCluster,
) -> None:
    other, browsers = await sign_in(cluster), []
    for _ in range(MAX_ENDED_SESSIONS + 5):
        browsers.append(await sign_in(cluster, token=derive_root_token(CLUSTER_KEY)))
        cluster.clock.advance(1)
    oldest, kept = browsers.pop(0), browsers.pop(3)
    for browser in browsers[:MAX_ENDED_SESSIONS]:
        await log_out(cluster, browser)
    assert await is_signed_in(oldest)
    for browser in browsers[MAX_ENDED_SESSIONS:]:
        await log_out(cluster, browser)
    assert not any([await is_signed_in(browser) for browser in (oldest, *browsers)])
    assert (await is_signed_in(kept), await is_signed_in(other)) == (True, True)
    assert len(cluster.nodes[1].state.ended_sessions["node-root"]) == MAX_ENDED_SESSIONS + 1
    cluster.clock.advance(SESSION_TTL_MS / 1000 + 120)
    await log_out(cluster, await sign_in(cluster))
    assert list(cluster.nodes[1].state.ended_sessions) == ["t-admin"]


async def test_login_needs_no_quorum_and_a_logout_without_one_says_so(
    cluster: ApiTestCluster, oidc: FakeOidcProvider
) -> None:
    signed_on = await sign_in_as(cluster, oidc, "kim@example.com", "staff")
    cluster.log.has_quorum = False
    link = (await cluster.client(1).post("/v1/session")).json()["path"]
    assert (await cluster.client(1, token=None).get(link)).status_code == 303
    for browser in (await sign_in(cluster), signed_on):
        assert "could not be stored: no quorum" in (await log_out(cluster, browser)).text


async def test_logout_names_the_nodes_that_ignore_it() -> None:
    async with running_cluster(2, format=21) as cluster:
        browser = await sign_in(cluster)
        assert "older version on node-1, node-2" in (await log_out(cluster, browser)).text
        assert not await is_signed_in(browser)


async def test_link_works_once_at_its_node_and_is_no_cookie(cluster: ApiTestCluster) -> None:
    cluster.add_token("read")
    link = (await cluster.client(1).post("/v1/session")).json()["path"]
    flooder, visitor = cluster.client(1, "read"), cluster.client(1, token=None)
    flood = [(await flooder.post("/v1/session")).json()["path"] for _ in range(MAX_LOGIN_LINKS + 1)]
    assert not await is_signed_in(copy_browser(cluster, f"{COOKIE}={link.removeprefix('/in/')}"))
    assert (await cluster.client(0, token=None).get(link)).status_code == 401
    cookie = (await visitor.get(link)).cookies[COOKIE]
    for path in (link, flood[0], f"/in/{cookie}"):
        assert (await visitor.get(path)).status_code == 401
    assert link not in (await cluster.client().get("/v1/audit")).text


async def test_failed_sign_in_says_why_and_a_used_link_is_audited(cluster: ApiTestCluster) -> None:
    ada = await create_token(cluster, "ada")
    for token, words in (("", "The token is blank."), (ada["id"], "ID, not the token.")):
        response = await copy_browser(cluster, "").post("/login", data={"token": token})
        assert words in response.text
    signed_in = await sign_in(cluster)
    assert "This browser is still signed in." in (await signed_in.get("/in/used")).text
    assert "link was already used" in (await cluster.client().get("/v1/audit")).text


async def test_revoked_user_is_audited_under_each_name(cluster: ApiTestCluster) -> None:
    created, admin = await create_token(cluster, "ada"), cluster.client(1)
    for users, status in ((["ada", "a@x.test"], 200), (["a@x.test", created["token"]], 404)):
        assert (await admin.post("/v1/revocation", params={"user": users})).status_code == status
    rows = (await admin.get("/v1/audit", params={"name": "a@x.test"})).json()["calls"]
    assert {(row["name"], row["status"]) for row in rows} == {
        ("ada, a@x.test", 200),
        ("a@x.test", 404),
    }


async def test_reloaded_page_of_a_cli_login_offers_no_login_form(cluster: ApiTestCluster) -> None:
    page = (await cluster.client(token=None).get("/signed-in?state=cli-used&code=used")).text
    assert ("mill login --sso again" in page, 'action="/login"' in page) == (True, False)


@pytest.fixture(params=[1280, 360], ids=["laptop", "phone"])
def tab(chromium: BrowserTab, request: pytest.FixtureRequest) -> Iterator[BrowserTab]:
    chromium.set_viewport(request.param, 800)
    yield chromium
    chromium.reset()


def submit(tab: BrowserTab, script: str) -> str:
    """Run a script that submits a form. Return the next page's text, which must fit the screen."""
    tab.evaluate(f"window.left = true; {script}")
    tab.wait_until("!window.left && document.readyState === 'complete'")
    assert tab.evaluate("(page => page.scrollWidth <= page.clientWidth)(document.documentElement)")
    return tab.evaluate("document.body.innerText")


def log_in(tab: BrowserTab, text: str) -> str:
    return submit(tab, f"{LOGIN_FORM_JS}.value = {text!r}; {LOGIN_FORM_JS}.form.requestSubmit()")


@pytest.mark.slow
@pytest.mark.browser
async def test_logout_in_another_tab_ends_the_shell_and_the_streams_of_a_link(
    cluster: ApiTestCluster, tab: BrowserTab
) -> None:
    url = cluster.nodes[1].url
    link = url + (await cluster.client(1).post("/v1/session")).json()["path"]
    shell_text = "document.querySelector('#shell pre').innerText"

    def browse() -> None:
        tab.navigate(link)
        tab.navigate(f"{url}/services/web")
        # The page closes its own log stream, so this one shows that the server ends it.
        tab.evaluate("window.logs = new EventSource('/follow?name=web'); logs.onerror = logs.close")
        tab.evaluate("document.querySelector('[data-shell]').click()")
        tab.call("Input.insertText", text="echoed")
        tab.wait_until(f"{shell_text}.includes('echoed') && logs.readyState === 1")
        tab.evaluate("fetch('/logout', {method: 'POST'}).then(response => response.status)")
        tab.wait_until(f"{shell_text}.includes('your session has ended') && logs.readyState === 2")
        tab.wait_until("live.textContent.startsWith('Your session ended')")
        page = submit(tab, "document.querySelector('form[action$=restart]').requestSubmit()")
        assert "Nothing was changed" in page
        tab.navigate(link)
        assert "link was already used" in tab.evaluate("main.innerText")

    await asyncio.to_thread(browse)


@pytest.mark.slow
@pytest.mark.browser
async def test_second_sign_in_ends_the_shell_and_other_tabs_use_the_new_session(
    cluster: ApiTestCluster, chromium: BrowserTab
) -> None:
    tab, url = chromium, cluster.nodes[1].url
    tokens = "admin", (await create_token(cluster, "ada"))["token"]
    first, second = [
        (await cluster.client(1, token).post("/v1/session")).json()["path"] for token in tokens
    ]
    shell_text = "document.querySelector('#shell pre').innerText"

    def browse() -> None:
        tab.navigate(url + first)
        tab.navigate(f"{url}/services/web")
        tab.evaluate("document.querySelector('[data-shell]').click()")
        tab.call("Input.insertText", text="echoed")
        tab.wait_until(f"{shell_text}.includes('echoed') && stream.readyState === 1")
        tab.evaluate("window.earlier = stream; true")
        other = tab.call("Target.createTarget", url=url + second, background=True)
        tab.wait_until(f"{shell_text}.includes('your session has ended')")
        tab.wait_until("stream !== earlier && stream.readyState === 1 && !live.textContent")
        tab.call("Target.closeTarget", **other)
        tab.reset()

    await asyncio.to_thread(browse)


@pytest.mark.slow
@pytest.mark.browser
async def test_pasted_line_logs_in_and_is_audited_and_revoking_warns(
    cluster: ApiTestCluster, tab: BrowserTab
) -> None:
    url = cluster.nodes[1].url
    ada, spare = await create_token(cluster, "ada"), await create_token(cluster, "ada")
    laptop = await create_token(cluster, "laptop", ada["token"])

    def revoke(token: dict) -> str:
        tab.navigate(f"{url}/settings/tokens")
        assert "Created by ada" in tab.evaluate("main.innerText")
        form = f"""document.querySelector('form[action*="{token["id"]}"]')"""
        return submit(tab, f"{form}.typed.value = '{token['id']}'; {form}.requestSubmit()")

    def browse() -> None:
        tab.navigate(f"{url}/audit")
        assert "incomplete or corrupted" in log_in(tab, ada["login"][:-1])
        assert "Audit log" in log_in(tab, f"mill login {ada['login']}")
        submit(tab, "document.querySelector('[formaction$=logout]').click()")
        tab.navigate(f"{url}/audit")
        audit = log_in(tab, ada["login"])
        assert (audit.count("Sign in"), audit.count("Sign out")) == (3, 1)
        assert audit.count(f"ada ({ada['id']})") == 4
        for token in (spare, ada):  # the second is the session's own
            assert f"{laptop['id']} of laptop, created by ada, is still valid" in revoke(token)
        log_in(tab, laptop["login"])
        assert "Token revoked" in revoke(laptop)  # its own too, with nothing to warn about

    await asyncio.to_thread(browse)


@pytest.mark.slow
@pytest.mark.browser
async def test_long_address_fits_the_screen_and_a_revocation_shows_each_name(
    cluster: ApiTestCluster, tab: BrowserTab
) -> None:
    admin = await create_token(cluster, f"{'a' * 40}@example.com")
    await create_token(cluster, "bob")
    await cluster.client().post("/v1/revocation", params={"user": ["bob", "b@x.test"]})
    await asyncio.to_thread(tab.navigate, f"{cluster.nodes[1].url}/audit")
    assert "bob, b@x.test" in await asyncio.to_thread(log_in, tab, admin["token"])
