"""Tests of the headers that keep protected responses and errors out of shared caches."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.edge.envoy.process import stop_all_envoys
from reconciler.pki.basic_auth import parse_basic_auth_logins
from tests.edge.conftest import EnvoyHarness, EnvoyInstallation, new_ingress
from tests.edge.forward_auth_routes import build_table
from tests.edge.raw import RawResponse
from tests.edge.scripted_backend import ScriptedBackend, script_response
from tests.edge.visitors import CDN, OFFICE, OUTSIDER, visit

AUTH = 'auth = "admins"'
FORWARD_AUTH = 'forward_auth = "http://sso.mill/check?line=200&path="'
ALLOW = f'allow = ["{OFFICE}"]'
STAFF = ("Authorization: Basic am9lOnB3", f"X-Forwarded-For: {OFFICE}")
REVALIDATE = "no-cache, max-age=0"
FOR_A_YEAR = "public, max-age=31536000, immutable"
CDN_HEADERS = (
    "cdn-cache-control: max-age=60",
    "cloudflare-cdn-cache-control: max-age=60",
    "surrogate-control: max-age=60",
    "edge-control: cache-maxage=60s",
    "x-accel-expires: 60",
)


class Site:
    """A service behind an ingress that trusts the address `CDN`."""

    def __init__(self, harness: EnvoyHarness, web: ScriptedBackend, sso: ScriptedBackend) -> None:
        self.harness, self.web, self.sso = harness, web, sso
        self.address = harness.ingress.address, harness.ingress.http_port

    async def publish(self, *attributes: str, preview_auth: str = "") -> None:
        table = build_table(["\n".join(attributes)], self.web, self.sso)
        (host,) = table.hosts
        users, *_ = parse_basic_auth_logins("joe:pw")
        path = replace(host.paths[0], users=users, preview_auth=preview_auth)
        table = replace(table, hosts=(replace(host, paths=(path,)),))
        assert (await self.harness.publish(table)).acked

    async def get(self, status: int, *headers: str, source: str = CDN) -> RawResponse:
        """Return what staff receive if the service responds with this status and these headers."""
        response = await visit(self.address, source, script_response("/", status, *headers), *STAFF)
        assert response.status == status
        return response

    async def get_policy(self, status: int, *policies: str, source: str = CDN) -> str:
        headers = (f"Cache-Control: {policy}" for policy in policies)
        return "\n".join((await self.get(status, *headers, source=source)).values("cache-control"))


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EnvoyInstallation]:
    envoy = EnvoyInstallation(tmp_path_factory.mktemp("envoy"), new_ingress((CDN,)))
    yield envoy
    asyncio.run(stop_all_envoys(envoy.directory))


@pytest_asyncio.fixture
async def site(installation: EnvoyInstallation) -> AsyncIterator[Site]:
    backends = ScriptedBackend("web"), ScriptedBackend("sso")
    async with installation.attach() as harness:
        for backend in backends:
            await backend.start()
        yield Site(harness, *backends)
    for backend in backends:
        await backend.kill_node()


def set_policy(value: str) -> str:
    return f'headers {{ Cache-Control = {json.dumps(value)}; X-Frame-Options = "DENY" }}'


@pytest.mark.parametrize(
    ("rule", "source"),
    [(AUTH, CDN), (AUTH, OFFICE), (FORWARD_AUTH, CDN), (FORWARD_AUTH, OFFICE), (ALLOW, CDN)],
)
async def test_response_that_passed_a_rule_is_private(site: Site, rule: str, source: str) -> None:
    await site.publish(rule)
    for status in (200, 206, 301, 304, 410, 500):
        assert await site.get_policy(status, source=source) == "private"
    for policies, expected in {
        (FOR_A_YEAR,): "private, max-age=31536000, immutable",
        ("PUBLIC ,S-MaxAge=9,", "no-transform"): "private, no-transform",
        ('private="a, b", no-cache="c, public"',): 'private, no-cache="c, public"',
        (r'a="\", public", public, publicity',): r'private, a="\", public", publicity',
        ('a="unclosed, s-maxage=9',): 'private, a="unclosed',
        ("no-store",): "private, no-store",
        ("",): "private",
    }.items():
        assert await site.get_policy(200, *policies, source=source) == expected
    sent = (*CDN_HEADERS, "Any-Cache-Control: public", 'ETag: "a"')
    received = (await site.get(304, *sent, source=source)).headers
    assert received.keys() - {"date", "content-length"} == {"cache-control", "etag"}


async def test_private_response_keeps_headers_that_forbid_caching(site: Site) -> None:
    await site.publish(AUTH, 'headers { X-Accel-Expires = "0" }')
    assert (await site.get(200)).values("x-accel-expires") == ["0"]
    denial = await visit(site.address, CDN)
    assert (denial.status, denial.values("x-accel-expires")) == (401, ["0"])
    for name, values in {
        "edge-control": ("bypass-cache",),
        "surrogate-control": ("max-age=0",),
        "cdn-cache-control": ("No-Store", "max-age=60"),
        "any-cache-control": ("max-age=60", 'private="a"'),
    }.items():
        response = await site.get(200, *(f"{name}: {value}" for value in values))
        assert response.values(name) == ["no-store"]


async def test_allow_keeps_the_headers_for_a_direct_client(site: Site) -> None:
    await site.publish(ALLOW)
    assert await site.get_policy(200, FOR_A_YEAR, source=OFFICE) == FOR_A_YEAR
    assert await site.get_policy(200, source=OFFICE) == ""


async def test_allow_is_private_over_https_and_for_an_ambiguous_path(site: Site) -> None:
    await site.publish(ALLOW)
    address = site.harness.ingress.address, site.harness.ingress.https_port
    response = await visit(address, CDN, "//a%20b.csv", *STAFF, tls=True)
    assert (response.status, response.values("cache-control")) == (200, ["private"])


@pytest.mark.parametrize("rule", [AUTH, FORWARD_AUTH, ALLOW])
@pytest.mark.parametrize(
    ("policy", "expected"),
    [(FOR_A_YEAR, FOR_A_YEAR), ("S-Maxage=9", "S-Maxage=9"), ("max-age=9", "private, max-age=9")],
)
async def test_only_the_routes_own_public_or_s_maxage_wins(
    site: Site, rule: str, policy: str, expected: str
) -> None:
    await site.publish(rule, set_policy(policy))
    assert await site.get_policy(200, "no-cache") == expected
    assert await site.get_policy(404) == f"private, {REVALIDATE}"


async def test_protected_preview_is_private_although_its_route_is_public(site: Site) -> None:
    await site.publish(set_policy("public, max-age=9"), preview_auth="team")
    assert await site.get_policy(200) == "private, max-age=9"


@pytest.mark.parametrize(
    ("policy", "for_errors"),
    [
        (FOR_A_YEAR, ""),
        ("max-age=9, must-revalidate, stale-if-error=9", ""),
        ("private, Max-Age=9", "private"),
        ("no-store", "no-store"),
        ("no-cache, s-maxage=9", REVALIDATE),
        ("public, max-age=0, must-revalidate", "max-age=0, must-revalidate"),
        (r"""max-age=9, private, a="')%%REQ(b)%\, :" """, r"""private, a="')%%REQ(b)%\, :" """),
    ],
)
async def test_routes_policy_gives_errors_no_lifetime(
    site: Site, policy: str, for_errors: str
) -> None:
    await site.publish(set_policy(policy))
    for status in (200, 304, 399):
        assert await site.get_policy(status, "max-age=1") == policy.strip()
    for status in (400, 404, 503):
        assert await site.get_policy(status, source=OFFICE) == (for_errors.strip() or REVALIDATE)
        assert await site.get_policy(status, "max-age=1") == (for_errors.strip() or "max-age=1")
        assert (await site.get(status)).headers["x-frame-options"] == "DENY"


@pytest.mark.parametrize(("rule", "status"), [("", 200), ('redirect = "example.com"', 307)])
async def test_routes_lifetime_applies_to_redirects_and_ambiguous_paths(
    site: Site, rule: str, status: int
) -> None:
    await site.publish('path = "/assets"', rule, set_policy(FOR_A_YEAR))
    response = await visit(site.address, CDN, "//%61ssets/a.js")
    assert (response.status, response.values("cache-control")) == (status, [FOR_A_YEAR])


@pytest.mark.parametrize(
    ("rule", "status"),
    [
        (AUTH, 401),
        (FORWARD_AUTH.replace("200", "401"), 401),
        (FORWARD_AUTH.replace("200", "500"), 503),
        (ALLOW, 403),
        ('path = "/other"', 404),
        ('rate = "1/m"', 429),
        ('maintenance = "Back soon"', 503),
        ('error_page = "One moment"', 503),
        ("", 503),
    ],
)
async def test_own_errors_are_not_stored(site: Site, rule: str, status: int) -> None:
    await site.publish(
        rule, f'headers {{ Cache-Control = "{FOR_A_YEAR}"; CDN-Cache-Control = "max-age=9" }}'
    )
    await site.web.kill_node()
    for source in (CDN, OUTSIDER):
        await visit(site.address, source)  # uses up the rate
        response = await visit(site.address, source)
        assert (response.status, response.values("cache-control")) == (status, ["no-store"])
        assert response.headers.get("cdn-cache-control", "no-store") == "no-store"


async def test_redirect_to_the_sign_in_page_is_not_stored(site: Site) -> None:
    await site.publish(FORWARD_AUTH.replace("200", "302"), set_policy(FOR_A_YEAR))
    response = await visit(site.address, CDN)
    assert (response.status, response.values("cache-control")) == (302, ["no-store"])


async def test_plain_route_changes_only_a_bare_404_towards_a_trusted_proxy(site: Site) -> None:
    await site.publish()
    assert await site.get_policy(404) == REVALIDATE
    assert await site.get_policy(404, source=OFFICE) == ""
    for status in (200, 304, 410, 500):
        assert await site.get_policy(status) == ""
    for status in (200, 404):
        assert await site.get_policy(status, FOR_A_YEAR) == FOR_A_YEAR
    for header in ("expires: 0", *CDN_HEADERS):
        response = await site.get(404, header)
        assert tuple(header.split(": ")) in response.fields
        assert "cache-control" not in response.headers
