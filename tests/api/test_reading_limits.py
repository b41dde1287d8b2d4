"""What a limited token reads and takes, beyond the cases of the table of grants."""

from __future__ import annotations

import asyncio
import json

import httpx
import pytest
from msgspec.structs import replace

from reconciler.api.types.rows import LogRow
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, Grant, Source, Token
from reconciler.plan.access.log_access import LogAccess
from tests.api.admission_cluster import MODULE_EVENT_LOOP, admission_cluster, parser_pool
from tests.api.cluster import WAIT_TIMEOUT_S, iter_events, parse_events
from tests.api.granted_projects import (
    BLOG_STAGING,
    SHOP_PRODUCTION,
    GrantedProjects,
    make_manifest,
    projects,
)
from tests.api.preview_shop import IMAGE

__all__ = ["admission_cluster", "parser_pool", "projects"]
pytestmark = MODULE_EVENT_LOOP

LIMITS = {
    "project": {"project": "blog"},
    "grant": {"project": "blog", "environments": ["production"]},
    "services": {"services": ["web-blog", "job-blog"]},
}


def make_visit(number: int, service: str, status: int = 200) -> LogRow:
    text = f'{{"service":"{service}/http","status":{status},"path":"/{number}"}}'
    return LogRow(f"2026-01-01T00:00:00.{number:06}Z", "", "stdout", text)


async def list_visits(api: httpx.AsyncClient, query: str) -> list[str]:
    events = parse_events(await api.get(f"/v1/access?{query}"))
    return [json.loads(json.loads(event.data)["line"])["path"] for event in events]


async def test_visits_to_other_services_do_not_use_up_the_tail(projects: GrantedProjects) -> None:
    names = [f"{'x' * 30}-{number}" for number in range(40)]  # too many for one pattern
    api = await projects.cluster.client_with_token(role="deploy", services=[*names, "web-blog"])
    projects.cluster.cluster.nodes[0].logs.lines["node-1"] = [
        make_visit(0, "web-blog", 502),
        make_visit(1, names[-1]),
        *(make_visit(number, "web-blog-staging", 502) for number in range(2, 20)),
    ]
    assert await list_visits(api, "tail=5") == ["/0", "/1"]
    assert await list_visits(api, "tail=5&status=5xx") == ["/0"]
    nothing = await projects.connect(Grant(projects=("wiki",)))
    assert await list_visits(nothing, "tail=5") == []


async def test_followed_access_log_adds_new_services_of_the_token_only(
    projects: GrantedProjects,
) -> None:
    api = await projects.connect(Grant(projects=("wiki",)))
    logs = projects.cluster.cluster.nodes[0].logs
    logs.lines["node-1"] = [make_visit(0, "web-shop"), make_visit(1, "web-wiki")]
    async with asyncio.timeout(WAIT_TIMEOUT_S), api.stream("GET", "/v1/access?follow=true") as sse:
        stream = iter_events(sse)
        await projects.send(api, make_manifest("wiki"))
        assert "web-wiki" in (await anext(stream)).data
        for visit in (make_visit(2, "web-shop"), make_visit(3, "web-wiki")):
            logs.live.setdefault("node-1", asyncio.Queue()).put_nowait(visit)
        assert "/3" in (await anext(stream)).data


@pytest.mark.parametrize(("source", "stage"), [("shop", "production"), ("shop-v3", "previews")])
async def test_lines_of_a_service_that_never_ran_are_shown_within_its_stage(
    projects: GrantedProjects, source: str, stage: str
) -> None:
    await projects.begin_preview("v3")
    projects.failure = DeployFailure(reason="exited", service=f"cart-{source}", logs=("order 42",))
    await projects.deploy(source, make_manifest("shop", top=f'service "cart" {{ {IMAGE} }}'))
    (deploy,) = (item.id for item in projects.ledger.state.deploys.values() if item.failure)
    for api, is_shown in (
        (await projects.connect(replace(SHOP_PRODUCTION, environments=(stage,))), True),
        (await projects.cluster.client_with_token(role="deploy", project="blog"), False),
        (await projects.connect(replace(SHOP_PRODUCTION, environments=("staging",))), False),
        (await projects.cluster.client_with_token(role="deploy", services=["web-shop"]), False),
        (await projects.cluster.client_with_token(role="read"), True),
    ):
        for path in (f"deploys/{deploy}", f"deploys/{deploy}/events", "events"):
            text = (await api.get(f"/v1/{path}")).text
            assert ("exited" in text, "order 42" in text) == (True, is_shown), path


