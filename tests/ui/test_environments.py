"""The web UI with production and staging: the filter, headlines and automatic rollbacks."""

from __future__ import annotations

import html
import re
from collections.abc import AsyncIterator

import httpx
import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.fsm.state_records import (
    DeployFailure,
    DeployTrigger,
    ReplicaSlot,
    ServiceChange,
    Source,
)
from reconciler.language.spec import EnvironmentAlias, encode_canonical_spec, spec_hash
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from reconciler.plan.watch.standbys import list_standbys
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import running_cluster
from tests.ui.conftest import sign_in
from tests.ui.sample_cluster import SampleCluster

pytestmark = pytest.mark.slow

REASON = "web-staging failed 12 of 35 requests (34.3%) with HTTP 5xx; most frequent paths: /"


@pytest.fixture
async def sample() -> AsyncIterator[SampleCluster]:
    async with running_cluster(1, format=FORMAT) as cluster:
        sample_cluster = SampleCluster(cluster)
        await sample_cluster.populate()
        await add_staging(sample_cluster)
        yield sample_cluster


async def add_staging(sample: SampleCluster) -> None:
    source = Source(name="stage", url="https://git.example.com/app.git", environment="staging")
    await sample.ledger.propose_command(c.PutSource(source))
    await deploy_to_staging(sample, "web-staging", "Add the basket")


