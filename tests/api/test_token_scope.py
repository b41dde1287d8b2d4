"""A limited token's scope covers everything that its deploy uses, changes, removes or takes."""

from __future__ import annotations

import httpx
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ReleaseGates
from reconciler.language.source_text_and_errors import InvalidManifestError
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    TEXT_HEADERS,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.preview_shop import IMAGE, Shop, shop

__all__ = ["admission_cluster", "parser_pool", "shop"]
pytestmark = MODULE_EVENT_LOOP

PHOTOS = 'project = "photos"\n'


def service(name: str, body: str = "") -> str:
    return f'service "{name}" {{\n {IMAGE}; port = 80\n {body}\n}}\n'


def route(host: str, path: str = "/") -> str:
    return f'route "{host}" {{ path = "{path}" }}\n'


async def deploy(shop: Shop, text: str, api: httpx.AsyncClient | None = None) -> None:
    response = await (api or shop.api).post(
        "/v1/deploy?detach=true", content=text, headers=TEXT_HEADERS
    )
    assert response.status_code == 202, response.text
    await shop.ledger.wait_until(lambda state: not state.running_deploys())


async def read_refusal(
    shop: Shop, api: httpx.AsyncClient, path: str, text: str = "", method: str = "POST"
) -> str:
    """Send a request that must be forbidden and start no deploy, and return the response."""
    before = shop.ledger.state
    response = await api.request(method, path, content=text, headers=TEXT_HEADERS if text else None)
    assert response.status_code == 403, response.text
    assert shop.ledger.state.deploys.keys() == before.deploys.keys()
    assert shop.ledger.state.preview_sources == before.preview_sources
    return response.text


@pytest.mark.slow
async def test_service_token_deploys_only_its_services_but_plans_all(shop: Shop) -> None:
    await deploy(shop, service("app") + service("api"))
    api = await shop.cluster.client_with_token(role="deploy", services=["app", "new"])
    for other in (service("api"), service("api").replace("0.05", "60")):
        refusal = await read_refusal(shop, api, "/v1/deploy", service("app") + other)
        assert "this token has no access to api" in refusal
        assert "use another token; this one is limited to app, new" in refusal
    assert "may not prune" in await read_refusal(shop, api, "/v1/deploy?prune=true", service("app"))
    for path, text, status in (("plan", service("api"), 200), ("deploy", "wrong", 422)):
        response = await api.post(f"/v1/{path}", content=text, headers=TEXT_HEADERS)
        assert response.status_code == status
    keyed, text = {**TEXT_HEADERS, "idempotency-key": "k"}, service("app") + service("new")
    accepted = await api.post("/v1/deploy?detach=true", content=text, headers=keyed)
    repeated = await api.post("/v1/deploy?detach=true", content=text, headers=keyed)
    assert (repeated.status_code, repeated.json()["id"]) == (202, accepted.json()["id"])
    state = shop.ledger.state
    assert state.tokens[state.deploys[accepted.json()["id"]].origin.token].services


@pytest.mark.slow
async def test_limited_token_removes_no_alarm(shop: Shop) -> None:
    await shop.cluster.set_secret("hook-photos", "https://chat.test/hook")
    stack = PHOTOS + service("app")
    await deploy(shop, stack + 'alarm "ops" { slack = "hook" }')
    api = await shop.cluster.client_with_token(role="deploy", project="photos")
    for path in ("/v1/plan?prune=true", "/v1/deploy?prune=true"):
        assert "cannot remove alarm ops-photos" in await read_refusal(shop, api, path, stack)
    await deploy(shop, stack, api)
    reader = await shop.cluster.client_with_token(role="deploy", services=["app-photos"])
    plan = await reader.post("/v1/plan?prune=true", content=stack, headers=TEXT_HEADERS)
    assert (plan.status_code, "ops-photos" in plan.text) == (200, True)
    namesake = await shop.cluster.client_with_token(role="deploy", services=["ops-photos"])
    await read_refusal(shop, namesake, "/v1/services/ops-photos", method="DELETE")
    assert list(shop.ledger.state.alarms) == ["ops-photos"]


async def test_limited_token_evicts_no_preview_of_another_stack(shop: Shop) -> None:
    volume = 'volume "data" { path = "/d"; size = "1G" }'
    for limit, text in (
        ({"project": "v2"}, 'project = "v2"\n' + service("web")),
        ({"project": "v2"}, 'project = "v2"\n' + service("store", volume)),
        ({"project": "photos"}, PHOTOS + service("app", route("v2.p.test", "/x"))),
        ({"services": ["web-v2", "job-v2"]}, service("web-v2")),
    ):
        api = await shop.cluster.client_with_token(role="deploy", **limit)
        for path in ("/v1/plan", "/v1/deploy"):
            assert "may not remove preview shop-v2" in await read_refusal(shop, api, path, text)