async def test_token_sees_the_lines_of_its_own_deploy_whatever_has_failed(
    projects: GrantedProjects,
) -> None:
    api = await projects.connect(SHOP_PRODUCTION)
    projects.failure = DeployFailure(reason="exited", service="web-blog", logs=("order 42",))
    deploy = (await projects.send(api, make_manifest("shop", 'env { A = "1" }'))).json()["id"]
    assert (await api.get(f"/v1/deploys/{deploy}")).json()["logs"] == ["order 42"]
    assert (await api.get("/v1/logs/web-blog")).status_code == 403


async def test_followed_events_omit_the_lines_of_other_projects(projects: GrantedProjects) -> None:
    api = await projects.connect(BLOG_STAGING)
    path = f"/v1/events?follow=true&after={projects.ledger.state.index}"
    async with asyncio.timeout(WAIT_TIMEOUT_S), api.stream("GET", path) as response:
        projects.failure = DeployFailure(reason="exited", service="web-shop", logs=("order 42",))
        await projects.deploy("shop", make_manifest("shop", 'env { A = "1" }'))
        failed = await anext(e async for e in iter_events(response) if e.event == "failed")
    assert json.loads(failed.data)["data"]["logs"] == []


async def test_token_clones_a_repository_if_it_covers_any_of_its_workloads(
    projects: GrantedProjects,
) -> None:
    state = projects.ledger.state
    hosted = {
        name: replace(source, url=source.url.replace("/srv/", "mill://"))
        for name, source in state.sources.items()
    }
    state = replace(state, sources=hosted)
    token = Token(id="t", sha256="", role="deploy")
    for fields, expected in (
        ({}, ["shop", "blog", "plain"]),
        ({"project": "shop"}, ["shop"]),
        ({"services": ("job-plain",)}, ["plain"]),
        ({"grants": (SHOP_PRODUCTION, BLOG_STAGING)}, ["shop", "blog"]),
        ({"grants": (Grant(environments=("previews",)),)}, ["shop"]),
        ({"grants": (BLOG_STAGING,), "has_read_role": True}, ["shop", "blog", "plain"]),
    ):
        access = LogAccess(state, replace(token, **fields))
        assert list(filter(access.can_clone, ("shop", "blog", "plain"))) == expected
    assert not LogAccess(state, None).can_clone("shop")


def route(*hosts: str) -> str:
    return make_manifest("blog", "\n".join(f'route "{host}" {{ }}' for host in hosts))


async def add_source(projects: GrantedProjects, name: str, host: str, *services: str) -> None:
    source = Source(name=name, url=f"/srv/{name}", hosts=(host,), services=services)
    await projects.ledger.propose_command(c.PutSource(source))


@pytest.mark.parametrize("kind", ["project", "grant"])
async def test_token_takes_a_free_host_but_not_the_catch_all_or_one_of_another_source(
    projects: GrantedProjects, kind: str
) -> None:
    api = await projects.cluster.client_with_token(role="deploy", **LIMITS[kind])
    await add_source(projects, "wiki", "wiki.test")
    await add_source(projects, "docs", "*.docs.test", "*-docs")
    await add_source(projects, "next", "next.test", "*-blog")
    for host in ("*", "wiki.test", "WIKI.test", "*.docs.test"):
        response = await projects.send(api, route(host))
        assert response.status_code == 403, host
        assert f"is not allowed to use the host {host.lower()}, which" in response.text
    assert (await projects.send(api, route("news.test", "a.docs.test", "next.test"))).is_success
    assert (await projects.send(projects.api, route("*", "wiki.test"))).is_success
    assert (await projects.send(api, route("*", "wiki.test", "more.test"))).is_success


@pytest.mark.parametrize("kind", LIMITS)
async def test_catch_all_route_gives_no_right_to_a_reserved_host(
    projects: GrantedProjects, kind: str
) -> None:
    api = await projects.cluster.client_with_token(role="deploy", **LIMITS[kind])
    await add_source(projects, "wiki", "wiki.test")
    await projects.send(projects.api, route("*"))
    response = await projects.send(api, route("*", "wiki.test"))
    assert (response.status_code, "reserved for source wiki" in response.text) == (403, True)
    assert (await projects.send(api, route("*", "news.test"))).is_success


async def test_project_takes_the_host_of_its_own_source_before_the_first_release(
    projects: GrantedProjects,
) -> None:
    api = await projects.cluster.client_with_token(role="deploy", project="wiki")
    await add_source(projects, "wiki", "wiki.test")
    assert (await projects.send(api, make_manifest("wiki"))).is_success
