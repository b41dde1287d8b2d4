"""A deploy opens no protected path on a second host."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.access.route_rules import AccessRule
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, Shop

pytestmark = pytest.mark.asyncio(loop_scope="session")

OFFICE = 'allow = ["203.0.113.7"]'
GUARDED = f'route "a.test" {{ }}\nroute "a.test" {{ path = "/admin"; {OFFICE} }}\n'
SECOND = 'route "b.test" { }\n'


def web(routes: str, version: int = 1) -> str:
    return service_manifest("web", extra=f'user = "{version}"\n{routes}')


@pytest.mark.parametrize("host", ["b.test", "*.b.test", "*"])
async def test_second_host_is_refused_until_it_has_the_route_of_the_hint(
    harness: AdmissionHarness, host: str
) -> None:
    await harness.deploy(web(GUARDED))
    routes = GUARDED + SECOND.replace("b.test", host)
    with pytest.raises(InvalidManifestError, match=r"protects /admin on a\.test") as refusal:
        await harness.admit(web(routes))
    (problem,) = refusal.value.problems
    await harness.deploy(web(routes + re.search("route .* }", problem.hint)[0]))
    allows = [r.allow for r in harness.cluster.state.live_spec("web").routes if r.path == "/admin"]
    assert allows == [("203.0.113.7",)] * 2
    with pytest.raises(InvalidManifestError, match="opens it to everyone"):
        await harness.admit(web(routes))


@pytest.mark.parametrize(
    "routes",
    [
        SECOND + 'route "b.test" { path = "/admin" }',
        SECOND + 'route "b.test" { path = "/admin"; redirect = "a.test" }',
        'route "b.test" { redirect = "a.test" }',
        f'route "b.test" {{ {OFFICE} }}',
        'route "b.test" { path = "/api" }',
        'route "b.test" { port = 9001 }',
        f'route "b.test" {{ {OFFICE} }}\nroute "c.test" {{ path = "/api" }}',
    ],
)
async def test_second_host_that_does_not_open_the_path_by_accident_is_accepted(
    harness: AdmissionHarness, routes: str
) -> None:
    assert (await harness.admit(web(GUARDED + routes))).start.changes


async def test_path_of_another_service_is_not_opened_until_that_service_leaves(
    harness: AdmissionHarness,
) -> None:
    shop = Shop(harness)
    other = service_manifest("other", extra='route "b.test" { path = "/admin" }')
    await shop.push(web(GUARDED + SECOND) + other)
    with pytest.raises(InvalidManifestError, match="opens it to everyone"):
        await shop.push(web(GUARDED + SECOND))


async def start_with_open_path(harness: AdmissionHarness) -> None:
    """Deploy a rule beside an open host, as an earlier release has admitted it."""
    await harness.deploy(web(GUARDED + SECOND + 'route "b.test" { path = "/admin" }'))
    state = harness.cluster.state
    spec = state.live_spec("web")
    routes = tuple(r for r in spec.routes if (r.host, r.path) != ("b.test", "/admin"))
    specs = {state.live_revision("web").spec_hash: replace(spec, routes=routes)}
    harness.cluster.state = replace(state, specs=specs)


RULES = {
    "auth": 'auth = "admins"',
    "forward_auth": 'forward_auth = "http://sso.mill/check"',
    "allow": 'allow = ["198.51.100.7"]',
}
SSO = service_manifest("sso")


async def test_rules_are_all_attributes_that_protect_a_route() -> None:
    names = AccessRule.__struct_fields__
    assert {name for name in names if not AccessRule(**{name: "x"}).is_open} == RULES.keys()


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
@pytest.mark.parametrize("way", ["manual", "commit", "hotfix"])
@pytest.mark.parametrize(
    "live", ["", 'route "a.test" { }', 'route "a.test" { }\n' + SECOND, 'route "*" { }']
)
async def test_new_rule_is_refused_until_each_host_has_it(
    harness: AdmissionHarness, live: str, way: str, rule: str
) -> None:
    harness.set_secret("admins", "joe:correct horse")
    shop = Shop(harness)
    await (harness.deploy if way == "manual" else shop.push)(web(live) + SSO)
    deploy = shop.push if way == "commit" else harness.deploy
    routes = GUARDED.replace(OFFICE, rule) + SECOND
    with pytest.raises(InvalidManifestError, match="opens it to everyone") as refusal:
        await deploy(web(routes) + SSO)
    (problem,) = refusal.value.problems
    await deploy(web(routes + re.search("route .* }", problem.hint)[0]) + SSO)


@pytest.mark.parametrize(
    "routes",
    [
        GUARDED.replace(OFFICE, f'{OFFICE}; auth = "admins"') + SECOND,
        GUARDED + SECOND + f'route "a.test" {{ path = "/staff"; {OFFICE} }}',
        GUARDED + SECOND + 'route "c.test" { }',
    ],
)
async def test_path_that_is_already_open_excuses_no_new_rule_or_host(
    harness: AdmissionHarness, routes: str
) -> None:
    harness.set_secret("admins", "joe:correct horse")
    await start_with_open_path(harness)
    with pytest.raises(InvalidManifestError, match="opens it to everyone"):
        await harness.admit(web(routes))


async def test_rule_that_is_live_beside_an_open_host_blocks_no_deploy_scaling_or_rollback(
    harness: AdmissionHarness,
) -> None:
    await start_with_open_path(harness)
    for version in (2, 3):
        await harness.deploy(web(GUARDED + SECOND, version))
    harness.execute(await harness.scale("web", 2, DeployTrigger(kind="scale")))
    harness.execute(await harness.rollback("web", None, ADA))
    spec = harness.cluster.state.live_spec("web")
    assert (spec.user, len(spec.routes)) == ("2", 3)
