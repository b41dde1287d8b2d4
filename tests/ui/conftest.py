"""Fixtures and helpers for web UI tests: a single-node cluster with a deployed service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import httpx
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import encode_canonical_spec, spec_hash
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy, running_cluster
from tests.ui.browser import LOW_CPU_FLAGS, BrowserTab, launch_browser

XSS_PAYLOAD = "<script>alert(1)</script>"
"""A script that no page may run, in whichever field a user enters it."""


@pytest.fixture(scope="package")
def chromium() -> Iterator[BrowserTab]:
    """Share one browser, because starting it takes longer than most tests."""
    with launch_browser(*LOW_CPU_FLAGS) as page:
        yield page


@pytest.fixture
async def cluster() -> AsyncIterator[ApiTestCluster]:
    async with running_cluster() as test_cluster:
        await complete_deploy(test_cluster)
        yield test_cluster


@pytest.fixture
async def page(chromium: BrowserTab, cluster: ApiTestCluster) -> AsyncIterator[BrowserTab]:
    """Yield a tab that is signed in as an admin."""
    login_path = (await cluster.client().post("/v1/session")).json()["path"]
    await asyncio.to_thread(chromium.navigate, cluster.nodes[0].url + login_path)
    yield chromium
    await asyncio.to_thread(chromium.reset)


async def sign_in(
    cluster: ApiTestCluster, role: str = "admin", *, token: str = ""
) -> httpx.AsyncClient:
    """Return a client with a session cookie.

    The cookie is set manually, because httpx, unlike browsers, drops secure cookies for loopback.
    """
    client = cluster.client(token=None)
    response = await client.post(
        "/login", data={"token": token or TOKENS[role]}, headers=same_origin_headers(client)
    )
    assert response.status_code == 303, response.text
    client.headers["cookie"] = response.headers["set-cookie"].partition(";")[0]
    return client


def same_origin_headers(client: httpx.AsyncClient) -> dict[str, str]:
    """Return the headers that a browser sends with a same-origin form."""
    return {"origin": str(client.base_url).rstrip("/"), "sec-fetch-site": "same-origin"}


async def record_failed_deploy(cluster: ApiTestCluster, text: str) -> str:
    """Record a rolled-back deploy with `text` in every field that an author or
    container controls.
    """
    ledger, deploys = cluster.nodes[0].ledger, cluster.nodes[0].deploys
    change = ServiceChange(
        service="web",
        action="update",
        digest="sha256:" + "b" * 64,
        from_revision=1,
        spec_hash=spec_hash(deploys.spec("web")),
        to_revision=2,
        strategy="surge",
        slots=(ReplicaSlot("node-1"),),
    )
    deploy = await deploys.propose_deploy(
        (change,), DeployTrigger(kind="manual", author=text, subject=text, token="t-admin")
    )
    await deploys.schedule(deploy)
    await ledger.propose_command(
        c.RollBackDeploy(
            deploy,
            DeployFailure(
                reason=f"web-000 on node-1 was not healthy: {text}", service="web", logs=(text,)
            ),
        )
    )
    for alloc in ledger.state.allocs_of_deploy(deploy):
        await ledger.propose_command(
            c.SetAllocStatus(alloc=alloc.id, status="stopped", was=alloc.status)
        )
    await ledger.propose_command(c.EndRollback(deploy, "rolled_back"))
    return deploy


async def start_concurrent_deploy(cluster: ApiTestCluster, name: str) -> str:
    """Start deploying a new service concurrently with any running deploys, and return the deploy's
    id.
    """
    node = cluster.nodes[0]
    spec = node.deploys.spec(name)
    await node.ledger.propose_command(
        c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec))
    )
    index = await node.ledger.propose_command(
        c.StartDeploy(
            changes=(
                ServiceChange(
                    service=name,
                    action="create",
                    digest="sha256:" + "c" * 64,
                    to_revision=1,
                    spec_hash=spec_hash(spec),
                    strategy="surge",
                    slots=(ReplicaSlot("node-1"),),
                ),
            ),
            origin=DeployTrigger(kind="manual", subject=f"New {name}"),
            budget_ms=60_000,
            seen=node.state.index,
        )
    )
    await node.deploys.schedule(f"d-{index}")
    return f"d-{index}"
