"""A route redirects to HTTPS from the first deploy that changes its service, and not before."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import build_service_routing
from reconciler.fsm.state_records import DeployTrigger
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, Shop

pytestmark = pytest.mark.asyncio(loop_scope="session")

SITE = 'route "a.test" { }\n'
ROUTES = SITE + 'route "a.test" { path = "/printer"; tls = false }'
NOTICE = "web now redirects HTTP to HTTPS"


def web(version: int, routes: str = ROUTES) -> str:
    return service_manifest("web", extra=f'user = "{version}"\n{routes}')


class Site(Shop):
    def set_format(self, number: int) -> None:
        nodes = {name: replace(node, format=number) for name, node in self.state.nodes.items()}
        self.harness.cluster.state = replace(self.state, nodes=nodes)

    @property
    def redirected(self) -> list[str]:
        routing = build_service_routing(self.state, self.state.services["web"], frozenset())
        return [route.path for _, route in routing.routes if route.prefers_https]

    async def scale_and_restart(self) -> None:
        harness = self.harness
        for replicas in (2, 1) * 6:  # more than the retained revisions
            harness.execute(await harness.scale("web", replicas, DeployTrigger(kind="scale")))
        harness.execute(await harness.restart("web", origin=DeployTrigger(kind="restart")))


@pytest.fixture
def site(harness: AdmissionHarness) -> Site:
    return Site(harness)


async def upgrade_after_first_release(site: Site, routes: str = ROUTES) -> None:
    site.set_format(22)
    await site.push(web(1, routes))
    site.set_format(FORMAT)


async def test_new_service_redirects_through_scalings_restarts_and_its_own_removal(
    site: Site,
) -> None:
    assert not (await site.push(web(1))).start.warnings
    await site.scale_and_restart()
    assert site.redirected == ["/"]
    await site.push(web(2))
    await site.push(service_manifest("other"))
    await site.roll_back()
    assert site.redirected == ["/"]


async def test_old_service_begins_only_with_a_change_whose_plan_says_so(site: Site) -> None:
    await upgrade_after_first_release(site)
    assert all(c.action == "unchanged" for c in (await site.push(web(1))).start.changes)
    await site.scale_and_restart()
    assert site.redirected == []
    assert any(NOTICE in text for text in (await site.push(web(2))).start.warnings)
    assert site.redirected == ["/"]
    assert not (await site.push(web(3))).start.warnings


async def test_no_route_begins_while_a_node_runs_the_previous_release(site: Site) -> None:
    site.set_format(22)
    for version in (1, 2):
        assert not (await site.push(web(version))).start.warnings
    assert site.redirected == []


async def test_unchanged_commit_keeps_a_hotfix_from_before_the_upgrade(site: Site) -> None:
    site.set_format(22)
    await site.push(web(1))
    await site.harness.deploy(web(2))
    site.set_format(FORMAT)
    await site.push(web(1))
    assert (site.state.live_spec("web").user, site.redirected) == ("2", [])


@pytest.mark.parametrize("how", ["service", "source", "watch"])
@pytest.mark.parametrize(("versions", "redirected"), [((2,), []), ((2, 3), ["/"])])
async def test_rollback_redirects_as_its_target_did(
    site: Site, how: str, versions: tuple[int, ...], redirected: list[str]
) -> None:
    await upgrade_after_first_release(site)
    for version in versions:
        is_watched = how == "watch" and version == versions[-1]
        await site.push(web(version, ROUTES + ('\nwatch = "1m"' if is_watched else "")))
    if how == "watch":
        site.revert()
    elif how == "source":
        await site.roll_back()
    else:
        site.harness.execute(await site.harness.rollback("web", None, ADA))
    assert (site.state.live_spec("web").user, site.redirected) == (
        str(versions[-1] - 1),
        redirected,
    )


async def test_plain_http_is_a_change_like_any_other(site: Site) -> None:
    plain = 'route "a.test" { tls = false }'
    await site.push(web(1, SITE))
    await site.harness.deploy(web(1, plain))
    await site.push(web(1, SITE) + service_manifest("other"))
    assert site.redirected == []
    site.harness.execute(await site.harness.rollback("web", None, ADA))
    assert site.redirected == ["/"]
    site.harness.execute(await site.harness.scale("web", 2, DeployTrigger(kind="scale")))
    await site.push(web(1, plain))
    assert site.redirected == []


async def test_login_from_before_its_redirect_takes_plain_http_with_one_deploy(site: Site) -> None:
    routes = 'route "a.test" { tls = false; auth = "admins" }'
    site.harness.set_secret("admins", "joe:correct horse")
    for number, is_recorded in ((21, False), (FORMAT, True)):
        site.set_format(number)
        await site.push(web(1, routes))
        assert site.state.live_spec("web").routes[0].allows_plain_http == is_recorded
