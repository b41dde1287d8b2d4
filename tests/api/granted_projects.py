"""A cluster with two projects and a stack without a project, each in production and in staging."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import httpx
import pytest_asyncio

from reconciler.api.server.auth import hash_token
from reconciler.fsm import commands as c
from reconciler.fsm.grant_scope import limit_token_to_grants
from reconciler.fsm.state_records import DeployFailure, Grant, PreviewSettings, Source, Token
from tests.api.admission_cluster import TEXT_HEADERS, AdmissionCluster
from tests.api.preview_shop import IMAGE, Shop

SHOP_PRODUCTION = Grant(
    rule="shop", projects=("shop",), environments=("production",), no_exec=True, approves=True
)
BLOG_STAGING = Grant(rule="blog", projects=("blog",), environments=("staging",))


def make_manifest(stack: str, body: str = "", *, top: str = "") -> str:
    """Return the manifest of a project, or that of the stack `plain`, which has no project."""
    web, job = ("web-plain", "job-plain") if stack == "plain" else ("web", "job")
    project = "" if stack == "plain" else f'project = "{stack}"'
    return f"""{project}
{top}
service "{web}" {{
  {IMAGE}; port = 80
  route "{stack}.test" {{ }}
  {body}
}}
task "{job}" {{ {IMAGE}; schedule = "0 4 * * *" }}
"""


class GrantedProjects(Shop):
    """Each source, such as `shop` or `shop-staging`, runs `web-SOURCE` and `job-SOURCE`."""

    failure: DeployFailure | None = None
    """If set, the next deploy ends with this failure."""

    async def end_deploy(self, deploy_id: str) -> None:
        failure = self.failure
        if failure is None:
            await super().end_deploy(deploy_id)
            return
        self.failure = None
        await self.ledger.propose_command(c.RollBackDeploy(deploy_id, failure))
        await self.ledger.propose_command(c.EndRollback(deploy_id, "rolled_back"))

    async def create_token(self, *grants: Grant) -> str:
        """Store a token with several grants, as a sign-in does, and return its value."""
        value = f"mill_{self.ledger.state.index}"
        token = Token(id=f"t-{self.ledger.state.index}", sha256=hash_token(value), role="deploy")
        await self.ledger.propose_command(c.CreateToken(limit_token_to_grants(token, grants)))
        return value

    async def connect(self, *grants: Grant) -> httpx.AsyncClient:
        return self.cluster.cluster.client(token=await self.create_token(*grants))

    async def send(
        self, api: httpx.AsyncClient, text: str, source: str = "", query: str = ""
    ) -> httpx.Response:
        """Deploy a manifest by hand, to production or to the environment of `source`."""
        query += f"&environment={source}" if source else ""
        response = await api.post(
            f"/v1/deploy?detach=true{query}", content=text, headers=TEXT_HEADERS
        )
        await self.ledger.wait_until(lambda state: not state.running_deploys())
        return response


@pytest_asyncio.fixture(loop_scope="module")
async def projects(admission_cluster: AdmissionCluster) -> AsyncIterator[GrantedProjects]:
    """Yield the stacks `shop`, `blog` and `plain`, and the preview `shop-v2`."""
    projects = GrantedProjects(admission_cluster)
    propose = projects.ledger.propose_command
    executor = asyncio.create_task(projects.execute())
    for stack in ("shop", "blog", "plain"):
        production = Source(name=stack, url=f"/srv/{stack}")
        staging = Source(
            name=f"{stack}-staging",
            url=production.url,
            environment="staging",
            environment_host=f"{stack}.staging.test",
        )
        for source in (production, staging):
            await propose(c.PutSource(source))
            await projects.deploy(source.name, make_manifest(stack))
    await propose(c.SetPreviews("shop", PreviewSettings(host="p.test")))
    await projects.begin_preview("v2")
    await projects.deploy("shop-v2", make_manifest("shop"))
    yield projects
    executor.cancel()
    await asyncio.gather(executor, return_exceptions=True)
