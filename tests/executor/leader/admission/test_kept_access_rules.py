"""No rollback opens what the live version protects, unless a user asks for the earlier rules."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.admission.change_requests import RollbackRequest
from reconciler.fsm import commands as c
from reconciler.fsm.declared_secrets import current_version_number
from reconciler.fsm.state_records import DeployTrigger, ReleaseGates
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, Shop
from tests.executor.leader.source_with_secrets import FROM_FILE
from tests.support.sops_files import encrypt_for_fixture_key

pytestmark = pytest.mark.asyncio(loop_scope="session")

HOST = "shop.example.com"
PASSWORD = 'auth = "admins"'
LOGIN = 'forward_auth = "http://sso.mill/check"'
OFFICE = 'allow = ["203.0.113.7"]'
SSO = service_manifest("sso", extra='depends_on = ["sessions"]') + service_manifest("sessions")


def route(path: str = "/", *lines: str, host: str = HOST) -> str:
    return "\n".join([f'route "{host}" {{', f'path = "{path}"', *lines, "}\n"])


def web(version: int, *routes: str, name: str = "web") -> str:
    """Return a watched service whose `user` is its version."""
    return service_manifest(name, extra=f'user = "{version}"\nwatch = "1m"\n{"".join(routes)}')


class Site:
    def __init__(self, harness: AdmissionHarness) -> None:
        harness.set_secret("admins", "joe:correct horse")
        harness.set_secret("staff", "ann:correct horse")
        self.harness = harness
        self.shop = Shop(harness)

    def end_watches(self) -> None:
        for watched in self.shop.state.deploys_in_post_deploy_watch():
            self.harness.cluster.submit(c.EndDeployWatch(watched.id))

    async def push(self, text: str, file: bytes | None = None) -> None:
        self.end_watches()
        await self.shop.push(text, file)

    async def roll_back(self, how: str, to: int | None = None, **options: bool) -> str:
        """Roll back in one of three ways, and return the warnings."""
        if how == "watch":
            self.shop.revert()
        elif how == "source":
            self.end_watches()
            await self.shop.roll_back(**options)
        else:
            self.end_watches()
            request = RollbackRequest("web", to, ADA, **options)
            self.harness.execute(await self.harness.admission.admit(self.shop.state, request))
        return "\n".join(list(self.shop.state.deploys.values())[-1].warnings)

    @property
    def version(self) -> int:
        return int(self.shop.state.live_spec("web").user)

    @property
    def rules(self) -> dict[str, str]:
        """The rules of each route of `web`, by path, or by host and path for another host."""
        return {
            item.host.removeprefix(HOST) + item.path: " ".join(
                filter(None, (item.auth, item.forward_auth, *item.auth_headers, *item.allow))
            )
            for item in self.shop.state.live_spec("web").routes
        }

    @property
    def is_held(self) -> bool:
        return self.shop.state.sources["shop"].hold is not None


@pytest.fixture
def site(harness: AdmissionHarness) -> Site:
    return Site(harness)


EVERY_WAY = pytest.mark.parametrize("how", ["service", "source", "watch"])
WILDCARD = route(host="*.example.com")
CASES = {
    "new rule": (route(), route("/", PASSWORD), {"/": "admins"}),
    "new route": (route(), route() + route("/admin", OFFICE), {"/": "", "/admin": "203.0.113.7"}),
    "changed password": (route("/", 'auth = "staff"'), route("/", PASSWORD), {"/": "admins"}),
    "lost rule": (route("/", PASSWORD), route(), {"/": "admins"}),
    "swapped rule": (route("/", PASSWORD), route("/", OFFICE), {"/": "admins 203.0.113.7"}),
    "widened list": (
        route("/", OFFICE),
        route("/", 'allow = ["203.0.113.0/24"]'),
        {"/": "203.0.113.7"},
    ),
    "narrowed list": (
        route("/", 'allow = ["203.0.113.0/24"]'),
        route("/", OFFICE),
        {"/": "203.0.113.7"},
    ),
    "new exception": (route("/", PASSWORD), route("/", PASSWORD) + route("/api"), {"/": "admins"}),
    "lost exception": (
        route("/", PASSWORD) + route("/api"),
        route("/", PASSWORD),
        {"/": "admins", "/api": "admins"},
    ),
    "new rule with an exception": (
        route(),
        route("/", PASSWORD) + route("/api"),
        {"/": "admins", "/api": ""},
    ),
    "redirect is no exception": (
        route(),
        route("/", PASSWORD) + route("/old", 'redirect = "/new"'),
        {"/": "admins"},
    ),
    "other spelling": (
        route("/Admin"),
        route("/admin", PASSWORD),
        {"/Admin": "admins"},
    ),
    "path that only the live version serves": (
        route("/shop"),
        route("/shop") + route("/admin", PASSWORD),
        {"/shop": ""},
    ),
    "host that only the live version serves": (
        route(),
        route() + route("/", PASSWORD, host="admin.example.com"),
        {"/": ""},
    ),
    "host under a wildcard": (
        WILDCARD,
        WILDCARD + route("/", PASSWORD) + route(host="new.example.com"),
        {"*.example.com/": "", "/": "admins"},
    ),
    "host that the live version redirects": (
        route() + route(host="www.test"),
        route() + route("/admin", PASSWORD) + route("/", f'redirect = "{HOST}"', host="www.test"),
        {"/": "", "/admin": "admins", "www.test/": "", "www.test/admin": "admins"},
    ),
    "host that only the earlier version serves": (
        route() + route(host="www.test"),
        route() + route("/admin", PASSWORD),
        {"/": "", "/admin": "admins", "www.test/": "", "www.test/admin": "admins"},
    ),
    "wildcard over a host": (route(), route("/", PASSWORD, host="*"), {"/": "admins"}),
}


@EVERY_WAY
@pytest.mark.parametrize(("earlier", "live", "rules"), CASES.values(), ids=CASES)
async def test_rollback_restores_the_code_and_admits_no_client_that_either_version_refuses(
    site: Site, how: str, earlier: str, live: str, rules: dict[str, str]
) -> None:
    await site.push(web(1, earlier))
    await site.push(web(2, live))
    await site.roll_back(how)
    assert (site.version, site.rules) == (1, rules)


@EVERY_WAY
async def test_rollback_names_the_kept_rule_and_a_command_that_removes_it(
    site: Site, how: str
) -> None:
    await site.push(web(1, route()))
    await site.push(web(2, route(), route("/admin", PASSWORD)))
    warnings = await site.roll_back(how)
    assert re.search(rf'web keeps auth "?admins"? on {HOST}/admin', warnings)
    target = re.search(r"rollback \w+ --to (\S+) --restore-access", warnings)[1]
    if how == "source":
        await site.shop.roll_back(target, restore_access=True)
    else:
        await site.roll_back("service", int(target), restore_access=True)
    assert (site.version, site.rules) == (1, {"/": ""})


@pytest.mark.parametrize("how", ["service", "source"])
async def test_rollback_of_only_a_rule_changes_nothing_and_names_both_choices(
    site: Site, how: str
) -> None:
    for version in (1, 2):
        await site.push(web(version, route("/", "compress = true")))
    await site.push(
        web(2, route("/", "compress = true"), route("/admin", PASSWORD, 'rate = "9/s"'))
    )
    with pytest.raises(Conflict, match="would only remove or change access rules") as refusal:
        await site.roll_back(how)
    assert "--restore-access" in refusal.value.hint
    assert not site.is_held
    before = site.shop.state
    await site.roll_back(how, restore_access=True)
    assert (site.version, site.rules) == (2, {"/": ""})
    site.harness.cluster.state = before
    further = refusal.value.hint.split()[-1]
    if how == "source":
        await site.shop.roll_back(further)
    else:
        assert further == "--keep-routes"
        await site.roll_back(how, keep_routes=True)
    assert (site.version, site.rules) == (1, {"/": "", "/admin": "admins"})


@pytest.mark.parametrize("how", ["service", "source"])
async def test_repeated_rollbacks_go_further_back_with_the_rule(site: Site, how: str) -> None:
    for version in (1, 2):
        await site.push(web(version, route()))
    await site.push(web(3, route("/", PASSWORD)))
    for version in (2, 1):
        await site.roll_back(how)
        assert (site.version, site.rules) == (version, {"/": "admins"})


@pytest.mark.parametrize("how", ["source", "watch"])
async def test_rule_stays_if_its_path_returns_to_another_service(site: Site, how: str) -> None:
    await site.push(web(1, route()))
    await site.push(web(2, route()) + web(1, route("/admin", PASSWORD), name="admin"))
    await site.roll_back(how)
    assert (site.rules, list(site.shop.state.services)) == ({"/": "", "/admin": "admins"}, ["web"])


async def test_rule_of_another_teams_service_is_not_taken_over(site: Site) -> None:
    await site.harness.deploy(web(1, route("/", PASSWORD, host="*"), name="other"))
    await site.push(web(1, route()))
    await site.push(web(2, route(host="new.example.com")))
    await site.roll_back("source")
    assert site.rules == {"/": ""}


@pytest.mark.parametrize("how", ["source", "watch"])
async def test_kept_login_keeps_its_service_and_later_rollbacks_know_that_service(
    site: Site, how: str
) -> None:
    sso = SSO.replace("depends_on", route("/oauth2") + "depends_on")
    guarded = route("/", LOGIN, 'auth_headers = ["remote-user"]')
    await site.push(web(1, route()))
    await site.push(web(2, guarded) + sso + service_manifest("extra"))
    assert "keeps running, because a route's forward_auth needs it" in await site.roll_back(how)
    assert site.rules == {"/": "http://sso.mill/check remote-user"}
    assert sorted(site.shop.state.services) == ["sessions", "sso", "web"]
    await site.push(web(1, guarded) + sso)
    assert not site.is_held
    await site.push(web(3, guarded) + sso.replace("depends_on", 'user = "7"\ndepends_on'))
    await site.roll_back("source")
    assert (site.version, site.shop.state.live_spec("sso").user) == (1, "")


async def test_restored_rules_take_the_authentication_service_away(site: Site) -> None:
    await site.push(web(1, route()))
    await site.push(web(2, route("/", LOGIN)) + SSO)
    await site.roll_back("source", restore_access=True)
    assert (site.rules, list(site.shop.state.services)) == ({"/": ""}, ["web"])


@pytest.mark.parametrize("how", ["source", "watch"])
async def test_changed_logins_stay_and_a_revert_still_ends_the_hold(site: Site, how: str) -> None:
    guarded = route("/", 'auth = "api.key"')
    both = encrypt_for_fixture_key('api:\n  key: "ann:correct horse\\njoe:battery staple"\n')
    only_ann = encrypt_for_fixture_key('api:\n  key: "ann:correct horse"\n')
    await site.push(FROM_FILE + web(1, guarded), both)
    await site.push(FROM_FILE + web(2, guarded), only_ann)
    warnings = await site.roll_back(how)
    assert "secret api.key keeps its current logins" in warnings
    assert "returns from version" not in warnings
    assert (site.version, current_version_number(site.shop.state, "api.key")) == (1, 2)
    await site.push(FROM_FILE + web(1, guarded), both)
    assert not site.is_held


@pytest.mark.parametrize("rule", ["", PASSWORD])
@pytest.mark.parametrize("how", ["service", "source"])
async def test_revert_ends_the_hold_with_or_without_the_kept_rule(
    site: Site, how: str, rule: str
) -> None:
    await site.push(web(1, route()))
    good = site.shop.label()
    await site.push(web(2, route("/", PASSWORD)))
    await site.roll_back(how, **({"hold": True} if how == "service" else {}))
    site.end_watches()
    for _ in range(6):
        site.harness.execute(
            await site.harness.restart("web", origin=DeployTrigger(kind="restart"))
        )
        site.end_watches()
    assert site.shop.label() == good
    for text in (web(2, route("/", PASSWORD)), web(1, route("/", OFFICE))):
        with pytest.raises(MillError, match="held"):
            await site.push(text)
    await site.push(web(1, route("/", rule)))
    assert (site.is_held, site.rules) == (False, {"/": rule and "admins"})
    assert site.shop.differences() == {}


async def test_commit_that_adopts_a_kept_rule_has_it_in_its_release(site: Site) -> None:
    await site.push(web(1, route()))
    await site.push(web(2, route("/", PASSWORD)))
    await site.roll_back("watch")
    await site.push(web(1, route("/", PASSWORD)))
    await site.push(web(3, route()))
    await site.roll_back("source")
    assert (site.version, site.rules) == (1, {"/": "admins"})


@pytest.mark.parametrize("how", ["service", "source"])
async def test_protected_source_accepts_a_rollback_that_keeps_a_rule(site: Site, how: str) -> None:
    for version in (1, 2):
        await site.push(web(version, route()))
    await site.push(web(3, route(), route("/admin", PASSWORD)))
    state = site.shop.state
    source = replace(state.sources["shop"], gates=ReleaseGates(protected=True))
    site.harness.cluster.state = replace(state, sources={"shop": source})
    for version in (2, 1):
        await site.roll_back(how)
        assert (site.version, site.rules) == (version, {"/": "", "/admin": "admins"})


@EVERY_WAY
@pytest.mark.parametrize("tls", [True, False])
async def test_kept_login_keeps_its_choice_of_https(site: Site, how: str, tls: bool) -> None:
    await site.push(web(1, route()))
    await site.push(web(2, route("/", PASSWORD, f"tls = {str(tls).lower()}")))
    await site.roll_back(how)
    (kept,) = site.shop.state.live_spec("web").routes
    assert (kept.tls, kept.allows_plain_http) == (tls, not tls)
