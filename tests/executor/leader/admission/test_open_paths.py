"""A deploy opens no protected path on a second host, and records `tls = false` where it counts."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.source_text_and_errors import InvalidManifestError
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


async def test_path_that_is_already_open_blocks_no_deploy_scaling_or_rollback(
    harness: AdmissionHarness,
) -> None:
    await harness.deploy(web('route "a.test" { }\n' + SECOND))
    for version in (2, 3):
        await harness.deploy(web(GUARDED + SECOND, version))
    harness.execute(await harness.scale("web", 2, DeployTrigger(kind="scale")))
    await harness.deploy(web(GUARDED, 4))
    harness.execute(await harness.rollback("web", None, ADA))
    assert len(harness.cluster.state.live_spec("web").routes) == 3


async def test_explicit_plain_http_needs_the_new_format_only_for_a_login_and_ends_no_hotfix(
    harness: AdmissionHarness,
) -> None:
    def set_format(number: int) -> None:
        state = harness.cluster.state
        nodes = {name: replace(node, format=number) for name, node in state.nodes.items()}
        harness.cluster.state = replace(state, nodes=nodes)

    def list_choices() -> list[bool]:
        return [route.allows_plain_http for route in shop.state.live_spec("web").routes]

    routes = 'route "a.test" { tls = false }\nroute "b.test" { tls = false; auth = "admins" }'
    harness.set_secret("admins", "joe:correct horse")
    shop = Shop(harness)
    set_format(21)
    await shop.push(web(routes))
    await harness.deploy(web(routes, 2))
    assert list_choices() == [False, False]
    set_format(22)
    await shop.push(web(routes))
    assert shop.state.live_spec("web").user == "2"
    await shop.push(web(routes, 2))
    assert list_choices() == [False, True]
