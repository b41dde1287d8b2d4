from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest_asyncio

from reconciler.executor.leader.previews import preview_namespace
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, Preview, PreviewSettings, Source
from tests.api.admission_cluster import AdmissionCluster
from tests.api.cluster import WAIT_TIMEOUT_S

IMAGE = 'image = "r.test/a:1"; cpu = 0.05; memory = "16M"'
WEB = f"""
service "web" {{
  {IMAGE}; port = 80
  route "shop.test" {{ }}
  volume "data" {{ path = "/data"; size = "1G" }}
}}
task "job" {{ {IMAGE} }}
"""


class Shop:
    """The source `shop`, on a cluster whose deploys finish by themselves."""

    def __init__(self, cluster: AdmissionCluster) -> None:
        self.cluster, node = cluster, cluster.cluster.nodes[0]
        self.ledger, self.api = node.ledger, cluster.api
        self.deploys = node.server.api.server_context.backend.deploys

    async def execute(self) -> None:
        async for state in self.ledger.watch_state():
            for deploy in self.ledger.state.running_deploys():
                await self.end_deploy(deploy.id)
            for alloc in state.allocations.values():
                if self.ledger.state.allocations.get(alloc.id, alloc).status == "stopping":
                    stop = c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping")
                    await self.ledger.propose_command(stop)

    async def end_deploy(self, deploy_id: str) -> None:
        await self.cluster.finish_deploy(deploy_id)

    async def deploy(self, source: str, text: str, allow_unsafe: tuple[str, ...] = ()) -> None:
        state = self.ledger.state
        request = DeployRequest(
            files={"app.mill": text.encode()},
            owner=source,
            prune=True,
            allow_unsafe=allow_unsafe,
            preview=preview_namespace(state, source) if source in state.preview_sources else None,
            origin=DeployTrigger(kind="git", source=source, commit=f"{state.index:040}"),
        )
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await self.deploys.start(request)
            await self.ledger.wait_until(lambda now: not now.running_deploys())

    async def begin_preview(self, slug: str) -> None:
        source = Source(name=f"shop-{slug}", url="/srv/shop")
        preview = Preview(parent_source="shop", ref=f"refs/heads/{slug}", slug=slug)
        await self.ledger.propose_command(c.BeginPreview(source, preview))


@pytest_asyncio.fixture(loop_scope="module")
async def shop(admission_cluster: AdmissionCluster) -> AsyncIterator[Shop]:
    """Yield production and the preview of the branch `v2`, both running `WEB`."""
    shop = Shop(admission_cluster)
    executor = asyncio.create_task(shop.execute())
    await shop.ledger.propose_command(c.PutSource(Source(name="shop", url="/srv/shop")))
    await shop.ledger.propose_command(c.SetPreviews("shop", PreviewSettings(host="p.test")))
    await shop.begin_preview("v2")
    for source in ("shop", "shop-v2"):
        await shop.deploy(source, WEB)
    yield shop
    executor.cancel()
    await asyncio.gather(executor, return_exceptions=True)