async def deploy_to_staging(
    sample: SampleCluster, name: str, subject: str, *, owner: str = "stage", watch_ms: int = 0
) -> str:
    propose, existing = sample.ledger.propose_command, sample.ledger.state.services.get(name)
    revision = existing.live if existing else 0
    spec = replace(
        sample.cluster.nodes[0].deploys.spec(name),
        image=f"registry.example.com/web:{revision}",
        environment=EnvironmentAlias("staging", name.removesuffix("-staging")),
    )
    await propose(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    change = ServiceChange(
        service=name,
        action="update" if existing else "create",
        strategy="surge",
        digest=f"sha256:{spec_hash(spec)}",
        spec_hash=spec_hash(spec),
        owner=owner,
        from_revision=revision,
        to_revision=revision + 1,
        slots=(ReplicaSlot("node-1"),),
        watch_ms=watch_ms,
    )
    origin = DeployTrigger(subject=subject, author="dev")
    if owner != "manual":
        origin = replace(
            origin, kind="git", source=owner, commit=str(revision) * 40, approved_by="ann"
        )
    deploy = f"d-{await propose(c.StartDeploy(changes=(change,), budget_ms=60_000, origin=origin))}"
    await sample.cluster.nodes[0].deploys.schedule(deploy)
    await propose(c.FinishPulls(deploy))
    for alloc in list(sample.ledger.state.allocs_of_deploy(deploy)):
        for was, status in (("pending", "starting"), ("starting", "running")):
            await propose(c.SetAllocStatus(alloc=alloc.id, status=status, was=was))
    await sample.finish_deploy(deploy)
    return deploy


async def deploy_and_revert(sample: SampleCluster) -> tuple[str, str]:
    """Return the ids of a deploy to staging and of its automatic rollback."""
    propose = sample.ledger.propose_command
    deploy = await deploy_to_staging(sample, "web-staging", "Cache the count", watch_ms=60_000)
    state = sample.ledger.state
    standby = {alloc.id for alloc in list_standbys(state, state.deploys[deploy])}
    changes = plan_deploy_revert(state, state.deploys[deploy], standby)
    failure = DeployFailure(reason=REASON, service="web-staging", logs=("\x1b[31mKeyError\x1b[0m",))
    revert = f"d-{await propose(c.RevertDeploy(deploy, changes, failure))}"
    await propose(c.ConfirmDeployRoutes(revert))
    await sample.finish_stopping_allocations()
    await propose(c.FinishDeploy(revert))
    return deploy, revert


async def make_unhealthy(sample: SampleCluster, service: str, reason: str = "503") -> None:
    for alloc in sample.ledger.state.active_allocs_of_service(service):
        await sample.ledger.propose_command(
            c.SetAllocStatus(alloc=alloc.id, status="running", was="healthy", reason=reason)
        )


async def read_text(client: httpx.AsyncClient, path: str, element: str = "main") -> str:
    """Return the visible text of a page's first element of a kind."""
    response = await client.get(path)
    assert response.status_code == 200
    markup = re.search(rf"<{element}\b.*?</{element}>", response.text, re.DOTALL)[0]
    return " ".join(html.unescape(re.sub("<[^>]+>|\u2060", "", markup)).split())


async def test_filter_limits_each_list_to_one_environment(sample: SampleCluster) -> None:
    await deploy_to_staging(sample, "tool-staging", "Try a tool", owner="manual")
    client = await sign_in(sample.cluster)
    for path, in_production, in_staging in (
        ("/services", "thumbs", "tool-staging"),
        ("/deploys", "Count stock", "Try a tool"),
        ("/sources", "website", "Add the basket"),
        ("/logs", "thumbs", "web-staging"),
        ("/tasks", "stock", "No tasks in staging"),
        ("/volumes", "thumbs", "No volumes in staging"),
        ("/routes", "shop.example.com", "No routes in staging"),
    ):
        for environment, expected in (("production", (True, False)), ("staging", (False, True))):
            text = await read_text(client, f"{path}?environment={environment}")
            assert (in_production in text, in_staging in text) == expected, (path, environment)
    page = (await client.get("/services?environment=staging")).text
    assert 'href="/deploys?environment=staging"' in page
    assert 'name="environment" value="staging"' in page
    assert "<i>" not in (await client.get("/deploys?environment=<i>")).text
    async with client.stream("GET", "/stream?page=/tasks&environment=staging") as stream:
        async for line in stream.aiter_lines():
            assert line, "the live update lost the filter"
            if "No tasks in staging" in line:
                break


async def test_reverted_deploy_is_shown_as_rolled_back_everywhere(sample: SampleCluster) -> None:
    deploy, revert = await deploy_and_revert(sample)
    client = await sign_in(sample.cluster)
    page = await read_text(client, f"/deploys/{deploy}")
    assert f"after the traffic switch. {REASON}. KeyErrorFull log View rollback {revert}" in page
    assert "Deployed in" not in page
    assert "Approverann" in page
    assert f"This undid {deploy}: {REASON}." in await read_text(client, f"/deploys/{revert}")
    for path in ("/", "/deploys"):
        assert "rolled back after the traffic switch" in await read_text(client, path), path
    assert 'aria-label="rolled back"' in (await client.get("/sources")).text
    assert await read_text(client, "/", "h1") == "The deploy of web-staging was rolled back."
    assert "This affects staging, not production." in await read_text(client, "/")


async def test_interrupted_watch_is_not_shown_as_a_success(sample: SampleCluster) -> None:
    deploy = await deploy_to_staging(sample, "web-staging", "Cache the count", watch_ms=60_000)
    client = await sign_in(sample.cluster)
    assert "Watching" in await read_text(client, "/sources")
    await sample.ledger.propose_command(
        c.EndDeployWatch(deploy, reason="node-1 went down", is_early=True, records_reason=True)
    )
    sentence = "The watch of web-staging was interrupted: node-1 went down."
    for path in (f"/deploys/{deploy}", "/sources/stage"):
        assert sentence in await read_text(client, path), path
    for path in ("/", "/deploys"):
        assert "watch interrupted" in (await read_text(client, path)).lower(), path


async def test_only_a_failure_in_production_looks_like_an_outage(sample: SampleCluster) -> None:
    client = await sign_in(sample.cluster)
    await make_unhealthy(sample, "web-staging", "connection refused " * 10)
    assert await read_text(client, "/", "h1") == "web-staging is down."
    assert " outage" not in (await client.get("/")).text
    await make_unhealthy(sample, "thumbs")
    assert await read_text(client, "/", "h1") == "thumbs is down."
    assert 'class="status-summary outage"' in (await client.get("/")).text


async def test_headline_of_a_node_failure_names_the_services_that_are_down(
    sample: SampleCluster,
) -> None:
    await sample.fail_node("node-2")
    client = await sign_in(sample.cluster)
    assert await read_text(client, "/", "h1") == "db is down."
    assert "db is down. node-2 is down." in await read_text(client, "/")


async def test_filter_of_home_and_events_hides_no_alarm_of_production(
    sample: SampleCluster,
) -> None:
    client = await sign_in(sample.cluster)
    for path in ("/", "/events"):
        assert "Add the basket" in await read_text(client, f"{path}?environment=staging")
        assert "Count stock" not in await read_text(client, f"{path}?environment=staging")
        assert "Add the basket" not in await read_text(client, f"{path}?environment=production")
    await make_unhealthy(sample, "web-staging")
    assert "web-staging is down" not in await read_text(client, "/?environment=production")
    await make_unhealthy(sample, "thumbs")
    assert await read_text(client, "/?environment=staging", "h1") == "thumbs is down."


async def test_service_that_fails_requests_is_not_called_healthy(sample: SampleCluster) -> None:
    episode = HttpErrorEpisode(since_ms=sample.ledger.state.time_ms, requests=274, errors=91)
    await sample.ledger.propose_command(c.RecordHttpErrors("site", episode))
    client = await sign_in(sample.cluster)
    assert await read_text(client, "/", "h1") == "site is failing 33% of its requests."
    assert "91 of 274" in await read_text(client, "/services/site")
    assert "site is failing requests" in (await sample.cluster.client().get("/v1/status")).text
    for path in ("/services", "/routes"):
        page = (await client.get(path)).text
        assert "failing requests" in page, path
        assert 'class="alarm-banner outage"' in page, path


async def test_deploy_shows_only_the_alarm_that_it_may_have_caused(sample: SampleCluster) -> None:
    earlier = await deploy_to_staging(sample, "tool-staging", "The same commit")
    latest = await deploy_to_staging(sample, "api-staging", "The same commit")
    await make_unhealthy(sample, "api-staging")
    client = await sign_in(sample.cluster)
    assert "mill logs api-staging" in await read_text(client, f"/deploys/{latest}")
    assert "mill logs api-staging" not in await read_text(client, f"/deploys/{earlier}")
