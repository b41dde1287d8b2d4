"""A deploy fails or warns if `forward_auth` approves a request without credentials."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.executor.leader.deploy import forward_auth_probe
from reconciler.fsm import commands as c
from reconciler.fsm.apply_deploys import warn_deploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployTrigger
from reconciler.language.spec import Route, ServiceSpec
from reconciler.plan.warning_labels import list_warning_labels
from tests.edge.backends import EchoBackend
from tests.edge.states import service_spec, with_alloc, with_live_service
from tests.executor.leader.helpers import deploy_of
from tests.executor.world import ExecutorCluster, service, world

PROBE = partial(forward_auth_probe.probe_forward_auth, "")


class StatusBackend(EchoBackend):
    """Responds with `status`, or never if that is None, and records each request's head."""

    status: str | None = "401"
    body = ""
    heads: tuple[str, ...] = ()

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        self.heads += ((await reader.readuntil(b"\r\n\r\n")).decode(),)
        if self.status is None:
            await reader.read()
        elif self.status:
            writer.write(
                f"HTTP/1.1 {self.status} X\r\ncontent-type: text/html\r\n\r\n{self.body}".encode()
            )
        return False


@pytest_asyncio.fixture
async def sso() -> AsyncIterator[StatusBackend]:
    backend = StatusBackend("sso")
    await backend.start()
    yield backend
    await backend.kill_node()


async def probe(sso: StatusBackend, prefix: str = "/check", deployed: str = "web") -> list[str]:
    route = Route(host="*.a.test", path="/admin", tls=True, forward_auth=f"http://sso.mill{prefix}")
    state = with_live_service(State(), service_spec("web", 80, route), "127.77.0.1")
    state = with_live_service(state, service_spec("sso"), "127.77.0.2")
    state = with_alloc(state, "sso-1", "sso", sso.address, sso.port)
    labels = await forward_auth_probe.list_forward_auth_warnings(PROBE, state, deploy_of(deployed))
    # An older leader records only the texts.
    older = replace(deploy_of(deployed), warnings=tuple(label.text for label in labels))
    assert list_warning_labels(older) == labels
    return [label.text for label in labels]


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        ("200", "route *.a.test/admin of web approves a request without credentials"),
        ("204", "sso answered GET /check/admin with 204"),
        ("404", "end the URL with `?`"),
        ("500", "may reject everyone"),
        ("", "cannot tell whether"),
    ],
)
async def test_approval_or_error_is_a_warning(
    sso: StatusBackend, status: str, expected: str
) -> None:
    sso.status = status
    (warning,) = await probe(sso)
    assert expected in warning


@pytest.mark.parametrize(
    ("status", "prefix", "target"),
    [("401", "/auth?", "/auth"), ("403", "/a?g=1", "/a?g=1"), ("302", "/a?p=", "/a?p=/admin")],
)
async def test_denial_is_no_warning(
    sso: StatusBackend, status: str, prefix: str, target: str
) -> None:
    sso.status = status
    assert await probe(sso, prefix) == []
    assert sso.heads[0].startswith(f"GET {target} HTTP/1.1")
    for header in ("x-original-url", "x-auth-request-redirect"):
        assert f"{header}: https://any.a.test/admin/mill-probe" in sso.heads[1]


async def test_deploy_of_authentication_service_probes_routes_that_use_it(
    sso: StatusBackend,
) -> None:
    sso.status = "200"
    assert len(await probe(sso, deployed="sso")) == 1
    assert await probe(sso, deployed="other") == []


