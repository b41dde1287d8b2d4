"""A build that precedes its deploy is listed, followed and cancelled through a follower."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import httpx
import pytest
import pytest_asyncio
from msgspec.json import decode
from msgspec.structs import force_setattr

from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.admission.predeploy_builds import ProgressCallback
from reconciler.executor.requests import PreDeployBuildFailedError
from reconciler.fsm import commands as c
from reconciler.fsm.events import BuildOutputEvent, BuildStartedEvent
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.language.spec import Workload
from reconciler.versioned_structs import FORMAT
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    decrypt_secret,
    parser_pool,
)
from tests.api.cluster import ApiTestCluster, iter_events, running_cluster
from tests.ui.conftest import same_origin_headers, sign_in

__all__ = ["parser_pool"]
pytestmark = MODULE_EVENT_LOOP

FILES = {"app.mill": 'service "shop" {\n build { }\n port = 80\n cpu = 0.1\n}', "./": "f1"}


@dataclass
class RunningBuild:
    """A build in progress. Setting `result` finishes it; `response` is the stream that `mill
    deploy` reads.
    """

    cluster: ApiTestCluster
    follower: httpx.AsyncClient
    result: asyncio.Future[str]
    response: asyncio.Task[httpx.Response]
    id: str

    async def last_event(self) -> dict[str, object]:
        *_, data = (
            line for line in (await self.response).text.splitlines() if line.startswith("data:")
        )
        return decode(data.removeprefix("data:"))


@pytest_asyncio.fixture(loop_scope="module")
async def build(parser_pool: ParserPool) -> AsyncIterator[RunningBuild]:
    result: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    build_ids: asyncio.Queue[str] = asyncio.Queue()

    async def build_on_node(
        spec: Workload, _origin: DeployTrigger, tell: ProgressCallback, build_id: str
    ) -> str:
        tell(BuildStartedEvent(spec.name, "node-1"))
        tell(BuildOutputEvent(spec.name, "RUN sleep"))
        build_ids.put_nowait(build_id)
        return await result

    async with running_cluster(2, format=FORMAT) as cluster, asyncio.timeout(60):
        ledger, admits = cluster.nodes[0].ledger, AdmissionCluster(cluster)
        force_setattr(
            cluster.nodes[0].server.api.server_context.backend,
            "deploys",
            DeployOperations(
                ledger,
                DeployAdmission(
                    ledger.read_linearizable, parser_pool, admits.resolve, decrypt_secret
                ),
                lambda: None,
                build=build_on_node,
            ),
        )
        await ledger.propose_command(
            c.PushImage(
                repository="mill.folder/f1",
                tag="",
                size_bytes=1,
                digest="sha256:" + "f" * 64,
                nodes=("node-1",),
            )
        )
        ann = await admits.client_with_token(role="deploy", name="ann")
        response = asyncio.create_task(ann.post("/v1/deploy?wait=true", json={"files": FILES}))
        yield RunningBuild(cluster, cluster.client(1), result, response, await build_ids.get())
        response.cancel()
        await asyncio.wait({response})


@pytest.mark.slow
async def test_running_build_is_listed_with_its_author_and_can_be_cancelled(
    build: RunningBuild,
) -> None:
    (listed,) = (await build.follower.get("/v1/deploys")).json()["deploys"]
    assert (listed["id"], listed["building"], listed["origin"]["author"]) == (
        build.id,
        ["shop"],
        "ann",
    )
    assert (await build.follower.get("/v1/status")).json()["deploy"]["id"] == build.id
    cancelled = await build.follower.post(f"/v1/deploys/{build.id}/cancel")
    assert (cancelled.status_code, cancelled.json()["outcome"]) == (202, "cancelled")
    assert (await build.last_event())["outcome"] == "cancelled"
    assert build.result.cancelled()
    assert (await build.follower.get("/v1/status")).json()["deploy"] is None
    assert (await build.follower.post(f"/v1/deploys/{build.id}/cancel")).status_code == 409


@pytest.mark.slow
async def test_token_for_other_service_cannot_cancel_build(build: RunningBuild) -> None:
    other = await AdmissionCluster(build.cluster).client_with_token(role="deploy", services=["web"])
    assert (await other.post(f"/v1/deploys/{build.id}/cancel")).status_code == 403
    assert not build.result.done()


@pytest.mark.parametrize(("service", "is_shown"), [("shop", True), ("other", False)])
async def test_limited_token_reads_only_the_build_output_of_its_services(
    build: RunningBuild, service: str, is_shown: bool
) -> None:
    api = await AdmissionCluster(build.cluster).client_with_token(role="deploy", services=[service])
    async with api.stream("GET", f"/v1/deploys/{build.id}/events") as response:
        failure = DeployFailure(reason="cannot be built", service="shop", logs=("line 42",))
        build.result.set_exception(PreDeployBuildFailedError(failure))
        text = (await response.aread()).decode()
    assert "cannot be built" in text
    assert ("RUN sleep" in text, "line 42" in text) == (is_shown, is_shown)
    assert ("line 42" in (await api.get(f"/v1/deploys/{build.id}")).text) == is_shown


async def test_followed_build_continues_as_its_deploy(build: RunningBuild) -> None:
    async with build.follower.stream("GET", f"/v1/deploys/{build.id}/events") as response:
        messages = iter_events(response)
        assert "building" in (await anext(messages)).data
        assert "RUN sleep" in (await anext(messages)).data
        build.result.set_result("sha256:" + "b" * 64)
        deploy_id = decode((await anext(messages)).data)["deploy"]
    (listed,) = (await build.follower.get("/v1/deploys")).json()["deploys"]
    assert (listed["id"], listed["build"]) == (deploy_id, build.id)
    assert (await build.follower.get(f"/v1/deploys/{build.id}")).json()["id"] == deploy_id


async def test_build_whose_client_disconnects_is_listed_as_cancelled(build: RunningBuild) -> None:
    build.response.cancel()
    assert "event: failed" in (await build.follower.get(f"/v1/deploys/{build.id}/events")).text
    assert (await build.follower.get(f"/v1/deploys/{build.id}")).json()["outcome"] == "cancelled"


async def test_web_ui_shows_and_cancels_build(build: RunningBuild) -> None:
    browser = await sign_in(build.cluster)
    assert "building shop" in (await browser.get("/deploys")).text
    page = (await browser.get(f"/deploys/{build.id}")).text
    assert "shop is being built" in page
    assert f'action="/deploys/{build.id}/cancel"' in page
    response = await browser.post(
        f"/deploys/{build.id}/cancel", headers=same_origin_headers(browser)
    )
    assert "The deploy was cancelled." in (await browser.get(response.headers["location"])).text
    assert (await build.last_event())["outcome"] == "cancelled"


async def test_web_ui_names_service_whose_build_failed(build: RunningBuild) -> None:
    build.result.set_exception(
        PreDeployBuildFailedError(
            DeployFailure(
                reason="cannot be built: exit status 1", service="shop", logs=("no such file",)
            )
        )
    )
    assert (await build.last_event())["outcome"] == "rolled_back"
    browser = await sign_in(build.cluster)
    assert "rolled back</b>: shop could not be built" in (await browser.get("/deploys")).text
    page = (await browser.get(f"/deploys/{build.id}")).text
    assert "shop could not be built." in page
    assert "no such file" in page
    assert "mill logs" not in page
