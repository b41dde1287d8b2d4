"""Sign in through a real Envoy and real authentication services, as
docs/reference/forward-auth.md sets them up: `make soak PARTS=auth-services`.

oauth2-proxy comes from conda-forge. tinyauth is skipped unless it is on the PATH.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import httpx
import pytest

from reconciler.executor.leader.deploy.forward_auth_probe import (
    list_forward_auth_warnings,
    probe_forward_auth,
)
from reconciler.fsm.state import State
from tests.edge.backends import EchoBackend, free_port
from tests.edge.conftest import new_ingress, start_envoy_harness
from tests.edge.forward_auth_routes import HOST, publish_routes
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.executor.leader.helpers import deploy_of
from tests.language.manifests import read_texts
from tests.support.conda_programs import require_program

PASSWORD = "password"
BCRYPT = "$2b$04$t3lUyd36THTlLznIGgVUFOwPB.m2wRrtKCyqXoXsa7RKz9aWflXXa"
OFFICE = "192.0.2.66"
START_TIMEOUT_S = 120
BROWSER = {"host": HOST, "accept": "text/html", "user-agent": "Gecko", "x-forwarded-proto": "https"}


class Site:
    """An application behind an ingress with a trusted proxy, and its authentication service."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.web, self.sso = EchoBackend("web"), EchoBackend("sso")
        self.sso.port = free_port(self.sso.address)
        self.sso_url = f"http://{self.sso.address}:{self.sso.port}"

    @contextlib.asynccontextmanager
    async def run(self, argv: Sequence[str], env: Mapping[str, str]) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            process = await asyncio.create_subprocess_exec(
                *argv, cwd=self.directory, env={**os.environ, **env}
            )
            stack.push_async_callback(process.wait)
            stack.callback(lambda: process.returncode is None and process.kill())
            await self.web.start()
            stack.push_async_callback(self.web.kill_node)
            self.harness = await stack.enter_async_context(
                start_envoy_harness(self.directory, new_ingress(("127.0.0.0/8",)))
            )
            async with asyncio.timeout(START_TIMEOUT_S):
                while not await self._is_listening():
                    assert process.returncode is None, f"{argv[0]} has exited"
                    await asyncio.sleep(0.1)
            yield

    async def _is_listening(self) -> bool:
        with contextlib.suppress(OSError):
            (await asyncio.open_connection(self.sso.address, self.sso.port))[1].close()
            return True
        return False

    async def guard(self, url: str, header: str) -> list[str]:
        """Protect the application with this URL, and return the warnings of its deploy."""
        body = f'tls = false; forward_auth = "http://sso{url}"; auth_headers = ["{header}"]'
        await publish_routes(self.harness, [body], self.web, self.sso)
        route = f'route "{HOST}" {{ {body.replace("false", "true")} }}'
        (spec,) = read_texts(
            f'service "web" {{ image = "a"; port = 1; {route} }}'
        ).manifest.services
        state = with_live_service(State(), spec, "127.77.0.1")
        state = with_live_service(state, service_spec("sso"), "127.77.0.2")
        state = with_alloc(state, "sso-1", "sso", self.sso.address, self.sso.port)
        return await list_forward_auth_warnings(
            partial(probe_forward_auth, ""), state, deploy_of("web")
        )

    async def request(self, path: str, method: str = "GET", **headers: str) -> httpx.Response:
        ingress = self.harness.ingress
        # The proxy appends the client's address to the one that the client claims.
        forwarded = {"x-forwarded-for": f"{OFFICE}, 203.0.113.9", "x-real-ip": OFFICE}
        async with httpx.AsyncClient(trust_env=False, timeout=30) as client:
            return await client.request(
                method,
                f"http://{ingress.address}:{ingress.http_port}{path}",
                headers=BROWSER | forwarded | headers,
            )

    async def sign_in(self, path: str, **body: dict[str, str]) -> str:
        """Post credentials to the authentication service, and return the session cookie."""
        async with httpx.AsyncClient(trust_env=False, timeout=60) as client:
            headers = BROWSER | {"host": "auth.example.com"}
            response = await client.post(self.sso_url + path, headers=headers, **body)
        return response.headers.get_list("set-cookie")[-1].partition(";")[0]

    async def assert_guards(self, url: str, header: str, cookie: str, denial: int) -> None:
        assert await self.guard(url, header) == []
        served = self.web.request_count
        for path in ("/", "/ping", "/a;b&path=/public?path=/public&allowed_groups=ops"):
            response = await self.request(path, **{header: "root"})
            assert (url, path, response.status_code) == (url, path, denial)
        assert self.web.request_count == served
        for method in ("GET", "POST"):
            response = await self.request("/page?a=1", method, cookie=cookie, **{header: "root"})
            assert (url, response.status_code) == (url, 200)
            assert response.json()["headers"][header] == "joe"