async def test_silent_service_does_not_block_deploy(
    sso: StatusBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    sso.status = None
    monkeypatch.setattr(forward_auth_probe, "TIMEOUT_S", 0.05)
    (warning,) = await probe(sso)
    assert "sso did not respond within 0.05 s" in warning


def test_kept_warning_is_recorded_once_and_not_announced_again() -> None:
    state = replace(State(), deploys={"d-1": deploy_of("web")})
    for _ in range(2):
        state = warn_deploy(state, c.WarnDeploy("d-1", "open", keep=True))
    assert (state.deploys["d-1"].warnings, state.deploys["d-1"].warned) == (("open",), 1)


@pytest.mark.parametrize("status", ["200", "500", ""])
async def test_source_has_the_warning_until_a_later_probe_passes(
    sso: StatusBackend, status: str
) -> None:
    sso.status = status
    warnings = tuple(await probe(sso))
    route = Route(host="*.a.test", path="/admin", forward_auth="http://sso.mill/check")
    state = with_live_service(State(), service_spec("web", 80, route), "127.77.0.1")
    state = replace(state, services={"web": replace(state.services["web"], owner="shop")})
    warned = replace(deploy_of("sso"), id="d-9", routed=True, warnings=("other", *warnings))

    def current(state: State, later: Deploy, source: str = "shop") -> tuple[str, ...]:
        deploys = {"d-9": warned, "d-10": replace(later, id="d-10")}
        return forward_auth_probe.current_forward_auth_warnings(
            replace(state, deploys=deploys), source
        )

    unrelated = replace(deploy_of("db"), routed=True)
    assert current(state, unrelated) == warnings != ()
    assert current(state, replace(deploy_of("web"), outcome="rolled_back")) == warnings
    assert current(state, replace(deploy_of("web"), routed=True)) == ()
    assert current(state, unrelated, "blog") == ()
    assert current(replace(state, services={}), unrelated) == ()

    summary = "3 more routes have warnings about `forward_auth`"
    of_blog = "`forward_auth` of route b.test of blog approves a request without credentials"
    summarized = replace(deploy_of("web"), routed=True, warnings=(of_blog, summary))
    assert current(state, summarized) == (summary,)


PAGE = "<!DOCTYPE html><html><title>Sign in</title></html>"


@pytest.mark.parametrize(
    ("status", "body", "is_page"),
    [
        ("200", PAGE, True),
        ("202", '\ufeff\n<!-- a\nlicence -->\n<HTML lang="en">' + "x" * 100_000, True),
        ("200", "OK", False),
        ("200", "<p>Welcome</p>", False),
        ("200", '{"page": "<html>"}', False),
        ("401", PAGE, False),
    ],
    ids=["page", "long page", "text", "fragment", "JSON", "denial"],
)
async def test_only_a_success_with_a_whole_document_counts_as_a_page(
    sso: StatusBackend, status: str, body: str, is_page: bool
) -> None:
    sso.status = status
    sso.body = body
    assert ("admits everyone" in str(await probe(sso))) == is_page


def guarded(path: str, tag: str = "ok") -> ServiceSpec:
    route = Route(host="a.test", forward_auth=f"http://sso.mill{path}?")
    return service("web", tag, port=80, routes=(route,))


class SignInSite:
    """A cluster whose containers of `sso` all lead to one backend, which knows only `/check`."""

    def __init__(self, cluster: ExecutorCluster, sso: StatusBackend) -> None:
        self.cluster = cluster
        self.sso = sso
        self.probed: list[Allocation] = []

    async def probe(self, probes: list) -> list:
        self.probed += [alloc for _, allocs in probes for alloc in allocs]
        address = {"address": self.sso.address, "port": self.sso.port}
        return await PROBE([(g, [replace(a, **address) for a in allocs]) for g, allocs in probes])

    async def deploy(self, *specs: ServiceSpec, is_page: bool, kind: str = "manual") -> Deploy:
        self.sso.status = "200" if is_page else "401"
        self.sso.body = PAGE
        self.probed.clear()
        deploy = await self.cluster.deploy(*specs, origin=DeployTrigger(kind=kind))
        return await self.cluster.has_ended(deploy)


@pytest_asyncio.fixture
async def site(tmp_path: Path, sso: StatusBackend) -> AsyncIterator[SignInSite]:
    async with world(tmp_path, 1, wired=False) as cluster:
        site = SignInSite(cluster, sso)
        await cluster.unlead()
        cluster.lead(probe_forward_auth=site.probe)
        yield site


async def test_wrong_path_fails_a_deploy_but_not_a_rollback_or_the_next_release(
    site: SignInSite,
) -> None:
    sso = service("sso", port=80)
    first = await site.deploy(sso, guarded("/wrong"), is_page=True)
    assert (first.committed, first.failure.service) == (False, "web")
    assert "answered GET /wrong without credentials with 200" in first.failure.reason
    assert (await site.deploy(sso, guarded("/check"), is_page=False)).committed
    assert not (await site.deploy(guarded("/wrong"), is_page=True)).committed
    for deploy in (
        await site.deploy(guarded("/wrong"), is_page=True, kind="rollback"),
        await site.deploy(guarded("/wrong", "ok2"), is_page=True),
    ):
        assert (deploy.outcome, "admits everyone" in str(deploy.warnings)) == ("deployed", True)


@pytest.mark.parametrize("strategy", ["surge", "rolling", "recreate"])
async def test_new_image_of_the_authentication_service_is_probed_before_it_gets_traffic(
    site: SignInSite, strategy: str
) -> None:
    await site.deploy(service("sso", port=80), guarded("/check"), is_page=False)
    deploy = await site.deploy(service("sso", "ok2", port=80, strategy=strategy), is_page=True)
    assert (deploy.outcome, deploy.failure.service) == ("rolled_back", "web")
    assert {(alloc.deploy, alloc.routed) for alloc in site.probed} == {(deploy.id, False)}
