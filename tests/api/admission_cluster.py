"""A test cluster (see `tests.api.cluster`) whose deploys are parsed, validated and planned by the
real admission code.

`AdmissionCluster.registry_requests` records each image lookup and the credentials it used.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import pairwise

import httpx
import pytest
import pytest_asyncio
from msgspec.structs import force_setattr

from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import decrypt_latest_secret_version
from reconciler.fsm.state_records import Secret
from tests.api.cluster import CLUSTER_KEY, ApiTestCluster, running_cluster

TEXT_HEADERS = {"content-type": "text/plain"}
MODULE_EVENT_LOOP = pytest.mark.asyncio(loop_scope="module")


@dataclass
class AdmissionCluster:
    """A test cluster with real admission and a fake registry. `api` is a client with an admin
    token.
    """

    cluster: ApiTestCluster
    registry_requests: list[tuple[str, str | None]] = field(default_factory=list)

    @property
    def api(self) -> httpx.AsyncClient:
        return self.cluster.client()

    async def resolve(self, image: str, auth: str | None) -> str:
        self.registry_requests.append((image, auth))
        return f"sha256:{hashlib.sha256(image.encode()).hexdigest()}"

    async def client_with_token(self, **token: object) -> httpx.AsyncClient:
        """Create a token with the given fields and return a client that uses it."""
        response = await self.api.post("/v1/tokens", json=token)
        assert response.status_code == 201, response.text
        return self.cluster.client(token=response.json()["token"])

    async def set_secret(self, name: str, value: str = "value") -> None:
        put = await self.api.put(f"/v1/secrets/{name}", json={"value": value})
        assert put.status_code == 200, put.text

    async def deploy(self, text: str, by: httpx.AsyncClient | None = None) -> httpx.Response:
        """Submit a manifest, finish the deploy if one was started, and return the response."""
        response = await (by or self.api).post(
            "/v1/deploy?detach=true", content=text, headers=TEXT_HEADERS
        )
        if response.status_code == 202:
            await self.finish_deploy(response.json()["id"])
        return response

    async def finish_deploy(self, deploy_id: str) -> None:
        """Propose the commands that the executor would write for a successful deploy."""
        ledger = self.cluster.nodes[0].ledger
        propose, changes = ledger.propose_command, ledger.state.deploys[deploy_id].changes
        if any(not slot.keep for change in changes for slot in change.slots):
            await propose(c.BeginPulls(deploy_id))
            for change in changes:
                for number, slot in enumerate(change.slots):
                    if not slot.keep:
                        await propose(
                            c.ScheduleAlloc(
                                alloc=f"{change.service}-{deploy_id[2:]:0>5}{number}",
                                service=change.service,
                                node=slot.node,
                                slot=number,
                                deploy=deploy_id,
                            )
                        )
            allocs = list(ledger.state.allocs_of_deploy(deploy_id))
            for image, node in sorted({(alloc.image, alloc.node) for alloc in allocs}):
                await propose(c.RecordPull(deploy_id, image, node, cached=False))
            await propose(c.FinishPulls(deploy_id))
            for alloc in allocs:
                for was, status in pairwise(("pending", "starting", "running", "healthy")):
                    await propose(c.SetAllocStatus(alloc=alloc.id, status=status, was=was))
            for service in sorted({alloc.service for alloc in allocs}):
                await propose(c.MarkServiceHealthy(deploy_id, service, 1))
        for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
            await propose(command(deploy_id))


def decrypt_secret(secret: Secret) -> str:
    return decrypt_latest_secret_version(CLUSTER_KEY, secret)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def parser_pool() -> AsyncIterator[ParserPool]:
    """Yield a manifest parser shared by the module's tests. Starting its process takes longer than
    a test, and its results do not depend on the test.
    """
    pool = ParserPool()
    await pool.parse_manifest({"empty.mill": b""})  # start it before any request timeout runs
    yield pool
    await pool.close()


@pytest_asyncio.fixture(loop_scope="module")
async def admission_cluster(parser_pool: ParserPool) -> AsyncIterator[AdmissionCluster]:
    """Yield a cluster with real admission. The test must be marked `MODULE_EVENT_LOOP`."""
    async with running_admission_cluster(parser_pool) as harness:
        yield harness


@asynccontextmanager
async def running_admission_cluster(parser_pool: ParserPool) -> AsyncIterator[AdmissionCluster]:
    async with running_cluster() as cluster:
        harness, node = AdmissionCluster(cluster), cluster.nodes[0]
        admission = DeployAdmission(
            node.ledger.read_linearizable,
            parser_pool,
            harness.resolve,
            decrypt_secret,
            now_ms=cluster.clock.wall_ms,
        )
        force_setattr(
            node.server.api.server_context.backend,
            "deploys",
            DeployOperations(node.ledger, admission, lambda: None),
        )
        yield harness