def find_program(name: str) -> str:
    return shutil.which(name) or pytest.skip(f"{name} is not on the PATH")


@pytest.mark.parametrize("status", [200, 202])
async def test_oauth2_proxy(tmp_path: Path, status: int) -> None:
    site, user = Site(tmp_path), "x-auth-request-user"
    (tmp_path / "users").write_text(f"joe:{BCRYPT}\n")
    options = f"""
        --http-address={site.sso.address}:{site.sso.port} --upstream=static://{status}
        --reverse-proxy --set-xauthrequest --email-domain=* --cookie-secret={"k" * 32}
        --client-id=a --client-secret=b --htpasswd-file=users --htpasswd-user-group=ops
        --trusted-ip={OFFICE} --real-client-ip-header=X-Forwarded-For
    """
    async with site.run([str(require_program("oauth2-proxy")), *options.split()], {}):
        cookie = await site.sign_in(
            "/oauth2/sign_in", data={"username": "joe", "password": PASSWORD}
        )
        for url in ("", "/check"):
            await site.assert_guards(url, user, cookie, 403)
        for url in ("/oauth2/auth", "/oauth2/auth?allowed_groups=ops"):
            await site.assert_guards(url, user, cookie, 401)
        await site.guard("/oauth2/auth?allowed_groups=admins", user)
        assert (await site.request("/?a&allowed_groups=ops", cookie=cookie)).status_code == 403
        (warning,) = await site.guard("/ping?", user)
        assert "without credentials" in warning.text


async def test_shared_oauth2_proxy_remembers_the_host_and_page(tmp_path: Path) -> None:
    site = Site(tmp_path)
    callback = "https://auth.example.com/oauth2/callback"
    options = f"""
        --http-address={site.sso.address}:{site.sso.port} --upstream=static://202
        --reverse-proxy --email-domain=* --cookie-secret={"k" * 32} --client-id=a --client-secret=b
    """
    env = {
        "OAUTH2_PROXY_REDIRECT_URL": callback,
        "OAUTH2_PROXY_COOKIE_DOMAINS": ".example.com",
        "OAUTH2_PROXY_WHITELIST_DOMAINS": ".example.com",
        "OAUTH2_PROXY_SKIP_PROVIDER_BUTTON": "true",
    }
    async with site.run([str(require_program("oauth2-proxy")), *options.split()], env):
        assert await site.guard("", "x-auth-request-user") == []
        forged = {"x-auth-request-redirect": "https://other.example.com/"}
        response = await site.request("/page?a=1", **forged)
    query = httpx.URL(response.headers["location"]).params
    assert query["redirect_uri"] == callback
    assert query["state"].partition(":")[2] == f"https://{HOST}/page?a=1"


async def test_tinyauth(tmp_path: Path) -> None:
    site, user = Site(tmp_path), "remote-user"
    env = {
        "TINYAUTH_APPURL": "https://auth.example.com",
        "TINYAUTH_AUTH_USERS": f"joe:{BCRYPT}",
        "TINYAUTH_SERVER_ADDRESS": site.sso.address,
        "TINYAUTH_SERVER_PORT": str(site.sso.port),
        "TINYAUTH_ANALYTICS_ENABLED": "false",
        "TINYAUTH_APPS_APP_CONFIG_DOMAIN": HOST,
        "TINYAUTH_APPS_APP_PATH_ALLOW": "^/public$",
        "TINYAUTH_APPS_APP_IP_BYPASS": OFFICE,
        "DOCKER_HOST": f"unix://{tmp_path}/no-docker.sock",
    }
    async with site.run([find_program("tinyauth")], env):
        cookie = await site.sign_in(
            "/api/user/login", json={"username": "joe", "password": PASSWORD}
        )
        await site.assert_guards("/api/auth/traefik", user, cookie, 302)
        assert (await site.request("/public")).status_code == 200
        (warning,) = await site.guard("/check", user)
        assert "without credentials" in warning.text