async def test_project_token_evicts_a_preview_of_its_project(shop: Shop) -> None:
    for source in ("shop", "shop-v2"):
        await shop.deploy(source, PHOTOS + service("app", route("photos.test")))
    api = await shop.cluster.client_with_token(role="deploy", project="photos")
    await deploy(shop, PHOTOS + service("new", route("v2.p.test")), api)
    assert not shop.ledger.state.preview_sources


async def test_project_token_takes_no_path_of_another_stacks_host(shop: Shop) -> None:
    hosts = "bank.test", "*.bank.test", "shared.test", "*.shared.test"
    await deploy(shop, service("bank", "".join(route(host, "/api") for host in hosts)))
    own = route("shared.test", "/photos") + route("*.shared.test") + route("own.test", "/a")
    await deploy(shop, PHOTOS + service("app", own))
    api = await shop.cluster.client_with_token(role="deploy", project="photos")
    for host in ("bank.test", "www.bank.test", "*.eu.bank.test", "shared.test", "a.shared.test"):
        text = PHOTOS + service("app", own + route(host, "/login"))
        assert f"the host {host}/login" in await read_refusal(shop, api, "/v1/deploy", text)
    own += route("shared.test", "/photos/new") + route("own.test", "/b") + route("free.test")
    await deploy(shop, PHOTOS + service("app", own), api)


async def test_project_token_takes_no_host_that_another_stack_is_deploying(
    admission_cluster: AdmissionCluster,
) -> None:
    text = service("bank", route("bank.test"))
    await admission_cluster.api.post("/v1/deploy?detach=true", content=text, headers=TEXT_HEADERS)
    api = await admission_cluster.client_with_token(role="deploy", project="photos")
    text = PHOTOS + service("app", route("bank.test", "/login"))
    assert (await admission_cluster.deploy(text, api)).status_code == 403


async def test_project_token_cancels_a_deploy_of_its_project(
    admission_cluster: AdmissionCluster,
) -> None:
    api = await admission_cluster.client_with_token(role="deploy", project="photos")
    text = PHOTOS + service("app")
    started = await api.post("/v1/deploy?detach=true", content=text, headers=TEXT_HEADERS)
    assert (await api.post(f"/v1/deploys/{started.json()['id']}/cancel")).status_code == 202


@pytest.mark.parametrize(
    "use", [route("old.test", "/PATH"), 'env { A = "${secret(key)}" }'], ids=["host", "secret"]
)
async def test_rollback_reclaims_a_resource_only_if_no_other_stack_has_it(
    shop: Shop, use: str
) -> None:
    await shop.cluster.set_secret("key")
    await deploy(shop, service("app", use))
    await deploy(shop, service("app", 'command = ["new"]'))
    await deploy(shop, service("bank", use.replace("PATH", "")))
    api = await shop.cluster.client_with_token(role="deploy", services=["app"])
    path = "/v1/services/app/rollback?detach=true"
    assert "now belongs to bank" in await read_refusal(shop, api, path)
    await deploy(shop, service("bank"))
    assert (await api.post(path)).status_code == 202


async def test_alarm_cannot_use_an_internal_key(shop: Shop) -> None:
    await shop.cluster.set_secret("git.shop.webhook")
    text = 'alarm "ops" { slack = "git.shop.webhook" }'
    response = await shop.api.post("/v1/deploy?detach=true", content=text, headers=TEXT_HEADERS)
    assert response.status_code == 422
    assert "is an internal key and cannot be used by an alarm" in response.text


async def test_only_an_admin_scales_a_protected_service(shop: Shop) -> None:
    gates = ReleaseGates(protected=True)
    await deploy(shop, service("app"))
    await shop.ledger.propose_command(c.SetReleaseGates("shop", gates, was=None))
    team = await shop.cluster.client_with_token(role="deploy")
    for api, name, status in ((team, "web", 403), (team, "app", 202), (shop.api, "web", 202)):
        response = await api.post(f"/v1/services/{name}/scale?detach=true", json={"replicas": 0})
        assert response.status_code == status, response.text


async def test_privileged_preview_gets_no_hint_to_a_refused_command(shop: Shop) -> None:
    with pytest.raises(InvalidManifestError, match="a preview is not privileged") as raised:
        await shop.deploy("shop-v2", service("app", "privileged = true"))
    assert "mill git set" not in raised.value.problems[0].hint


async def test_project_token_may_use_the_capacity_of_another_stacks_preview(shop: Shop) -> None:
    (node,) = shop.ledger.state.nodes.values()
    api = await shop.cluster.client_with_token(role="deploy", project="photos")
    # This leaves room for production's 16M, but not for the preview's.
    size = f"{node.memory_bytes // 10**6 - 20}M"
    await deploy(shop, PHOTOS + service("app").replace("16M", size), api)
